package format

import (
	"bytes"
	"context"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewReadStep makes the step that converts the source's text, or a program's output, to records. If the input
// already consists of records, the step copies them.
func NewReadStep(step *workpb.ReadStep) processor.Step {
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		r := ReadRequest{
			Columns:       step.GetColumns(),
			ClosedColumns: step.GetMembers(),
			TimeZone:      a.TimeZone,
			Threads:       a.Threads,
			OnBadRecord:   a.SkipBadRecord,
			OnProgress:    a.ReportRead,
			OnNote:        a.EmitNote,
		}

		if in.Format == pb.Format_FORMAT_ARROW {
			return writeAll(ReadInputRecords(ctx, a, in), out)
		}
		if !step.GetProgram() {
			return r.DecodeTo(ctx, in, out)
		}

		// The input is a program's output, whose columns the step declares.
		in.Columns = step.GetColumns()
		r.OnBadRecord = func(bad *processor.BadRecord) error {
			// Replace the default reason, which suggests flags. Those flags apply only to the source, not to a
			// program's output.
			bad.Reason = "in a program's output: " + bad.Cause.Error()
			return a.SkipBadRecord(bad)
		}

		if len(in.Parts) == 0 {
			return r.DecodeTo(ctx, in, out)
		}
		for _, part := range in.Parts {
			if err := r.decodeProgramOutput(ctx, in, part, out); err != nil {
				return err
			}
		}
		return nil
	})
}

// DecodeTo writes an empty record batch, which carries the schema, and then the input's records.
func (r ReadRequest) DecodeTo(ctx context.Context, in processor.Input, out processor.Output) error {
	decoder, err := r.NewDecoder(in)
	if err != nil {
		return err
	}
	if err := out.WriteRecords(processor.NewEmptyBatch(decoder.Schema())); err != nil {
		return err
	}
	return writeAll(DecodeText(ctx, in, r), out)
}

func writeAll(records processor.Records, out processor.Output) error {
	for batch, err := range records {
		if err != nil {
			return err
		}
		if err := out.WriteRecords(batch); err != nil {
			return err
		}
	}
	return nil
}

// decodeProgramOutput converts a program's output for one batch to records. If the first CSV record consists of the
// names of all columns, it is treated as a header, and determines the order of the columns.
func (r ReadRequest) decodeProgramOutput(ctx context.Context, in processor.Input, part processor.Part, out processor.Output) error {
	// A program's output has no file and no offset.
	text := processor.Part{Offset: -1, EstimatedBytes: part.EstimatedBytes, OpenText: part.OpenText}
	if in.Format == pb.Format_FORMAT_CSV {
		output, err := part.OpenText(ctx)
		if err != nil {
			return err
		}
		defer output.Close()

		start, size, names, err := readFirstCSVRecord(output, in.MaxRecordBytes)
		if err != nil {
			return err
		}
		if names != nil && slices.Equal(sortedFoldedNames(names), sortedFoldedNames(ColumnNames(in.Columns))) {
			text.CSVHeaderNames = names
			start = start[size:]
		} else {
			start = bom.Trim(start)
		}

		// Put back the text that has already been read.
		text.OpenText = func(context.Context) (io.ReadCloser, error) {
			return io.NopCloser(io.MultiReader(bytes.NewReader(start), output)), nil
		}
	}

	in.Parts = []processor.Part{text}
	return r.DecodeTo(ctx, in, out)
}

// TrimCSVHeader removes the first record from the start of a program's CSV output, if that record is a header that
// names the columns.
func TrimCSVHeader(start []byte, columns []string) []byte {
	_, size, names, _ := readFirstCSVRecord(bytes.NewReader(start), int64(len(start))) // reading memory can't fail
	if names != nil && slices.Equal(sortedFoldedNames(names), sortedFoldedNames(columns)) {
		return start[size:]
	}
	return start
}

// sortedFoldedNames returns names in lower case, and sorted.
func sortedFoldedNames(names []string) (keys []string) {
	for _, name := range names {
		keys = append(keys, sqlname.FoldCase(name))
	}
	slices.Sort(keys)
	return keys
}

// readFirstCSVRecord reads a program's CSV until its first record is complete. It returns the text that
// it has read, the length of that record, and its values.
func readFirstCSVRecord(text io.Reader, maxRecordBytes int64) (start []byte, size int, names []string, err error) {
	dialect := &textreader.Dialect{Format: textreader.CSV, MaxRecordBytes: maxRecordBytes, Delimiter: ",", Quote: '"', Header: true}
	var header []byte
	for size = -1; size < 0 && err == nil && int64(len(start)) <= maxRecordBytes; {
		more := make([]byte, max(len(start), 4<<10))
		var n int
		n, err = text.Read(more)
		start = append(start, more[:n]...)
		size, header = dialect.ScanHeader(start, err != nil)
	}

	if len(header) > 0 {
		names, _ = dialect.SplitFields(header)
	}
	if err == io.EOF {
		err = nil
	}
	return start, size, names, err
}
