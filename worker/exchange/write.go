// Package exchange brings the outputs of batches to the steps that read them. An
// output is a run of frames (store/output): little of them rides in the outcome of
// the attempt that made it, and more is an object of the store. Who reads an output,
// and for how long it is needed, is decided by the ledger.
package exchange

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
)

const (
	// maxInline is how many bytes of frames ride in an outcome.
	maxInline = 64 << 10
	// gathered is how many bytes of frames gather before they are written; a frame
	// of bytes has no more.
	gathered = 256 << 10
	// lengthBytes is how long the length of a frame is.
	lengthBytes = 4
)

// Writer takes the output of one attempt. It is a processor.Output. What doesn't
// ride in the outcome is written to the store as it comes.
type Writer struct {
	ctx    context.Context
	store  store.Store
	name   string
	output *pb.Output
	buffer []byte // frames that are not in the object; the last of bytes is open
	object *object
	stream *ipc.Writer // of records
	framed bool        // whoever writes says where frames end
}

// Create begins an output, which becomes the object of that name if it is large.
// Until Finish has returned it can be abandoned.
func Create(ctx context.Context, in store.Store, name string, kind pb.OutputKind) *Writer {
	return &Writer{ctx: ctx, store: in, name: name, output: &pb.Output{Kind: kind, Count: 1}}
}

// Write takes bytes as a program wrote them.
func (w *Writer) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		if len(w.buffer) == 0 {
			w.buffer = append(w.buffer, make([]byte, lengthBytes)...)
		}
		n := min(len(rest), gathered-len(w.buffer))
		w.buffer = append(w.buffer, rest[:n]...)
		w.output.Bytes += int64(n)
		if rest = rest[n:]; len(w.buffer) == gathered {
			w.seal()
			if err := w.flush(); err != nil {
				return len(p) - len(rest), err
			}
		}
	}
	return len(p), nil
}

// seal ends the frame of bytes that is the buffer.
func (w *Writer) seal() {
	if len(w.buffer) > 0 {
		binary.BigEndian.PutUint32(w.buffer, uint32(len(w.buffer)-lengthBytes))
	}
}

// WriteRecords takes records.
func (w *Writer) WriteRecords(batch arrow.RecordBatch) error {
	if w.stream == nil {
		w.stream = ipc.NewWriterWithPayloadWriter(&messages{w: w}, ipc.WithSchema(batch.Schema()))
	}
	if batch.NumRows() == 0 {
		return nil // the schema says all
	}
	return w.stream.Write(batch)
}

// WriteFrame takes a frame of its own. Who begins so writes nothing else.
func (w *Writer) WriteFrame(p []byte) error {
	w.framed = true
	return w.put(output.Append(nil, p))
}

// put adds a piece of a frame that has its length.
func (w *Writer) put(p []byte) error {
	w.output.Bytes += int64(len(p))
	if len(w.buffer)+len(p) <= gathered {
		w.buffer = append(w.buffer, p...)
		return nil
	}
	if err := w.flush(); err != nil {
		return err
	}
	if len(p) < gathered {
		w.buffer = append(w.buffer, p...)
		return nil
	}
	_, err := w.object.Write(p)
	return err
}

// flush writes what has gathered to the object.
func (w *Writer) flush() error {
	if w.object == nil {
		w.object = create(w.ctx, w.store, w.name)
	}
	_, err := w.object.Write(w.buffer)
	w.buffer = w.buffer[:0]
	return err
}

// Finish ends the output. It is nil when nothing was written.
func (w *Writer) Finish() (*pb.Output, error) {
	if err := w.end(); err != nil {
		w.Abandon()
		return nil, err
	}
	if w.output.GetObject() == "" && w.output.GetData() == nil {
		return nil, nil
	}
	return w.output, nil
}

func (w *Writer) end() error {
	if w.stream != nil {
		if err := w.stream.Close(); err != nil {
			return fmt.Errorf("end an output: %w", err)
		}
	} else if !w.framed {
		w.seal()
	}
	if w.object == nil && len(w.buffer) == 0 {
		return nil
	}
	w.buffer = output.Append(w.buffer)
	if w.object == nil && len(w.buffer) <= maxInline {
		w.output.Data = bytes.Clone(w.buffer) // the rest of the buffer is not kept
		return nil
	}
	if err := w.flush(); err != nil {
		return err
	}
	o := w.object
	w.object = nil
	if err := o.finish(io.EOF); err != nil {
		Drop(w.ctx, w.store, &pb.Output{Object: w.name}) // it may have been made all the same
		return fmt.Errorf("write an output: %w", err)
	}
	w.output.Object, w.output.ObjectBytes = w.name, o.size
	return nil
}

// Abandon gives up what was written, unless Finish has returned: nothing stays.
func (w *Writer) Abandon() {
	if w.object != nil {
		w.object.finish(errAbandoned) //nolint:errcheck // it is the one that was given
		w.object = nil
	}
}

// dropWithin is how long it may take to delete an output.
const dropWithin = 10 * time.Second

// Drop deletes an output that nobody needs, as far as that can be done: what stays goes
// with its job.
func Drop(ctx context.Context, from store.Store, o *pb.Output) {
	if o.GetObject() == "" {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), dropWithin)
	defer cancel()
	if err := from.Delete(ctx, o.GetObject()); err != nil {
		slog.Warn("an unused output could not be deleted", "object", o.GetObject(), "error", err)
	}
}
