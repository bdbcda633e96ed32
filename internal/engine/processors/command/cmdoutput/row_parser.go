package cmdoutput

import (
	"bytes"
	"cmp"
	"errors"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file parses an invocation's output into rows, whether it is CSV, JSON or plain lines. A row is a list of cells,
// each of which keeps the value's original text and points to its column. Columns are added to the table when they
// first appear, so different invocations may print different columns.

// maxColumns limits the number of distinct column names across all outputs.
const maxColumns = 10_000

// cell is one value of a row, as the program wrote it.
type cell struct {
	*column
	text   string
	format textreader.Format // the format of text; CSV for a tag's value
}

func (c cell) isNull() bool {
	return c.format == textreader.CSV && c.text == "" || c.format == textreader.JSON && c.text == "null"
}

// column is a column of the table.
type column struct {
	columnKey
	index         int
	typeInference textreader.MixedTypeInferrer
	uniqueName    string // the column's unique name in the table

	isNumeric        bool  // the column's CSV fields are written to JSON as numbers
	lastSeenInRecord int64 // the value of tableBuilder.parsedRecordCount at the last row with this column; detects duplicates
}

type columnKey struct {
	name  string
	isTag bool
}

// findOrAddColumn returns the column with the given key, and adds it if it is new. A name that matches a declared
// column takes that column's spelling.
func (t *tableBuilder) findOrAddColumn(key columnKey) *column {
	if declared := format.FindColumn(t.step.GetColumns(), key.name); declared != nil && !key.isTag {
		key.name = declared.GetName()
	}
	c := t.columnsByKey[key]
	if c == nil {
		c = &column{columnKey: key, index: len(t.columns)}
		c.uniqueName = t.reserveUniqueName(cmp.Or(strings.ReplaceAll(key.name, "\x00", ""), "column"+strconv.Itoa(c.index)))
		t.columns = append(t.columns, c)
		t.columnsByKey[key] = c
	}
	return c
}

// reserveUniqueName returns a unique column name. It numbers a duplicate name, as is done for a file's header.
func (t *tableBuilder) reserveUniqueName(name string) string {
	unique := name
	key := sqlname.FoldCase(name)
	for ; t.columnNameCounts[sqlname.FoldCase(unique)] > 0; t.columnNameCounts[key]++ {
		unique = name + "_" + strconv.Itoa(t.columnNameCounts[key])
	}
	t.columnNameCounts[sqlname.FoldCase(unique)]++
	return unique
}

// rowParser parses the records of one invocation.
type rowParser struct {
	*tableBuilder
	dialect         textreader.Dialect
	tagCellCount    int       // the number of leading cells in currentRow that are tags
	csvFieldColumns []*column // the column of each CSV field; nil before the first record
	currentRow      []cell
}

var errHeaderOrBlankLine = errors.New("a header or an empty line")

// readRows passes the rows of an invocation to visit, and its bad records to skip.
func (t *tableBuilder) readRows(output invocationOutput, visit func([]cell) error, skip format.BadRecordHandler) error {
	parser := rowParser{tableBuilder: t, dialect: t.resolveDialect(output), tagCellCount: len(output.tags)}
	for _, tag := range output.tags {
		parser.currentRow = append(parser.currentRow, cell{t.findOrAddColumn(columnKey{tag.Name, true}), tag.Value, textreader.CSV})
	}

	_, _ = output.text.Discard(output.bomSize) // can't fail, because these bytes are buffered
	for scanner := textreader.NewScanner(&parser.dialect, output.text, -1); ; {
		block, err := scanner.Next(t.scanBuffer)
		for len(block.Text) > 0 && err == nil {
			record, _ := block.PopRecord(&parser.dialect)
			switch parseErr := parser.parseRecord(record); {
			case len(t.columns) > maxColumns:
				err = processor.Fatal("a program's output has more than %d different names, and each is a column: --command-output lines reads it as text", maxColumns)
			case parseErr == nil:
				err = visit(parser.currentRow)
			case parseErr != errHeaderOrBlankLine:
				reason := "in " + output.displayName() + ": " + parseErr.Error() + t.inferredFormatHint()
				err = skip(format.NewBadRecord("", -1, bytes.TrimSpace(record), reason))
			}
		}
		if err == io.EOF {
			return nil
		} else if err != nil {
			return format.WrapScanError(err, output.displayName())
		}
	}
}

// parseRecord parses a record and stores its cells in currentRow, after the tags.
func (p *rowParser) parseRecord(record []byte) (err error) {
	p.currentRow = p.currentRow[:p.tagCellCount]
	switch f := p.dialect.Format; {
	case f == textreader.Lines:
		p.addCell("line", string(record))
	case len(record) == 0, f == textreader.JSON && len(bytes.TrimSpace(record)) == 0:
		return errHeaderOrBlankLine
	case f == textreader.CSV:
		err = p.parseCSV(record)
	default:
		err = textreader.VisitJSONMembers(record, p.addCell)
	}

	// Only CSV output can carry bytes that are not valid UTF-8.
	isInvalid := func(c cell) bool { return !utf8.ValidString(c.text) || !utf8.ValidString(c.name) }
	if err == nil && p.step.GetTo() != pb.Format_FORMAT_CSV && slices.ContainsFunc(p.currentRow, isInvalid) {
		return textreader.ErrInvalidUTF8
	}
	duplicateErr := p.checkDuplicateColumns()
	return cmp.Or(err, duplicateErr)
}

// addCell appends a cell to currentRow. It stops one column beyond maxColumns, which readRows then reports.
func (p *rowParser) addCell(name, text string) {
	if len(p.columns) <= maxColumns {
		p.currentRow = append(p.currentRow, cell{p.findOrAddColumn(columnKey{name: name}), text, p.dialect.Format})
	}
}

// checkDuplicateColumns refuses a row with two values for one column.
func (p *rowParser) checkDuplicateColumns() error {
	p.parsedRecordCount++
	for _, c := range p.currentRow {
		if c.lastSeenInRecord == p.parsedRecordCount {
			return errors.New("the name " + strconv.Quote(c.name) + " occurs twice")
		}
		c.lastSeenInRecord = p.parsedRecordCount
	}
	return nil
}

// parseCSV appends a record's fields to currentRow. The first record determines the columns: they are its own fields if
// it is a header, or else the declared columns, or else column0, column1 and so on.
func (p *rowParser) parseCSV(record []byte) error {
	fields, err := p.dialect.SplitFields(record)
	switch {
	case err != nil:
		return err
	case p.csvFieldColumns != nil: // the first record has already determined the columns
	case p.dialect.Header, containsAllColumnNames(fields, p.step.GetColumns()):
		p.bindCSVColumns(fields)
		return errHeaderOrBlankLine
	case len(p.step.GetColumns()) > 0:
		p.bindCSVColumns(format.ColumnNames(p.step.GetColumns()))
	default:
		p.bindCSVColumns(make([]string, len(fields)))
	}

	if len(fields) != len(p.csvFieldColumns) {
		return textreader.FieldCountError{Actual: len(fields), Expected: len(p.csvFieldColumns)}
	}
	for i, field := range fields {
		p.currentRow = append(p.currentRow, cell{p.csvFieldColumns[i], field, textreader.CSV})
	}
	return nil
}

// bindCSVColumns sets csvFieldColumns to the columns with the given names. It modifies names.
func (p *rowParser) bindCSVColumns(names []string) {
	names = names[:min(len(names), maxColumns+1)]
	for i, name := range names {
		names[i] = cmp.Or(strings.TrimSpace(name), "column"+strconv.Itoa(i))
	}
	for _, name := range textreader.DeduplicateNames(names) {
		p.csvFieldColumns = append(p.csvFieldColumns, p.findOrAddColumn(columnKey{name: name}))
	}
}

// appendJSONRow appends a row as a line of JSON.
func appendJSONRow(to []byte, row []cell) []byte {
	to = append(to, '{')
	for i, c := range row {
		if i > 0 {
			to = append(to, ',')
		}
		to = append(format.AppendJSONString(to, c.uniqueName), ':')
		switch {
		case c.isNull():
			to = append(to, "null"...)
		case c.format == textreader.JSON, c.format == textreader.CSV && c.isNumeric && textreader.IsJSONNumber(c.text):
			to = append(to, c.text...)
		default:
			to = format.AppendJSONString(to, c.text)
		}
	}
	return append(to, '}', '\n')
}

// fillCSVFields stores the text of each cell in fields, at the index of the cell's column. It clears the other
// fields.
func fillCSVFields(fields []string, row []cell) {
	clear(fields)
	for _, c := range row {
		if c.format != textreader.JSON {
			fields[c.index] = c.text
		} else if !c.isNull() {
			fields[c.index] = textreader.UnquoteJSON(c.text)
		}
	}
}

// inferredFormatHint continues the reason of a bad record. It is empty unless the format was guessed, and so may be
// wrong.
func (t *tableBuilder) inferredFormatHint() string {
	if !isFormatInferred(t.step) {
		return ""
	}
	return inferredFormatAdvice
}

const inferredFormatAdvice = " (the format was guessed; --command-output lines takes the text as it is)"
