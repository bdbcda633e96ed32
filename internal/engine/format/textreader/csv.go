package textreader

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file decodes a block of CSV in two passes. The first pass fills the field table, which records where each field
// of each row lies in the text. The second pass, convertCSVColumns, parses the table one column at a time, so that each
// type has a tight loop of its own and unwanted columns cost nothing.
//
// There are two ways to fill the table. splitFieldsWithIndex derives it from the bit masks of a csvStructuralIndex, and
// leaves the text in place. If the text has anything unusual, such as comments, escapes or stray quotes,
// splitFieldsByScanning starts over and copies the unescaped values. Both must produce the same rows and bad records.

// ErrAmbiguousComment is the error for a comment line that has as many fields as a record, if RejectAmbiguousComments
// is set.
var ErrAmbiguousComment = errors.New("it could be a comment or a record")

// FieldCountError is the error for a CSV record with too few or too many fields.
type FieldCountError struct{ Actual, Expected int }

func (f FieldCountError) Error() string {
	if f.Actual == 1 {
		return fmt.Sprintf("it has 1 field, but there are %d columns", f.Expected)
	}
	if f.Expected == 1 {
		return fmt.Sprintf("it has %d fields, but there is 1 column", f.Actual)
	}
	return fmt.Sprintf("it has %d fields, but there are %d columns", f.Actual, f.Expected)
}

// csvState is the memory that a decoder reuses from block to block.
type csvState struct {
	fieldNames         []string // the current file's field names
	fieldIndexByColumn []int    // for each column, the index of its field; -1 if the file lacks it
	structuralIndex    csvStructuralIndex
	lineEnds           []uint32 // where the records end
	fieldTable         csvFieldTable
	badRows            []badRow
	copiedText         []byte // the table's text, if it had to be copied from the block
	// hasSurplusFields is true if a row of the table has values beyond the file's fields.
	hasSurplusFields bool
}

// csvFieldTable locates the fields of CSV records. One byte separates each field from the next.
type csvFieldTable struct {
	text []byte
	// fieldEnds has offsets into the text: first the offset of the byte before the first field, and then the end of
	// each field. For "ab,c\nd,e\n" it is [-1 2 4 6 8], where -1 is stored as MaxUint32 and wraps around. Field i is
	// therefore always text[fieldEnds[i]+1 : fieldEnds[i+1]].
	fieldEnds []uint32
	rows      []csvRowSpan
	// isRawText means that fields still have their quotes, and that the last field still has its carriage returns.
	isRawText bool
}

// csvRowSpan is a record of a table. The assembly code depends on its layout.
type csvRowSpan struct {
	fieldEndsIndex         uint32 // the index in csvFieldTable.fieldEnds of the entry just before the row's first field
	startOffset, endOffset uint32 // the row's byte range in the block
}

type badRow struct {
	csvRowSpan
	err error
}

// addCSV adds records until the batch is full, and returns how many bytes it has used. It first
// finds all fields, and then converts one column at a time.
func (d *Decoder) addCSV(block Block) (used int) {
	s := &d.csv
	d.mapColumnsToFields()
	used, ok := d.splitFieldsWithIndex(block.Text, block.structuralIndex)
	if !ok {
		used = d.splitFieldsByScanning(block.Text)
	}
	d.batch.DroppedSurplusFields = d.batch.DroppedSurplusFields || s.hasSurplusFields
	if d.options.Header && len(s.fieldNames) > 0 {
		d.removeRepeatedHeaders(block.Text)
	}

	// Rows with type mismatches are rare, so convert all rows first. If some fail, remove them and convert again.
	if mismatches := d.convertCSVColumns(); len(mismatches) > 0 {
		good := s.fieldTable.rows[:0]
		for i, r := range s.fieldTable.rows {
			if values, bad := mismatches[i]; bad {
				s.badRows = append(s.badRows, badRow{r, values})
			} else {
				good = append(good, r)
			}
		}
		s.fieldTable.rows = good
		d.convertCSVColumns()
	}

	slices.SortFunc(s.badRows, func(a, b badRow) int { return int(a.startOffset) - int(b.startOffset) })
	for _, bad := range s.badRows {
		d.rejectRecord(block, int(bad.startOffset), int(bad.endOffset), bad.err)
	}

	offsets := slices.Grow(d.batch.rowOffsets, len(s.fieldTable.rows))
	for _, r := range s.fieldTable.rows {
		offsets = append(offsets, block.FileOffset(int(r.startOffset)))
	}
	d.batch.rowOffsets = offsets
	return used
}

