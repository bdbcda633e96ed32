package exchange

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/millrace/millrace/store"
)

// object is an object of the store while it is written. The store takes each piece
// from who writes it: none is copied on the way, and none waits in memory.
type object struct {
	size   int64
	pieces chan []byte   // closed when there are no more
	taken  chan struct{} // the store is done with a piece
	over   error         // what the store reads at the end; valid once pieces is closed
	made   chan struct{} // closed when the store has returned
	err    error         // what it returned; valid once made is closed
}

// errAbandoned keeps the store from making an object of half an output.
var errAbandoned = errors.New("the output was abandoned")

func create(ctx context.Context, in store.Store, name string) *object {
	o := &object{pieces: make(chan []byte), taken: make(chan struct{}), made: make(chan struct{})}
	go func() {
		defer close(o.made)
		o.err = in.Create(ctx, name, &content{object: o})
	}()
	return o
}

// Write hands a piece to the store, and returns when it is used up.
func (o *object) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	select {
	case o.pieces <- p:
	case <-o.made:
		return 0, o.broken()
	}
	select {
	case <-o.taken:
	case <-o.made:
		return 0, o.broken()
	}
	o.size += int64(len(p))
	return len(p), nil
}

// broken is why the store takes no more.
func (o *object) broken() error {
	if o.err == nil {
		return errors.New("write an output: the store created an incomplete object")
	}
	return fmt.Errorf("write an output: %w", o.err)
}

// finish waits for the store: over is io.EOF, or why there is to be no object.
func (o *object) finish(over error) error {
	o.over = over
	close(o.pieces)
	<-o.made
	return o.err
}

// content is what the store reads.
type content struct {
	*object
	rest []byte
}

// Read copies what is written.
func (c *content) Read(into []byte) (int, error) {
	if len(c.rest) == 0 {
		piece, more := <-c.pieces
		if !more {
			return 0, c.over
		}
		c.rest = piece
	}
	n := copy(into, c.rest)
	if c.rest = c.rest[n:]; len(c.rest) == 0 {
		c.taken <- struct{}{}
	}
	return n, nil
}

// WriteTo passes on what is written as it is.
func (c *content) WriteTo(to io.Writer) (written int64, err error) {
	for piece := range c.pieces {
		n, err := to.Write(piece)
		if written += int64(n); err != nil {
			return written, err
		}
		c.taken <- struct{}{}
	}
	if c.over != io.EOF {
		return written, c.over
	}
	return written, nil
}
