package command

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// NewArrowWriter starts an Arrow IPC stream for a program. The schema's metadata describes the batch. Its keys are
// the names of the MILLRACE_ environment variables, in lower case.
func NewArrowWriter(a *processor.Attempt, in processor.Input, schema *arrow.Schema, to io.Writer) *ipc.Writer {
	metadata := map[string]string{}
	for name, value := range batchEnvVars(a, in) {
		metadata[strings.ToLower(name)] = value
	}
	return ipc.NewWriter(to, ipc.WithSchema(arrow.NewSchema(schema.Fields(), new(arrow.MetadataFrom(metadata)))))
}

// WriteArrow writes a batch as one Arrow IPC stream.
func WriteArrow(ctx context.Context, a *processor.Attempt, in processor.Input, to io.Writer) error {
	buffer := bufio.NewWriterSize(to, copyBufferBytes)
	var stream *ipc.Writer
	for batch, err := range format.ReadInputRecords(ctx, a, in) {
		if err != nil {
			return err
		}
		if stream == nil {
			stream = NewArrowWriter(a, in, batch.Schema(), buffer)
		}
		if err := stream.Write(batch); err != nil {
			return err
		}
	}
	return errors.Join(stream.Close(), buffer.Flush())
}

// errNoArrowStream means that the output is empty.
var errNoArrowStream = errors.New("there is no Arrow stream")

// downstreamWriteError wraps an error from writing to the processor.Output, to show that the program didn't cause it.
type downstreamWriteError struct{ error }

// Unwrap returns the underlying error.
func (e downstreamWriteError) Unwrap() error { return e.error }

// CopyArrow copies the records of one Arrow IPC stream to out, and doesn't read past the stream's end. It drops
// the schema metadata that WriteArrow adds, because many programs copy it from their input to their output.
func CopyArrow(from io.Reader, out processor.Output) error {
	// Read one byte ahead, to tell an empty output from a damaged stream.
	first := make([]byte, 1)
	if _, err := io.ReadFull(from, first); err == io.EOF {
		return errNoArrowStream
	} else if err != nil {
		return err
	}
	stream, err := format.ReadArrowStream(io.MultiReader(bytes.NewReader(first), from))
	if err != nil {
		return err
	}
	defer stream.Release()

	metadata := stream.Schema().Metadata().ToMap()
	maps.DeleteFunc(metadata, func(key, _ string) bool { return strings.HasPrefix(key, "millrace_") })
	schema := arrow.NewSchema(stream.Schema().Fields(), new(arrow.MetadataFrom(metadata)))

	// Write an empty batch first, so that later steps learn the columns even if the stream has no rows.
	if err := out.WriteRecords(processor.NewEmptyBatch(schema)); err != nil {
		return downstreamWriteError{err}
	}
	for stream.Next() {
		checked, validationErr := format.ValidateUntrustedBatch(stream.RecordBatch())
		if validationErr != nil {
			return validationErr
		}
		if err := out.WriteRecords(array.NewRecordBatch(schema, checked.Columns(), checked.NumRows())); err != nil {
			return downstreamWriteError{err}
		}
	}
	return stream.Err()
}

// toArrowOutputFailure converts an error of CopyArrow to a failure that tells the user what the program should write. A
// downstreamWriteError is only unwrapped.
func (p *program) toArrowOutputFailure(err error) error {
	if err == nil {
		return nil
	}
	if output, ok := errors.AsType[downstreamWriteError](err); ok {
		return output.error
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s should write an Arrow IPC stream to its standard output: %v", p.displayName, err)
}

// readWarmResponse copies a warm program's response to one batch to out.
func (p *program) readWarmResponse(from io.Reader, out processor.Output) error {
	err := CopyArrow(from, out)
	if err == errNoArrowStream {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s closed its standard output without writing an Arrow stream for the batch", p.displayName)
	}
	return p.toArrowOutputFailure(err)
}
