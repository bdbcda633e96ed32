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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// LineColumns returns the columns of an input that is read as lines. SELECT * returns only the first column.
func LineColumns() []*workpb.Column { return lineColumns }

var lineColumns = []*workpb.Column{{Name: "line", Type: "VARCHAR"}, {Name: "filename", Type: "VARCHAR"}, {Name: "offset", Type: "BIGINT"}}

var newline = []byte{'\n'}

// Rows is a record batch that knows the file and offset of each row.
type Rows struct {
	arrow.RecordBatch
	File  string
	First int64 // the first row's number in the file; -1 if that is unknown
}

// Place returns a row's file, and the row's offset in that file. The offset is -1 if it is unknown.
func (r Rows) Place(row int) (file string, offset int64) {
	if placed, ok := r.RecordBatch.(processor.Placed); ok {
		return placed.Place(row)
	}
	if r.First < 0 {
		return r.File, -1
	}
	return r.File, r.First + int64(row)
}

// Bad describes a row as a bad record.
func (r Rows) Bad(row int, reason string) *processor.BadRecord {
	file, offset := r.Place(row)
	return NewBadRecord(file, offset, RowText(r.RecordBatch, row), reason)
}

// PlacedRecords reads an input of records or lines, and yields the rows together with their file and offset. Lines
// get the columns of LineColumns. It adds the bytes and the bad lines to the attempt's progress, but the caller
// must count the good records.
func PlacedRecords(ctx context.Context, a *processor.Attempt, in processor.Input) iter.Seq2[Rows, error] {
	return func(yield func(Rows, error) bool) {
		for _, part := range in.Parts {
			first := int64(-1)
			if part.Name != "" {
				first = part.Offset
			}
			for batch, err := range partRecords(ctx, in, part, a.SkipUnread) {
				if !yield(Rows{batch, part.Name, first}, err) || err != nil {
					return
				}
				if first >= 0 {
					first += batch.NumRows()
				}
			}
			a.Read(0, part.Bytes)
		}
	}
}

// InputRecords is like PlacedRecords, but also counts the records. For an input without records, it yields an
// empty batch, which carries the schema.
func InputRecords(ctx context.Context, a *processor.Attempt, in processor.Input) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		none := true
		columns := in.Columns
		for rows, err := range PlacedRecords(ctx, a, in) {
			none = false
			if err == nil {
				a.Read(rows.NumRows(), 0)
			}
			if !yield(rows.RecordBatch, err) {
				return
			}
		}
		if in.Format == pb.Format_FORMAT_LINES {
			columns = lineColumns
		}
		if none {
			yield(processor.None(SchemaOf(columns)), nil)
		}
	}
}

// partRecords reads the records or lines of one part. It doesn't parse CSV or JSON, because the planner puts a
// ReadStep before any step that needs such text as records.
func partRecords(ctx context.Context, in processor.Input, part processor.Part, skip Skip) processor.Records {
	if part.Open == nil {
		return part.Records(ctx)
	}
	if in.Format == pb.Format_FORMAT_LINES {
		in.Parts = []processor.Part{part}
		return Read(ctx, in, Request{Columns: lineColumns, Skip: skip})
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		yield(nil, processor.Fatal("the plan gives %s text to a step that needs records", jobspec.ShortName(in.Format)))
	}
}

// fatal is a Skip function that fails at the first bad record.
func fatal(bad *processor.BadRecord) error {
	f := processor.Fatal("a bad record%s: %s", Where(bad.File, bad.Offset), bad.Reason)
	f.Detail.BadRecords = []*pb.BadRecord{ReportOf(bad)}
	return f
}

// NewBadRecord describes a bad record. It keeps a copy of the text, without the line end.
func NewBadRecord(file string, offset int64, record []byte, reason string) *processor.BadRecord {
	return &processor.BadRecord{File: file, Offset: offset, Record: bytes.Clone(reader.TrimLineEnd(record)), Reason: reason}
}

// ReportOf converts a bad record to its protobuf message. It keeps only the start of the record's text.
func ReportOf(bad *processor.BadRecord) *pb.BadRecord {
	return protocol.ClipBadRecord(&pb.BadRecord{
		File: bad.File, Offset: bad.Offset, Record: Excerpt(bad.Record, protocol.MaxBadRecordBytes), Reason: bad.Reason, Output: bad.Output,
		FailedInvocation: bad.FailedInvocation,
	})
}

// RowText returns a row as a JSON object.
func RowText(batch arrow.RecordBatch, row int) []byte {
	return bytes.TrimSuffix(jsonRow(batch.Schema())(nil, columnsOf(batch, asJSON), row), newline)
}

// JSONLines returns each row as a line of JSON.
func JSONLines(batch arrow.RecordBatch) (lines []byte) {
	row := jsonRow(batch.Schema())
	columns := columnsOf(batch, asJSON)
	for i := range int(batch.NumRows()) {
		lines = row(lines, columns, i)
	}
	return lines
}

// Excerpt returns the start of a record as valid UTF-8. The argument most is the maximum length in bytes.
func Excerpt(record []byte, most int) string {
	record = bytes.TrimRight(record[:min(len(record), most)], "\r\n")
	text := strings.ToValidUTF8(string(record), "\ufffd")
	for len(text) > most { // replacement characters may have made the text longer
		_, n := utf8.DecodeLastRuneInString(text)
		text = text[:len(text)-n]
	}
	return text
}

// Where describes a record's position. The text is meant to follow words such as "a bad record". Pass an empty
// file or an offset of -1 if either is unknown.
func Where(file string, offset int64) string {
	switch {
	case file == "":
		return ""
	case offset < 0:
		return " in " + file
	}
	return fmt.Sprintf(" in %s at offset %d", file, offset)
}
