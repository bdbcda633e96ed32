package origin

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// Files are sent in both directions in the same format: as the frames of package jobdata, split into the messages of a
// gRPC stream. Each frame may be compressed or not.

// Compression must not slow down a fast link, so a stream spends only as much time compressing as it has spent
// waiting for the link. But even on a slow link, the waiting begins only once the link's buffers are full. So the
// first streamAlwaysCompressBytes of a stream and the first runAlwaysCompressBytes of a run are always compressed.
const streamAlwaysCompressBytes, runAlwaysCompressBytes = 1 << 20, 64 << 20

// compressingWriter compresses a file into messages.
type compressingWriter struct {
	frameWriter       jobdata.Writer
	uncompressedBytes int64         // bytes written so far, counted before compression
	runTotalBytes     *atomic.Int64 // bytes written by all compressingWriters at this end of the connection
	// compressTimeBudget is the time left for compressing: the time spent sending, minus the rest of the time spent in
	// Write.
	compressTimeBudget time.Duration
}

// sendFunc sends data as one message.
type sendFunc func(data []byte) error

// Write sends a copy of p, because gRPC may still use a message after sending it.
func (send sendFunc) Write(p []byte) (int, error) { return len(p), send(bytes.Clone(p)) }

func newCompressingWriter(runTotalBytes *atomic.Int64, send sendFunc) *compressingWriter {
	w := &compressingWriter{runTotalBytes: runTotalBytes}
	w.frameWriter.Destination = sendFunc(func(data []byte) error {
		began := time.Now()
		// Add the sending time twice, because Write then subtracts its whole duration, which includes this time.
		defer func() { w.compressTimeBudget += 2 * time.Since(began) }()
		return send(data)
	})
	return w
}

func (w *compressingWriter) Write(data []byte) (int, error) {
	isStartOfRun := w.runTotalBytes.Add(int64(len(data))) < runAlwaysCompressBytes
	isStartOfStream := w.uncompressedBytes < streamAlwaysCompressBytes
	w.frameWriter.Compress = isStartOfRun || isStartOfStream || w.compressTimeBudget > 0

	began := time.Now()
	n, err := w.frameWriter.Write(data)
	w.uncompressedBytes += int64(n)
	w.compressTimeBudget -= time.Since(began)
	return n, err
}

// Close sends the remaining data. It sends at least one message.
func (w *compressingWriter) Close() error {
	if err := w.frameWriter.WriteFrame(); err != nil {
		return err
	}
	return w.frameWriter.Flush()
}

// decompressingReader reads a file from messages.
type decompressingReader struct {
	decompressed io.Reader
	compressed   chunkReader
}

// newDecompressingReader returns a reader for a file that arrives as messages. The parameter first is the data of the
// first message, and next receives the data of each later message.
func newDecompressingReader(ctx context.Context, first []byte, next func() ([]byte, error)) io.Reader {
	r := &decompressingReader{compressed: chunkReader{unread: first, receive: next}}
	r.decompressed = jobdata.NewReader(ctx, nil, "", &r.compressed, 0).ContentReader()
	return r
}

// Read reads the decompressed file. If the gRPC stream has failed, Read returns the stream's error unwrapped.
func (r *decompressingReader) Read(p []byte) (int, error) {
	n, err := r.decompressed.Read(p)
	return n, cmp.Or(r.compressed.streamErr, err)
}

// chunkReader reads the data of a stream's messages.
type chunkReader struct {
	unread    []byte
	receive   func() ([]byte, error)
	streamErr error // the stream's error, unless that is io.EOF
}

func (c *chunkReader) Read(into []byte) (n int, err error) {
	for len(c.unread) == 0 && err == nil {
		c.unread, err = c.receive()
	}
	if err != io.EOF {
		c.streamErr = cmp.Or(c.streamErr, err)
	}
	n = copy(into, c.unread)
	c.unread = c.unread[n:]
	return n, err
}