// mapColumnsToFields finds the index of each column among the fields of the current file. It assumes that no two field
// names differ only in case.
func (d *Decoder) mapColumnsToFields() {
	s := &d.csv
	fields := d.currentFile.FieldNames
	if fields == nil {
		fields = d.options.FieldNames
	}

	if s.fieldIndexByColumn != nil && slices.Equal(fields, s.fieldNames) {
		return
	}
	s.fieldNames = fields
	s.fieldIndexByColumn = make([]int, len(d.builders))

	numbers := make(map[string]int, len(fields)) // holds index+1, so that 0 means not found
	for i, name := range fields {
		numbers[sqlname.FoldCase(name)] = i + 1
	}
	for i, c := range d.options.Columns {
		s.fieldIndexByColumn[i] = numbers[sqlname.FoldCase(c.SourceKey)] - 1
	}
}

// resetFieldTable empties the table.
func (s *csvState) resetFieldTable(text []byte, raw bool) *csvFieldTable {
	s.fieldTable = csvFieldTable{
		text:      text,
		fieldEnds: append(s.fieldTable.fieldEnds[:0], math.MaxUint32),
		rows:      s.fieldTable.rows[:0],
		isRawText: raw,
	}
	s.badRows = s.badRows[:0]
	s.hasSurplusFields = false
	return &s.fieldTable
}

// splitFieldsWithIndex is the fast way to fill the table: it finds the separators with bit masks. It returns false if
// the text needs splitFieldsByScanning instead. If precomputed is not nil, it is the index that the scanner has already
// built for the text, and this function takes ownership of it.
func (d *Decoder) splitFieldsWithIndex(text []byte, precomputed *csvStructuralIndex) (used int, ok bool) {
	s := &d.csv
	if precomputed != nil {
		s.structuralIndex, *precomputed = *precomputed, s.structuralIndex
		s.structuralIndex.truncate(len(text))
		structuralIndexPool.Put(precomputed)
	} else if !s.structuralIndex.tryBuild(&d.options.Dialect, text) || s.structuralIndex.endsInsideQuotes {
		return 0, false
	}

	if n := len(text); n > 0 && text[n-1] != d.options.Newline() { // the last line has no newline
		w := &s.structuralIndex.maskWords[n/bytesPerMaskWord]
		w.separators |= 1 << (n % bytesPerMaskWord)
		w.newlines |= 1 << (n % bytesPerMaskWord)
	}

	t := s.resetFieldTable(text, true)
	width := uint32(len(s.fieldNames))
	capacity := d.remainingRecordCapacity()
	t.fieldEnds, s.lineEnds = s.structuralIndex.appendSeparatorOffsets(t.fieldEnds, s.lineEnds[:0])

	// Alternate between a run of rows with the expected number of fields and a single row with any other number.
	var r csvRowSpan
	for lines := s.lineEnds[:min(capacity, len(s.lineEnds))]; len(lines) > 0; lines = lines[1:] {
		lines, r = t.addRegularRows(lines, r, width)
		if len(lines) == 0 {
			break
		}
		r.endOffset = min(lines[0]+1, uint32(len(text)))
		if !d.addRaggedRow(r) {
			return 0, false
		}
		r.fieldEndsIndex = r.fieldEndsIndex + 1 + uint32(slices.Index(t.fieldEnds[r.fieldEndsIndex+1:], lines[0]))
		r.startOffset = r.endOffset
	}
	return int(r.startOffset), true
}

// addRegularRows adds a row for each entry of lines, which lists line ends. The first row starts where r starts. It
// stops at the first line that doesn't have `width` fields, and returns the remaining line ends and the start of
// the next row.
func (t *csvFieldTable) addRegularRows(lines []uint32, r csvRowSpan, width uint32) ([]uint32, csvRowSpan) {
	t.rows = slices.Grow(t.rows, len(lines))
	rows := t.rows[len(t.rows):][:len(lines)]
	ends := t.fieldEnds
	size := uint32(len(t.text))
	n := 0

	for ; n < len(lines); n++ {
		last := r.fieldEndsIndex + width
		if int(last) >= len(ends) || ends[last] != lines[n] {
			break
		}
		r.endOffset = min(lines[n]+1, size)
		rows[n] = r
		r.fieldEndsIndex = last
		r.startOffset = r.endOffset
	}
	t.rows = t.rows[:len(t.rows)+n]
	return lines[n:], r
}

