package origin

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/store/output"
)

// A file travels in either direction as the compressed frames of an output, cut into the messages of a stream.

// Compression must not hold up a fast link. So it takes only as much time as its stream has waited for the link. That
// shows once the link's buffers are full: the start of a stream is always compressed, and so is that of a run.
const streamStartBytes, runStartBytes = 1 << 20, 64 << 20

// packer compresses a file into messages.
type packer struct {
	frames  output.Writer
	written int64         // before compression
	ofRun   *atomic.Int64 // the same for all packers of this end
	credit  time.Duration // the time in send, minus all other time in Write
}

// sender sends a message with some data.
type sender func(data []byte) error

// Write copies p, because gRPC may keep a message.
func (send sender) Write(p []byte) (int, error) { return len(p), send(bytes.Clone(p)) }

func newPacker(ofRun *atomic.Int64, send sender) *packer {
	p := &packer{ofRun: ofRun}
	p.frames.To = sender(func(data []byte) error {
		began := time.Now()
		defer func() { p.credit += 2 * time.Since(began) }() // Write subtracts it once
		return send(data)
	})
	return p
}

func (p *packer) Write(data []byte) (int, error) {
	p.frames.Compress = p.ofRun.Add(int64(len(data))) < runStartBytes || p.written < streamStartBytes || p.credit > 0
	began := time.Now()
	n, err := p.frames.Write(data)
	p.written, p.credit = p.written+int64(n), p.credit-time.Since(began)
	return n, err
}

// Close sends the rest, in at least one message.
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

// unpack takes the data of the first message, and a function that receives the next.
func unpack(ctx context.Context, first []byte, next func() ([]byte, error)) io.Reader {
	u := &unpacker{from: chunks{rest: first, next: next}}
	u.content = output.NewReader(ctx, nil, "", &u.from, 0).Bytes()
	return u
}

// Read returns the stream's error as it is.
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
