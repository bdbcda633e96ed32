package command

import (
	"context"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A filter such as grep or tail drops the header of a CSV file, and its first line of output may still look like a
// header. This file recognizes such a line by finding its values in the program's input.

// maxInputSearchBytes limits how much of the input is searched.
const maxInputSearchBytes = 1 << 20

// newInputRecordMatcher returns a function that reports whether some fields are all values of one record in an
// invocation's CSV file. The function returns false for the file's column names, and if it can't read the file.
func newInputRecordMatcher(ctx context.Context, in processor.Input) func(fields []string) bool {
	if len(in.Parts) == 0 || in.Parts[0].OpenFile == nil { // the output of an earlier step can be read only once
		return nil
	}

	return func(fields []string) bool {
		hasAll := func(values []string) bool {
			return !slices.ContainsFunc(fields, func(f string) bool { return !slices.Contains(values, f) })
		}

		if hasAll(format.ColumnNames(in.Columns)) { // the usual case needs no reading
			return false
		}
		d, names, text := sampleCSVInput(ctx, in)
		if d == nil || hasAll(names) {
			return false
		}

		for size := d.FirstRecordEnd(text, false); size > 0; size = d.FirstRecordEnd(text, false) {
			if values, err := d.SplitFields(text[:size]); err == nil && hasAll(values) {
				return true
			}
			text = text[size:]
		}
		return false
	}
}

// sampleCSVInput returns the dialect, the column names and the first records of an input's first file. The dialect is
// nil unless the file is CSV.
func sampleCSVInput(ctx context.Context, in processor.Input) (d *textreader.Dialect, names []string, records []byte) {
	part := in.Parts[0]
	isLocal := part.Download == nil && part.BorrowLocalCopy == nil
	switch ext := location.Ext(part.Name); {
	case in.Format == pb.Format_FORMAT_CSV && part.OpenText != nil:
		d, _ = format.InputDialect(in) // ignore the error, because the step reports it when it reads the input
		return d, format.ColumnNames(in.Columns), readPrefixAndClose(part.OpenText(ctx))
	case in.IsRecordPerFile && isLocal && (ext == ".csv" || ext == ".tsv"):
		sample := textreader.Sample{Text: bom.Trim(readPrefixAndClose(part.OpenFile()))}
		sample.IsWholeFile = len(sample.Text) < maxInputSearchBytes
		if len(sample.Text) == 0 {
			break
		}
		options := textreader.UserCSVOptions{Dialect: textreader.Dialect{MaxRecordBytes: maxInputSearchBytes}}
		table := textreader.DetectCSV([]textreader.Sample{sample}, options)
		names, _ = table.ColumnNames(sample)
		size, _ := table.ScanHeader(sample.Text, true)
		return &table.Dialect, names, sample.Text[max(size, 0):]
	}
	return nil, nil, nil
}

// readPrefixAndClose reads up to maxInputSearchBytes of a file that was just opened, and closes it. It adds a line end,
// which the last record may lack. After an error, it returns nil.
func readPrefixAndClose(file io.ReadCloser, err error) []byte {
	if err != nil {
		return nil
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, maxInputSearchBytes))
	if err != nil || len(text) == 0 {
		return nil
	}
	return append(text, '\n')
}
