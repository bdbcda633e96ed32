package exchange

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
)

// readBuffer is the buffer size for one object. It is small, because many are read at once.
const readBuffer = 64 << 10

// Parts returns outputs as a step's input, with one part per batch. An output that lists files is one part,
// with its framing. Neighbouring keyed outputs are one part too. Each part can be read repeatedly.
func Parts(from store.Store, outputs []*pb.Output) []processor.Part {
	var parts []processor.Part
	for len(outputs) > 0 {
		o, n := outputs[0], 1
		open := func(ctx context.Context) (io.ReadCloser, error) { return open(ctx, from, o) }
		switch {
		case isKeyed(o):
			for n < len(outputs) && isKeyed(outputs[n]) {
				n++
			}
			parts = append(parts, keyedPart(from, outputs[:n]))
		case o.GetKind() == pb.OutputKind_OUTPUT_KIND_FILES:
			parts = append(parts, processor.Part{Open: open})
		case o.GetCount() > 1:
			parts = append(parts, packed(o, open)...)
		default:
			parts = append(parts, part(o, open))
		}
		outputs = outputs[n:]
	}
	return parts
}

type opener = func(context.Context) (io.ReadCloser, error)

// open opens an output, inline or in the store.
func open(ctx context.Context, from store.Store, o *pb.Output) (io.ReadCloser, error) {
	if o.GetObject() == "" {
		return io.NopCloser(bytes.NewReader(o.GetData())), nil
	}
	object, err := from.Read(ctx, o.GetObject(), 0, -1)
	if err != nil {
		return nil, fmt.Errorf("open an output: %w", err)
	}
	return struct {
		io.Reader
		io.Closer
	}{bufio.NewReaderSize(object, int(min(readBuffer, o.GetObjectBytes()))), object}, nil
}

// part returns the output of one batch.
func part(o *pb.Output, open opener) processor.Part {
	batches := max(o.GetCount(), 1)
	p := processor.Part{Bytes: o.GetBytes() / batches, Rows: o.GetRecords() / batches, Whole: true}
	if o.GetKind() != pb.OutputKind_OUTPUT_KIND_BYTES {
		p.Records = func(ctx context.Context) processor.Records { return records(ctx, o, open) }
		return p
	}
	p.Open = func(ctx context.Context) (io.ReadCloser, error) {
		from, err := open(ctx)
		if err != nil {
			return nil, err
		}
		return text{&frames{Reader: output.NewReader(from), Closer: from, of: o}}, nil
	}
	return p
}

// frames reads the frames of one output.
type frames struct {
	*output.Reader
	io.Closer
	of    *pb.Output // the output, or the pack that contains it
	ended bool
}

// next moves to the next frame, and returns its length. At the output's end, it checks that nothing follows
// and returns io.EOF.
func (f *frames) next() (int64, error) {
	if f.ended {
		return 0, io.EOF
	}
	switch n, err := f.Frame(); {
	case err == io.EOF:
		return 0, f.damaged("it is empty")
	case err != nil:
		return 0, f.failed(err)
	case n > max(f.of.GetObjectBytes(), int64(len(f.of.GetData()))):
		return 0, f.damaged("a frame is longer than all of it")
	case n > 0:
		return n, nil
	}
	f.ended = true
	if _, err := f.Frame(); err != io.EOF {
		return 0, f.damaged("more follows its end")
	}
	return 0, io.EOF
}

// failed wraps a read error.
func (f *frames) failed(err error) error {
	if f.of.GetObject() == "" {
		return fmt.Errorf("read an output: %w", err)
	}
	return fmt.Errorf("read the output %s: %w", f.of.GetObject(), err)
}

func (f *frames) damaged(how string) error {
	return f.failed(fmt.Errorf("%w: %s", output.ErrDamaged, how))
}

// text reads an output of bytes.
type text struct{ *frames }

// Read reads across frames.
func (t text) Read(p []byte) (int, error) {
	for {
		n, err := t.frames.Read(p)
		if err != io.EOF {
			if err != nil {
				err = t.failed(err)
			}
			return n, err
		}
		if _, err := t.next(); err != nil {
			return 0, err
		}
	}
}

// records reads an output of records.
func records(ctx context.Context, o *pb.Output, open opener) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		opened, err := open(ctx)
		if err != nil {
			yield(nil, err)
			return
		}
		defer opened.Close()
		from := &frames{Reader: output.NewReader(opened), of: o}
		reader, err := format.ReadArrowMessages(from.message)
		if err != nil {
			yield(nil, err)
			return
		}
		defer reader.Release()
		none := true
		for ctx.Err() == nil && reader.Next() {
			none = false
			if err := format.CheckBounds(reader.RecordBatch()); err != nil {
				yield(nil, from.damaged(err.Error()))
				return
			}
			if !yield(reader.RecordBatch(), nil) {
				return
			}
		}
		switch err := errors.Join(reader.Err(), ctx.Err()); {
		case err != nil:
			yield(nil, err)
		case none:
			yield(processor.None(reader.Schema()), nil) // an empty batch carries the schema
		}
	}
}
