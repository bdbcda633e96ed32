package textreader

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/bom"
)

// If CSV files are joined by cat, the header of each later file stands between the records. This file decides what such
// a line means. The decision uses only the line, the column names and the dialect, so it doesn't depend on where
// batches are cut, or on which columns a job reads.

// The reasons why a line that equals the header is a bad record.
var (
	// ErrRepeatedHeader means that the columns' types don't show whether the line is a header or a record.
	ErrRepeatedHeader = errors.New("it repeats the header, as if several files were joined by cat, but it could also be a record")
	// ErrRepeatedPreamble means that the header has a preamble. If the preamble is repeated too, its lines can't be told
	// from records.
	ErrRepeatedPreamble = errors.New("it repeats the header, as if several files were joined by cat, " +
		"so the title lines above it could be mistaken for records")
)

// CheckRepeatedHeader reports whether a CSV record repeats the header, which gave the column names. Such a record is to
// be skipped, unless there is an error, which makes it a bad record.
func (d *Dialect) CheckRepeatedHeader(record []byte, names []string) (isHeader bool, err error) {
	if !d.Header || len(names) == 0 {
		return false, nil
	}
	// Most records can be ruled out without splitting them. A quote is escaped in the record, so ignore what follows it.
	name, _, _ := strings.Cut(names[firstNamedField(names)], string(d.Quote))
	if !strings.Contains(unsafeString(record), name) && !strings.HasPrefix(name, unnamedColumnPrefix) {
		return false, nil
	}

	record, hasMark := bytes.CutPrefix(record, []byte(bom.UTF8))
	fields, _ := d.SplitFields(record)
	if len(fields) != len(names) || !slices.Equal(headerToColumnNames(slices.Clone(fields)), names) {
		return false, nil
	}

	isProven := d.IsHeaderProven || hasMark // only the start of a file has a byte order mark
	switch {
	case !isProven && d.isOrdinaryRecord(fields):
		return false, nil
	case d.SkipLines > 0:
		return true, ErrRepeatedPreamble
	case !isProven:
		return true, ErrRepeatedHeader
	}
	return true, nil
}

// isOrdinaryRecord reports whether fields that equal the header are likely to do so by chance. That is true of a row
// of numbers below the header 0,1, and of a list of words in which the first word recurs.
func (d *Dialect) isOrdinaryRecord(fields []string) bool {
	if len(fields) == 1 {
		return !IsCommonColumnName(fields[0])
	}
	return !slices.ContainsFunc(fields, func(field string) bool { return strings.TrimSpace(field) != "" && !d.IsNumber(field) })
}

// firstNamedField returns the index of the first field that has its name from the header, or 0 if none has.
func firstNamedField(names []string) int {
	return max(slices.IndexFunc(names, func(name string) bool { return !strings.HasPrefix(name, unnamedColumnPrefix) }), 0)
}

// differsInFirstBytes rules out most cells without a function call. It reports false if a cell may begin with a space or
// a byte order mark.
func differsInFirstBytes(cell, name []byte) bool {
	if len(cell) == 0 || len(name) == 0 || cell[0] <= ' ' || cell[0] >= utf8.RuneSelf {
		return false
	}
	return cell[0] != name[0] || (len(cell) > 1 && len(name) > 1 && cell[1] != name[1])
}

// removeRepeatedHeaders removes the rows that repeat the header from the field table of a text. It runs for all rows,
// so it first looks at only one field.
func (d *Decoder) removeRepeatedHeaders(text []byte) {
	s := &d.csv
	field := firstNamedField(s.fieldNames)
	name := []byte(s.fieldNames[field])
	c := d.columnCells(field)
	nameHasQuote := bytes.IndexByte(name, c.Quote) >= 0

	var headerOffsets []uint32
	for row := range c.rows {
		cell := c.trimQuotesAndCR(c.rawCell(row))
		if nameHasQuote {
			cell = c.unescapedValue(row)
		}
		if differsInFirstBytes(cell, name) {
			continue
		}
		if !bytes.Equal(bytes.TrimSpace(cell), name) && !strings.HasPrefix(unsafeString(cell), bom.UTF8) {
			continue
		}

		r := c.rows[row]
		isHeader, err := c.CheckRepeatedHeader(text[r.startOffset:r.endOffset], s.fieldNames)
		if isHeader {
			headerOffsets = append(headerOffsets, r.startOffset)
		}
		if err != nil {
			s.badRows = append(s.badRows, badRow{r, err})
		}
	}

	if headerOffsets != nil {
		s.fieldTable.rows = slices.DeleteFunc(s.fieldTable.rows, func(r csvRowSpan) bool {
			_, isHeader := slices.BinarySearch(headerOffsets, r.startOffset)
			return isHeader
		})
	}
}
