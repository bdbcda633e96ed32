package source

import (
	"context"
	"io"
	"sync/atomic"
)

type storedKey struct{}

// CountStored returns a context that counts the bytes read from compressed text files, before decompression.
func CountStored(ctx context.Context, sum *atomic.Int64) context.Context {
	return context.WithValue(ctx, storedKey{}, sum)
}

// measured returns the content of a file, and counts for CountStored.
func measured(ctx context.Context, d *decompressor) io.Reader {
	if sum, counts := ctx.Value(storedKey{}).(*atomic.Int64); counts {
		return &storedCounter{from: d, sum: sum}
	}
	return d
}

// storedCounter counts the bytes of one file.
type storedCounter struct {
	from    *decompressor
	sum     *atomic.Int64
	counted int64
}

func (c *storedCounter) Read(p []byte) (int, error) {
	n, err := c.from.Read(p)
	at, _ := c.from.raw.Seek(0, io.SeekCurrent) // it only returns the offset
	c.sum.Add(at - c.counted)
	c.counted = at
	return n, err
}
