package source

import (
	"context"
	"io"
	"sync/atomic"
)

type storedKey struct{}

// CountStored returns a context that makes readers add to sum the number of compressed bytes that they read from
// text files.
func CountStored(ctx context.Context, sum *atomic.Int64) context.Context {
	return context.WithValue(ctx, storedKey{}, sum)
}

// measured returns a reader of d's content. If ctx comes from CountStored, the reader also counts the compressed
// bytes.
func measured(ctx context.Context, d *decompressor) io.Reader {
	if sum, counts := ctx.Value(storedKey{}).(*atomic.Int64); counts {
		return &storedCounter{from: d, sum: sum}
	}
	return d
}

// storedCounter counts the compressed bytes that are read from one file.
type storedCounter struct {
	from    *decompressor
	sum     *atomic.Int64
	counted int64
}

func (c *storedCounter) Read(p []byte) (int, error) {
	n, err := c.from.Read(p)
	at, _ := c.from.raw.Seek(0, io.SeekCurrent) // can't fail: this Seek only reads the current offset
	c.sum.Add(at - c.counted)
	c.counted = at
	return n, err
}
