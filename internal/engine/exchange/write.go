// Package exchange carries the outputs of batches to the steps that read them. An output is a sequence of
// frames (store/output), inline in the attempt's outcome if it is small, and otherwise an object in the
// store. A keyed output ends with an index, through which a batch reads only its partitions. The ledger
// decides which step reads an output, and how long it is kept.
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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
)

const (
	// maxInline limits an inline output, in bytes.
	maxInline = 64 << 10
	// bufferBytes is the size of the write buffer, and so of the largest frame of bytes.
	bufferBytes = 256 << 10
	// lengthBytes is the size of a frame's length prefix.
	lengthBytes = 4
)

// Writer writes the output of one attempt, and streams it to the store once it is too large to be inline. It
// is a processor.Output.
type Writer struct {
	ctx    context.Context
	store  store.Store
	name   string
	output *pb.Output
	buffer []byte // frames not yet in the object; a frame of bytes lacks its length until seal
	object *object
	stream *ipc.Writer // nil unless the output has records
	index  *indexer    // nil unless the output is keyed
	framed bool        // the caller uses WriteFrame
}

// Create starts an output. A large output becomes the object with the given name.
func Create(ctx context.Context, in store.Store, name string, kind pb.OutputKind) *Writer {
	w := &Writer{ctx: ctx, store: in, name: name, output: &pb.Output{Kind: kind, Count: 1}}
	if isKeyed(w.output) {
		w.index = &indexer{}
	}
	return w
}

// Write writes a program's bytes.
func (w *Writer) Write(p []byte) (int, error) {
	if w.index != nil {
		return 0, processor.Fatal("the stage's output can't be exchanged: it is text, and not records")
	}
	for rest := p; len(rest) > 0; {
		if len(w.buffer) == 0 {
			w.buffer = append(w.buffer, make([]byte, lengthBytes)...)
		}
		n := min(len(rest), bufferBytes-len(w.buffer))
		w.buffer = append(w.buffer, rest[:n]...)
		w.output.Bytes += int64(n)
		if rest = rest[n:]; len(w.buffer) == bufferBytes {
			w.seal()
			if err := w.flush(); err != nil {
				return len(p) - len(rest), err
			}
		}
	}
	return len(p), nil
}

// seal sets the length of the frame of bytes in the buffer.
func (w *Writer) seal() {
	if len(w.buffer) > 0 {
		binary.BigEndian.PutUint32(w.buffer, uint32(len(w.buffer)-lengthBytes))
	}
}

// WriteRecords writes records.
func (w *Writer) WriteRecords(batch arrow.RecordBatch) error {
	if w.stream == nil {
		w.stream = ipc.NewWriterWithPayloadWriter(&messages{w: w}, ipc.WithSchema(batch.Schema()))
	}
	if w.index != nil {
		return w.writeKeyed(batch)
	}
	if batch.NumRows() == 0 {
		return nil // only the schema is written
	}
	return w.stream.Write(batch)
}

// WriteFrame writes p as one frame. It can't be mixed with the other write methods.
func (w *Writer) WriteFrame(p []byte) error {
	w.framed = true
	return w.put(output.Append(nil, p))
}

// put writes bytes that are already framed.
func (w *Writer) put(p []byte) error {
	w.output.Bytes += int64(len(p))
	if len(w.buffer)+len(p) <= bufferBytes {
		w.buffer = append(w.buffer, p...)
		return nil
	}
	if err := w.flush(); err != nil {
		return err
	}
	if len(p) < bufferBytes {
		w.buffer = append(w.buffer, p...)
		return nil
	}
	_, err := w.object.Write(p)
	return err
}

// flush writes the buffer to the object.
func (w *Writer) flush() error {
	if w.object == nil {
		w.object = create(w.ctx, w.store, w.name)
	}
	_, err := w.object.Write(w.buffer)
	w.buffer = w.buffer[:0]
	return err
}

// Finish completes the output. It returns nil if nothing was written.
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
		if err := w.endRecords(); err != nil {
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
		w.output.Data = bytes.Clone(w.buffer) // don't keep the buffer's spare capacity
		return nil
	}
	if err := w.flush(); err != nil {
		return err
	}
	o := w.object
	w.object = nil
	if err := o.finish(io.EOF); err != nil {
		Drop(w.ctx, w.store, &pb.Output{Object: w.name}) // the object may exist despite the error
		return fmt.Errorf("write an output: %w", err)
	}
	w.output.Object, w.output.ObjectBytes = w.name, o.size
	return nil
}

// endRecords writes the schema if no records have done so, and a keyed output's index.
func (w *Writer) endRecords() error {
	if err := w.stream.Close(); err != nil || w.index == nil {
		return err
	}
	index, err := w.index.encode()
	if err != nil {
		return err
	}
	return w.put(output.Append(nil, index))
}

// Abandon discards the output. After Finish it does nothing.
func (w *Writer) Abandon() {
	if w.object != nil {
		w.object.finish(errAbandoned) //nolint:errcheck // it returns errAbandoned
		w.object = nil
	}
}

// dropWithin is the timeout for deleting an output.
const dropWithin = 10 * time.Second

// Drop deletes an unused output. If that fails, the output is deleted with its job.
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
