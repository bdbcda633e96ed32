package format

import (
	"context"
	"io"

	"github.com/millrace/millrace/worker/processor"
)

// Concatenation is the text of many parts as one stream: each part's bytes, with a
// newline between where a part lacks its last one. A Read fills its whole buffer as
// long as there is more, and a part's bytes go straight into it.
type Concatenation struct {
	ctx   context.Context
	parts []processor.Part // not yet opened
	in    io.ReadCloser
	end   byte // of a line
	last  byte // that was read; a newline before the first
	next  []byte
}

// Concat starts a concatenation of text parts whose lines end with a byte. Close it.
func Concat(ctx context.Context, parts []processor.Part, newline byte) *Concatenation {
	return &Concatenation{ctx: ctx, parts: parts, end: newline, last: newline}
}

// Read reads on; io.EOF after the last part.
func (c *Concatenation) Read(p []byte) (int, error) {
	n := 0
	for n < len(p) {
		m, err := c.read(p[n:])
		n += m
		if err == io.EOF && n > 0 {
			return n, nil
		}
		if err != nil {
			return n, err
		}
	}
	return n, nil
}

// read reads on in a part, or moves to the next.
func (c *Concatenation) read(p []byte) (int, error) {
	if len(c.next) > 0 {
		n := copy(p, c.next)
		c.next = c.next[n:]
		return n, nil
	}
	if c.in == nil {
		return 0, c.open()
	}
	n, err := c.in.Read(p)
	if n > 0 {
		c.last = p[n-1]
	}
	if err == io.EOF {
		err = c.Close()
	}
	return n, err
}

// open opens the next part. Whether a newline must come before it is known with its
// first byte.
func (c *Concatenation) open() (err error) {
	if len(c.parts) == 0 {
		return io.EOF
	}
	in, err := c.parts[0].Open(c.ctx)
	if err != nil {
		return err
	}
	c.in, c.parts = in, c.parts[1:]
	if c.last == c.end {
		return nil
	}
	first := []byte{c.end, 0}
	switch _, err := io.ReadFull(in, first[1:]); err {
	case nil:
		c.next, c.last = first, first[1]
		return nil
	case io.EOF:
		return c.Close()
	default:
		return err
	}
}

// Close ends the reading.
func (c *Concatenation) Close() error {
	if c.in == nil {
		return nil
	}
	in := c.in
	c.in = nil
	return in.Close()
}
