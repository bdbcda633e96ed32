package origin

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/storage/store/output"
)

// Files are sent in both directions in the same form: as compressed output frames, split into the messages of a
// gRPC stream.

// Compression must not slow down a fast link, so a stream spends only as much time compressing as it has spent
// waiting for the link. But even on a slow link, the waiting begins only once the link's buffers are full. So the
// first streamStartBytes of a stream and the first runStartBytes of a run are always compressed.
const streamStartBytes, runStartBytes = 1 << 20, 64 << 20

// packer compresses a file into messages.
type packer struct {
	frames  output.Writer
	written int64         // bytes written so far, counted before compression
	ofRun   *atomic.Int64 // bytes written by all packers on this side of the link
	// credit is the time left for compressing: the time spent sending, minus the rest of the time spent in Write.
	credit time.Duration
}

// sender sends data as one message.
type sender func(data []byte) error

// Write sends a copy of p, because gRPC may still use a message after sending it.
func (send sender) Write(p []byte) (int, error) { return len(p), send(bytes.Clone(p)) }

func newPacker(ofRun *atomic.Int64, send sender) *packer {
	p := &packer{ofRun: ofRun}
	p.frames.To = sender(func(data []byte) error {
		began := time.Now()
		// Add the sending time twice, because Write then subtracts its whole duration, which includes this time.
		defer func() { p.credit += 2 * time.Since(began) }()
		return send(data)
	})
	return p
}

func (p *packer) Write(data []byte) (int, error) {
	p.frames.Compress = p.ofRun.Add(int64(len(data))) < runStartBytes || p.written < streamStartBytes || p.credit > 0
	began := time.Now()
	n, err := p.frames.Write(data)
	p.written += int64(n)
	p.credit -= time.Since(began)
	return n, err
}

// Close sends the remaining data. It sends at least one message.
func (p *packer) Close() error {
	if err := p.frames.Frame(); err != nil {
		return err
	}
	return p.frames.Flush()
}

// unpacker reads a file from messages.
type unpacker struct {
	content io.Reader
	from    chunks
}

// unpack returns a reader for a file that arrives as messages. The parameter first is the data of the first
// message, and next receives the data of each later message.
func unpack(ctx context.Context, first []byte, next func() ([]byte, error)) io.Reader {
	u := &unpacker{from: chunks{rest: first, next: next}}
	u.content = output.NewReader(ctx, nil, "", &u.from, 0).Bytes()
	return u
}

// Read reads the decompressed file. If the gRPC stream has failed, Read returns the stream's error unwrapped.
func (u *unpacker) Read(p []byte) (int, error) {
	n, err := u.content.Read(p)
	return n, cmp.Or(u.from.broken, err)
}

// chunks reads the data of a stream's messages.
type chunks struct {
	rest   []byte
	next   func() ([]byte, error)
	broken error // the stream's error, unless that is io.EOF
}

func (c *chunks) Read(into []byte) (n int, err error) {
	for len(c.rest) == 0 && err == nil {
		c.rest, err = c.next()
	}
	if err != io.EOF {
		c.broken = cmp.Or(c.broken, err)
	}
	n = copy(into, c.rest)
	c.rest = c.rest[n:]
	return n, err
}
