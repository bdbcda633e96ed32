package exchange

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// object is a store object that is being written.
type object struct {
	ctx  context.Context // the context of the Writer
	link linkwait.Meter  // meters the store's Create
	pipe *io.PipeWriter
	made chan error // the result of the store's Create
}

// errAbandoned keeps the store from creating an incomplete object.
var errAbandoned = errors.New("the output was abandoned")

func create(ctx context.Context, in store.Store, name string) *object {
	from, to := io.Pipe()
	o := &object{ctx: ctx, pipe: to, made: make(chan error, 1)}
	go func() {
		err := in.Create(linkwait.With(ctx, &o.link), name, content{from})
		from.CloseWithError(fmt.Errorf("write an output: %w", cmp.Or(err, errors.New("the store created an incomplete object"))))
		o.made <- err
	}()
	return o
}

// Write appends to the object's content.
func (o *object) Write(p []byte) (int, error) {
	defer linkwait.For(o.ctx, &o.link)()
	return o.pipe.Write(p)
}

// finish ends the content and waits for the store. If end is not io.EOF, no object is created.
func (o *object) finish(end error) error {
	defer linkwait.For(o.ctx, &o.link)()
	o.pipe.CloseWithError(end)
	return <-o.made
}

// content is the reader from which the store reads the object's bytes.
type content struct{ io.Reader }

// WriteTo copies in larger pieces than io.Copy does.
func (c content) WriteTo(to io.Writer) (int64, error) {
	return io.CopyBuffer(struct{ io.Writer }{to}, c.Reader, make([]byte, output.FlushBytes))
}
