package source

import (
	"context"
	"io"
	"sync/atomic"
)

type compressedBytesContextKey struct{}

// WithCompressedByteCounter returns a context that makes readers add to sum the number of compressed bytes that they
// read from text files.
func WithCompressedByteCounter(ctx context.Context, sum *atomic.Int64) context.Context {
	return context.WithValue(ctx, compressedBytesContextKey{}, sum)
}

// countCompressedBytes returns a reader of d's content. If ctx comes from WithCompressedByteCounter, the reader also
// counts the compressed bytes.
func countCompressedBytes(ctx context.Context, d *decompressor) io.Reader {
	if sum, counts := ctx.Value(compressedBytesContextKey{}).(*atomic.Int64); counts {
		return &compressedByteCounter{decompressor: d, totalBytes: sum}
	}
	return d
}

// compressedByteCounter counts the compressed bytes that are read from one file.
type compressedByteCounter struct {
	decompressor *decompressor
	totalBytes   *atomic.Int64
	countedBytes int64
}

// Read returns the next decompressed bytes, and adds the compressed bytes that this has consumed to the total.
func (c *compressedByteCounter) Read(p []byte) (int, error) {
	n, err := c.decompressor.Read(p)
	at, _ := c.decompressor.compressedData.Seek(0, io.SeekCurrent) // can't fail: this Seek only reads the current offset
	c.totalBytes.Add(at - c.countedBytes)
	c.countedBytes = at
	return n, err
}