// addRaggedRow handles a record with the wrong number of fields. It returns false if the record is valid but needs
// splitFieldsByScanning, as when missing fields must be padded.
func (d *Decoder) addRaggedRow(r csvRowSpan) bool {
	s := &d.csv
	fields := 0
	trimmedFields := 0
	record := s.fieldTable.text[r.startOffset:r.endOffset]
	if d.isSkippableBlankLine(record) {
		return true
	}

	// Ignore the error, because computing the masks has already checked the quotes.
	_, _ = d.options.scanCSVRecord(record, true, func(raw []byte, _ bool) {
		fields++
		if len(raw) > 0 {
			trimmedFields = fields
		}
	})

	if err := d.checkFieldCount(fields, trimmedFields); err != nil {
		s.badRows = append(s.badRows, badRow{r, err})
		return true
	}

	s.fieldTable.rows = append(s.fieldTable.rows, r)
	s.hasSurplusFields = s.hasSurplusFields || trimmedFields > len(s.fieldNames)
	// The table can describe a row with surplus fields, because they are never read. However, carriage returns would be
	// trimmed from the wrong field.
	return fields > len(s.fieldNames) && bytes.IndexByte(TrimLineEnd(record), '\r') < 0
}

// isSkippableBlankLine reports whether a line is blank and should be skipped. If the file has only one column, such a
// line is a value, and an empty one stands for a NULL.
func (d *Decoder) isSkippableBlankLine(record []byte) bool {
	return len(d.csv.fieldNames) != 1 && d.options.IsBlankLine(record)
}

// checkFieldCount returns an error if a record has too few or too many fields. trimmedFields is the number of fields
// without trailing empty ones, because surplus fields are allowed if they are empty.
func (d *Decoder) checkFieldCount(fields, trimmedFields int) error {
	width := len(d.csv.fieldNames)
	if fields < width && !d.options.NullPadding || trimmedFields > width && !d.options.Lenient {
		return FieldCountError{fields, width}
	}
	return nil
}

// hasRecordFieldCount reports whether a line has as many fields as the file.
func (d *Decoder) hasRecordFieldCount(line []byte) bool {
	fields, err := d.options.Dialect.SplitFields(line)
	return err == nil && len(fields) == len(d.csv.fieldNames)
}

// splitFieldsByScanning is the slow way to fill the table. It works for any dialect, and copies each value.
func (d *Decoder) splitFieldsByScanning(text []byte) (used int) {
	s := &d.csv
	fields := 0
	trimmedFields := 0
	t := s.resetFieldTable(s.copiedText[:0], false)

	addField := func(raw []byte, quoted bool) {
		fields++
		if len(raw) > 0 {
			trimmedFields = fields
		}
		if quoted {
			t.text = d.options.unescape(t.text, raw)
		} else {
			t.text = append(t.text, raw...)
		}
		t.fieldEnds = append(t.fieldEnds, uint32(len(t.text)))
		t.text = append(t.text, 0) // one byte separates the fields, as in the raw text
	}

	for capacity := d.remainingRecordCapacity(); capacity > 0 && used < len(text); capacity-- {
		r := csvRowSpan{fieldEndsIndex: uint32(len(t.fieldEnds) - 1), startOffset: uint32(used)}
		fields = 0
		trimmedFields = 0
		size, err := d.options.scanCSVRecord(text[used:], true, addField)
		used += size
		r.endOffset = uint32(used)

		if err == nil {
			err = d.checkFieldCount(fields, trimmedFields)
		}
		switch record := text[r.startOffset:r.endOffset]; {
		case d.options.IsComment(record) && d.options.RejectAmbiguousComments && d.hasRecordFieldCount(record[1:]):
			s.badRows = append(s.badRows, badRow{r, ErrAmbiguousComment})
		case d.options.IsComment(record), d.isSkippableBlankLine(record): // skip the line
		case err != nil:
			s.badRows = append(s.badRows, badRow{r, err})
		default:
			s.hasSurplusFields = s.hasSurplusFields || trimmedFields > len(s.fieldNames)
			for fields < len(s.fieldNames) {
				addField(nil, false)
			}
			t.rows = append(t.rows, r)
		}
	}

	s.copiedText = t.text
	return used
}
