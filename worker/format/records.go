package format

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// LineColumns returns the columns of text lines; `*` stands for the first.
func LineColumns() []*pb.Column { return lineColumns }

var lineColumns = []*pb.Column{{Name: "line", Type: "VARCHAR"}, {Name: "filename", Type: "VARCHAR"}, {Name: "offset", Type: "BIGINT"}}

var newline = []byte{'\n'}

// InputRecords reads all parts of an input as ToRecords does. Where they hold none
// there is one batch without a row, for its columns.
func InputRecords(ctx context.Context, in processor.Input, skip Skip) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		none := true
		for _, part := range in.Parts {
			for batch, err := range ToRecords(ctx, in, part, skip) {
				none = false
				if !yield(batch, err) || err != nil {
					return
				}
			}
		}
		if !none {
			return
		}
		columns := in.Columns
		if in.Format == pb.Format_FORMAT_LINES {
			columns = lineColumns
		}
		yield(processor.None(SchemaOf(columns)), nil)
	}
}

// ToRecords reads one part of an input as Arrow records. Lines have the columns of
// LineColumns, and those that aren't UTF-8 go to skip; without one they are a failure of
// class FATAL. Parts that hold records already are passed on as they are. The columns of
// all other text are for SQL to find.
func ToRecords(ctx context.Context, in processor.Input, part processor.Part, skip Skip) processor.Records {
	if part.Open == nil {
		return part.Records(ctx)
	}
	if in.Format == pb.Format_FORMAT_LINES {
		in.Parts = []processor.Part{part}
		return Read(ctx, in, Request{Columns: lineColumns, Skip: skip})
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		yield(nil, processor.Fatal("only SQL finds the columns of this %s, and this build has none: "+
			"build with cgo and a C++ compiler, or let a program write Arrow", strings.TrimPrefix(in.Format.String(), "FORMAT_")))
	}
}

// fatal is what bad records lead to where nobody skips them.
func fatal(bad *processor.BadRecord) error {
	f := processor.Fatal("a bad record%s: %s", Where(bad.File, bad.Offset), bad.Reason)
	f.Detail.BadRecords = []*pb.BadRecord{Told(bad)}
	return f
}

// NewBadRecord describes a bad record. It keeps a copy of its text, without what ends a
// line.
func NewBadRecord(file string, offset int64, record []byte, reason string) *processor.BadRecord {
	return &processor.BadRecord{File: file, Offset: offset, Record: bytes.Clone(reader.TrimLineEnd(record)), Reason: reason}
}

// Told is a bad record as people are told of it: by the start of its text.
func Told(bad *processor.BadRecord) *pb.BadRecord {
	return api.ClipBadRecord(&pb.BadRecord{File: bad.File, Offset: bad.Offset, Record: Excerpt(bad.Record, api.MaxBadRecordBytes), Reason: bad.Reason})
}

// RowText is a row of a record batch as an object of JSON.
func RowText(batch arrow.RecordBatch, row int) []byte {
	one, text := batch.NewSlice(int64(row), int64(row)+1), &bytes.Buffer{}
	defer one.Release()
	e := newJSONEncoder(text, batch.Schema())
	if err := errors.Join(e.Write(one), e.Close()); err != nil {
		return []byte(err.Error())
	}
	return bytes.TrimSuffix(text.Bytes(), newline)
}

// Excerpt is the start of a record for people, in at most so many bytes.
func Excerpt(record []byte, most int) string {
	record = bytes.TrimRight(record[:min(len(record), most)], "\r\n")
	text := strings.ToValidUTF8(string(record), "\ufffd")
	for len(text) > most { // a replacement is longer than what it replaces
		_, n := utf8.DecodeLastRuneInString(text)
		text = text[:len(text)-n]
	}
	return text
}

// Where tells people where a record lies: what comes behind "a bad record". It is empty
// where nobody knows the file, and the offset is -1 where that is unknown.
func Where(file string, offset int64) string {
	switch {
	case file == "":
		return ""
	case offset < 0:
		return " in " + file
	}
	return fmt.Sprintf(" in %s at offset %d", file, offset)
}
