package exchange

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// objectUpload is a store object that is being written.
type objectUpload struct {
	ctx          context.Context // the context of the Writer
	networkWait  netwait.Meter   // meters the store's Create
	pipe         *io.PipeWriter
	createResult chan error // the result of the store's Create
}

// errAbandoned keeps the store from creating an incomplete object.
var errAbandoned = errors.New("the output was abandoned")

// startObjectUpload starts creating an object in the background, from the bytes that are written to the upload. The
// caller must call finish.
func startObjectUpload(ctx context.Context, in store.Store, name string) *objectUpload {
	from, to := io.Pipe()
	o := &objectUpload{ctx: ctx, pipe: to, createResult: make(chan error, 1)}
	go func() {
		err := in.Create(netwait.WithMeter(ctx, &o.networkWait), name, largeChunkReader{from})
		// Unblock any Write that is still waiting, because the store has stopped reading.
		from.CloseWithError(fmt.Errorf("write an output: %w", cmp.Or(err, errors.New("the store created an incomplete object"))))
		o.createResult <- err
	}()
	return o
}

// Write appends to the object's content.
func (o *objectUpload) Write(p []byte) (int, error) {
	defer netwait.BeginWaitOnMeter(o.ctx, &o.networkWait)()
	return o.pipe.Write(p)
}

// finish ends the content and waits for the store. If end is not io.EOF, no object is created.
func (o *objectUpload) finish(end error) error {
	defer netwait.BeginWaitOnMeter(o.ctx, &o.networkWait)()
	o.pipe.CloseWithError(end)
	return <-o.createResult
}

// largeChunkReader is the reader from which the store reads the object's bytes.
type largeChunkReader struct{ io.Reader }

// WriteTo copies in larger chunks than io.Copy does.
func (c largeChunkReader) WriteTo(to io.Writer) (int64, error) {
	return io.CopyBuffer(struct{ io.Writer }{to}, c.Reader, make([]byte, jobdata.FlushThresholdBytes))
}
