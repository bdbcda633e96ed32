package format

import (
	"bytes"
	"context"
	"fmt"
	"iter"
	"strings"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// LineColumns returns the columns of an input that is read as lines. SELECT * returns only the first column.
// The caller may change them.
func LineColumns() []*workpb.Column {
	return []*workpb.Column{{Name: "line", Type: "VARCHAR"}, {Name: "filename", Type: "VARCHAR"}, {Name: "offset", Type: "BIGINT"}}
}

var newline = []byte{'\n'}

// PositionedBatch is a record batch together with the file and offset of its rows.
type PositionedBatch struct {
	arrow.RecordBatch
	File           string
	FirstRowNumber int64 // the first row's number in the file; -1 if that is unknown
}

// LocateRow returns a row's file, and the row's offset in that file. The offset is -1 if it is unknown.
func (b PositionedBatch) LocateRow(row int) (file string, offset int64) {
	if locator, ok := b.RecordBatch.(processor.RowLocator); ok {
		return locator.LocateRow(row)
	}
	if b.FirstRowNumber < 0 {
		return b.File, -1
	}
	return b.File, b.FirstRowNumber + int64(row)
}

// ToBadRecord describes a row as a bad record.
func (b PositionedBatch) ToBadRecord(row int, reason string) *processor.BadRecord {
	file, offset := b.LocateRow(row)
	return NewBadRecord(file, offset, FormatRowAsJSON(b.RecordBatch, row), reason)
}

// ReadPositionedBatches reads an input of records or lines, and yields the rows together with their file and offset.
// Lines get the columns of LineColumns. It adds the bytes and the bad lines to the attempt's progress, but the caller
// must count the good records.
func ReadPositionedBatches(ctx context.Context, a *processor.Attempt, in processor.Input) iter.Seq2[PositionedBatch, error] {
	return func(yield func(PositionedBatch, error) bool) {
		for _, part := range in.Parts {
			nextRowNumber := int64(-1)
			if part.Name != "" {
				nextRowNumber = part.Offset
			}
			for batch, err := range readPartRecords(ctx, in, part, a.CountAndSkipBadRecord) {
				if !yield(PositionedBatch{batch, part.Name, nextRowNumber}, err) || err != nil {
					return
				}
				if nextRowNumber >= 0 {
					nextRowNumber += batch.NumRows()
				}
			}
			a.ReportRead(0, part.EstimatedBytes)
		}
	}
}

// ReadInputRecords is like ReadPositionedBatches, but also counts the records. For an input without records, it yields
// an empty batch, which carries the schema.
func ReadInputRecords(ctx context.Context, a *processor.Attempt, in processor.Input) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		isEmpty := true
		columns := in.Columns
		for rows, err := range ReadPositionedBatches(ctx, a, in) {
			isEmpty = false
			if err == nil {
				a.ReportRead(rows.NumRows(), 0)
			}
			if !yield(rows.RecordBatch, err) {
				return
			}
		}

		if in.Format == pb.Format_FORMAT_LINES {
			columns = LineColumns()
		}
		if isEmpty {
			yield(processor.NewEmptyBatch(ToArrowSchema(columns)), nil)
		}
	}
}

// readPartRecords reads the records or lines of one part. It doesn't parse CSV or JSON, because the planner puts a
// ReadStep before any step that needs such text as records.
func readPartRecords(ctx context.Context, in processor.Input, part processor.Part, skip BadRecordHandler) processor.Records {
	if part.OpenText == nil {
		return part.Records(ctx)
	}
	if in.Format == pb.Format_FORMAT_LINES {
		in.Parts = []processor.Part{part}
		return DecodeText(ctx, in, ReadRequest{Columns: LineColumns(), OnBadRecord: skip})
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		yield(nil, processor.Fatal("the plan gives %s text to a step that needs records", jobspec.EnumShortName(in.Format)))
	}
}

// failOnBadRecord is the default BadRecordHandler, which fails at the first bad record.
func failOnBadRecord(bad *processor.BadRecord) error {
	f := processor.Fatal("a bad record%s: %s", FormatPosition(bad.File, bad.Offset), bad.Reason)
	f.Detail.BadRecords = []*pb.BadRecord{BadRecordToProto(bad)}
	return f
}

// NewBadRecord describes a bad record. It keeps a copy of the text, without the line end.
func NewBadRecord(file string, offset int64, record []byte, reason string) *processor.BadRecord {
	return &processor.BadRecord{File: file, Offset: offset, Record: bytes.Clone(textreader.TrimLineEnd(record)), Reason: reason}
}

// BadRecordToProto converts a bad record to its protobuf message. It keeps only the start of the record's text.
func BadRecordToProto(bad *processor.BadRecord) *pb.BadRecord {
	return protocol.TruncateBadRecord(&pb.BadRecord{
		File:             bad.File,
		Offset:           bad.Offset,
		Record:           RecordExcerpt(bad.Record, protocol.MaxBadRecordBytes),
		Reason:           bad.Reason,
		Output:           bad.StdoutTail,
		FailedInvocation: bad.IsFailedInvocation,
	})
}

// FormatRowAsJSON returns a row as a JSON object.
func FormatRowAsJSON(batch arrow.RecordBatch, row int) []byte {
	return bytes.TrimSuffix(newJSONRowAppender(batch.Schema())(nil, newColumnFormatters(batch, styleJSON), row), newline)
}

// FormatJSONLines returns each row as a line of JSON.
func FormatJSONLines(batch arrow.RecordBatch) []byte {
	return formatJSONLines(batch, styleJSON, newJSONRowAppender(batch.Schema()))
}

// FormatIdentityLines is like FormatJSONLines, for rows that serve as keys or are hashed. Checkpoints and committed
// offsets store these keys and hashes, so the text must never change. Its timestamps are therefore in DuckDB's form.
func FormatIdentityLines(batch arrow.RecordBatch) []byte {
	return formatJSONLines(batch, styleIdentityJSON, newJSONObjectAppender(batch.Schema()))
}

func formatJSONLines(batch arrow.RecordBatch, s textStyle, row func([]byte, []columnFormatter, int) []byte) (lines []byte) {
	columns := newColumnFormatters(batch, s)
	for i := range int(batch.NumRows()) {
		lines = row(lines, columns, i)
	}
	return lines
}

// RecordExcerpt returns the start of a record as valid UTF-8 of at most maxBytes.
func RecordExcerpt(record []byte, maxBytes int) string {
	record = bytes.TrimRight(record[:min(len(record), maxBytes)], "\r\n")
	text := strings.ToValidUTF8(string(record), "\ufffd")
	for len(text) > maxBytes { // replacement characters may have made the text longer
		_, n := utf8.DecodeLastRuneInString(text)
		text = text[:len(text)-n]
	}
	return text
}

// FormatPosition describes a record's position. The text is meant to follow words such as "a bad record". Pass an empty
// file or an offset of -1 if either is unknown.
func FormatPosition(file string, offset int64) string {
	switch {
	case file == "":
		return ""
	case offset < 0:
		return " in " + file
	}
	return fmt.Sprintf(" in %s at offset %d", file, offset)
}
