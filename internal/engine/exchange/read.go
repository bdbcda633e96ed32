package exchange

import (
	"bytes"
	"context"
	"errors"
	"io"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// Parts converts outputs to the parts of a step's input. Each batch's output becomes one part, except that
// adjacent keyed outputs are combined into a single part. Each part can be read repeatedly.
func Parts(from store.Store, outputs []*workpb.Output) []processor.Part {
	var parts []processor.Part
	for len(outputs) > 0 {
		o := outputs[0]
		n := 1
		switch {
		case isKeyed(o):
			for n < len(outputs) && isKeyed(outputs[n]) {
				n++
			}
			parts = append(parts, keyedPart(from, outputs[:n]))
		case o.GetBatchCount() > 1:
			parts = append(parts, packed(from, o)...)
		default:
			parts = append(parts, part(o, func(ctx context.Context) (*output.Reader, error) { return output.Open(ctx, from, o) }))
		}
		outputs = outputs[n:]
	}
	return parts
}

// opener opens the output of one batch.
type opener = func(context.Context) (*output.Reader, error)

// frames returns a frame reader for bytes that were loaded from the given offset of an output.
func frames(ctx context.Context, from store.Store, o *workpb.Output, loaded []byte, offset int64) *output.Reader {
	return output.NewReader(ctx, from, o.GetObject(), bytes.NewReader(loaded), offset)
}

func damaged(ctx context.Context, o *workpb.Output, problem string) error {
	return store.Damaged(ctx, o.GetObject(), problem)
}

// part returns the output of one batch as a part of a step's input.
func part(o *workpb.Output, open opener) processor.Part {
	batches := max(o.GetBatchCount(), 1)
	p := processor.Part{Bytes: o.GetBytes() / batches, Rows: o.GetRecords() / batches, Whole: true}
	if kind := o.GetKind(); kind != workpb.OutputKind_OUTPUT_KIND_BYTES && kind != workpb.OutputKind_OUTPUT_KIND_FILES {
		p.Records = func(ctx context.Context) processor.Records { return records(ctx, o, open) }
		return p
	}
	p.Open = func(ctx context.Context) (io.ReadCloser, error) {
		from, err := open(ctx)
		if err != nil {
			return nil, err
		}
		return from.Bytes(), nil
	}
	return p
}

// records reads an output of records.
func records(ctx context.Context, o *workpb.Output, open opener) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		from, err := open(ctx)
		if err != nil {
			yield(nil, err)
			return
		}
		defer from.Close()
		all := &streams{from: from, limit: max(o.GetBytes(), sizeOf(o))}
		for all.read(ctx, yield) && all.schema != nil {
		}
	}
}

// streams reads the Arrow streams of one output. An output has several streams if its schema changes.
type streams struct {
	from   *output.Reader
	limit  int64  // the maximum size of a frame, in bytes
	began  bool   // the current stream's schema was read
	schema []byte // a schema message that ended the previous stream, and begins the next
}

// message returns the next message of the current stream. Only a schema has no body.
func (s *streams) message() (metadata, body []byte, err error) {
	metadata = s.schema
	s.schema = nil
	if metadata == nil {
		metadata, body, err = readMessage(s.from, s.limit)
	}
	if err == nil && body == nil && s.began {
		s.schema = metadata
		s.began = false
		return nil, nil, io.EOF
	}
	s.began = true
	return metadata, body, err
}

// read yields the records of one stream, and reports whether to continue.
func (s *streams) read(ctx context.Context, yield func(arrow.RecordBatch, error) bool) bool {
	reader, err := format.ReadArrowMessages(s.message)
	if err != nil {
		yield(nil, err)
		return false
	}
	defer reader.Release()
	none := true
	for ; ctx.Err() == nil && reader.Next(); none = false {
		if err := format.CheckBounds(reader.RecordBatch()); err != nil {
			yield(nil, s.from.Damaged(err.Error()))
			return false
		}
		if !yield(reader.RecordBatch(), nil) {
			return false
		}
	}
	if err := errors.Join(reader.Err(), ctx.Err()); err != nil {
		yield(nil, err)
		return false
	}
	return !none || yield(processor.None(reader.Schema()), nil) // an empty batch carries the schema
}
