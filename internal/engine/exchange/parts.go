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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// ToInputParts converts outputs to the parts of a step's input. Each batch's output becomes one part, except that
// adjacent keyed outputs are combined into a single part. Each part can be read repeatedly.
func ToInputParts(from store.Store, outputs []*workpb.Output) []processor.Part {
	var parts []processor.Part
	for len(outputs) > 0 {
		o := outputs[0]
		n := 1
		switch {
		case isKeyed(o):
			for n < len(outputs) && isKeyed(outputs[n]) {
				n++
			}
			parts = append(parts, newKeyedOutputsPart(from, outputs[:n]))
		case o.GetBatchCount() > 1:
			parts = append(parts, partsFromPack(from, o)...)
		default:
			open := func(ctx context.Context) (*jobdata.Reader, error) { return jobdata.Open(ctx, from, o) }
			parts = append(parts, newOutputPart(o, open))
		}
		outputs = outputs[n:]
	}
	return parts
}

// outputOpener opens the output of one batch.
type outputOpener = func(context.Context) (*jobdata.Reader, error)

// newFrameReader returns a frame reader for bytes that were loaded from the given offset of an output.
func newFrameReader(ctx context.Context, from store.Store, o *workpb.Output, loaded []byte, offset int64) *jobdata.Reader {
	return jobdata.NewReader(ctx, from, o.GetObject(), bytes.NewReader(loaded), offset)
}

func damageError(ctx context.Context, o *workpb.Output, problem string) error {
	return store.ReportDamage(ctx, o.GetObject(), problem)
}

// newOutputPart returns the output of one batch as a part of a step's input. The part provides either records or text,
// depending on the output's kind. If o is a pack of several outputs, the estimates are those of an average member.
func newOutputPart(o *workpb.Output, open outputOpener) processor.Part {
	batches := max(o.GetBatchCount(), 1)
	p := processor.Part{EstimatedBytes: o.GetBytes() / batches, EstimatedRows: o.GetRecords() / batches, IsWholeFile: true}
	if kind := o.GetKind(); kind != workpb.OutputKind_OUTPUT_KIND_BYTES && kind != workpb.OutputKind_OUTPUT_KIND_FILES {
		p.Records = func(ctx context.Context) processor.Records { return readOutputRecords(ctx, o, open) }
		return p
	}

	p.OpenText = func(ctx context.Context) (io.ReadCloser, error) {
		from, err := open(ctx)
		if err != nil {
			return nil, err
		}
		return from.ContentReader(), nil
	}
	return p
}

// readOutputRecords reads an output of records.
func readOutputRecords(ctx context.Context, o *workpb.Output, open outputOpener) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		from, err := open(ctx)
		if err != nil {
			yield(nil, err)
			return
		}
		defer from.Close()

		streams := &arrowStreamReader{frameReader: from, maxFrameBytes: max(o.GetBytes(), storedSize(o))}
		for {
			if more := streams.yieldStream(ctx, yield); !more || streams.nextSchemaMessage == nil {
				return
			}
		}
	}
}

// arrowStreamReader reads the Arrow streams of one output. An output has several streams if its schema changes.
type arrowStreamReader struct {
	frameReader       *jobdata.Reader
	maxFrameBytes     int64  // the maximum size of a frame, in bytes
	hasReadSchema     bool   // the current stream's schema was read
	nextSchemaMessage []byte // a schema message that ended the previous stream, and begins the next
}

// nextMessage returns the next message of the current stream. Only a schema has no body, so a second message without a
// body begins another stream. nextMessage saves that message, and returns io.EOF to end the current stream.
func (s *arrowStreamReader) nextMessage() (metadata, body []byte, err error) {
	metadata = s.nextSchemaMessage
	s.nextSchemaMessage = nil
	if metadata == nil {
		metadata, body, err = readArrowMessage(s.frameReader, s.maxFrameBytes)
	}

	if err == nil && body == nil && s.hasReadSchema {
		s.nextSchemaMessage = metadata
		s.hasReadSchema = false
		return nil, nil, io.EOF
	}
	s.hasReadSchema = true
	return metadata, body, err
}

// yieldStream yields the records of one stream, and reports whether to continue.
func (s *arrowStreamReader) yieldStream(ctx context.Context, yield func(arrow.RecordBatch, error) bool) bool {
	reader, err := format.ReadArrowMessages(s.nextMessage)
	if err != nil {
		yield(nil, err)
		return false
	}
	defer reader.Release()

	isEmpty := true
	for ; ctx.Err() == nil && reader.Next(); isEmpty = false {
		if err := format.CheckBufferBounds(reader.RecordBatch()); err != nil {
			yield(nil, s.frameReader.ReportDamage(err.Error()))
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
	return !isEmpty || yield(processor.NewEmptyBatch(reader.Schema()), nil) // an empty batch carries the schema
}
