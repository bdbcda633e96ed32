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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

// maxColumns limits the number of distinct column names across all outputs.
const maxColumns = 10_000

// cell is one value of a row, as the program wrote it.
type cell struct {
	*column
	text   string
	format reader.Format // the format of text; CSV for a tag's value
}

func (c cell) isNull() bool {
	return c.format == reader.CSV && c.text == "" || c.format == reader.JSON && c.text == "null"
}

// column is a column of the table.
type column struct {
	columnKey
	index  int
	values reader.Union
	title  string // the column's unique name in the table

	isNumeric bool  // the column's CSV fields are written to JSON as numbers
	lastRow   int64 // the value of table.parsed at the last row with this column; detects duplicates
}

type columnKey struct {
	name  string
	isTag bool
}

// columnOf finds or adds a column.
func (t *table) columnOf(key columnKey) *column {
	if declared := format.Find(t.step.GetColumns(), key.name); declared != nil && !key.isTag {
		key.name = declared.GetName()
	}
	c := t.byKey[key]
	if c == nil {
		c = &column{columnKey: key, index: len(t.columns)}
		c.title = t.newTitle(cmp.Or(strings.ReplaceAll(key.name, "\x00", ""), "column"+strconv.Itoa(c.index)))
		t.columns = append(t.columns, c)
		t.byKey[key] = c
	}
	return c
}

// newTitle returns a unique column name. It numbers a duplicate name, as is done for a file's header.
func (t *table) newTitle(name string) string {
	title := name
	key := sqlname.Fold(name)
	for ; t.titles[sqlname.Fold(title)] > 0; t.titles[key]++ {
		title = name + "_" + strconv.Itoa(t.titles[key])
	}
	t.titles[sqlname.Fold(title)]++
	return title
}

// rows parses the records of one invocation.
type rows struct {
	*table
	dialect reader.Dialect
	tags    int       // the number of leading cells in row that are tags
	fields  []*column // the column of each CSV field; nil before the first record
	row     []cell
}

var errNoRow = errors.New("a header or an empty line")

// readRows passes the rows of an invocation to visit, and its bad records to skip.
func (t *table) readRows(of invocation, visit func([]cell) error, skip format.Skip) error {
	r := rows{table: t, dialect: t.dialectOf(of), tags: len(of.tags)}
	for _, tag := range of.tags {
		r.row = append(r.row, cell{t.columnOf(columnKey{tag.Name, true}), tag.Value, reader.CSV})
	}
	of.skipBOM()
	for scanner := reader.NewScanner(&r.dialect, of.text, -1); ; {
		block, err := scanner.Next(t.buffer)
		for len(block.Text) > 0 && err == nil {
			record, _ := block.Next(&r.dialect)
			switch flaw := r.parse(record); {
			case len(t.columns) > maxColumns:
				err = processor.Fatal("a program's output has more than %d different names, and each is a column: --command-output lines reads it as text", maxColumns)
			case flaw == nil:
				err = visit(r.row)
			case flaw != errNoRow:
				err = skip(format.NewBadRecord("", -1, bytes.TrimSpace(record), "in "+of.describe()+": "+flaw.Error()+t.guessAdvice()))
			}
		}
		if err == io.EOF {
			return nil
		} else if err != nil {
			return format.ScanFailure(err, of.describe())
		}
	}
}

// parse parses a record and stores its cells in r.row.
func (r *rows) parse(record []byte) (err error) {
	r.row = r.row[:r.tags]
	switch f := r.dialect.Format; {
	case f == reader.Lines:
		r.add("line", string(record))
	case len(record) == 0, f == reader.JSON && len(bytes.TrimSpace(record)) == 0:
		return errNoRow
	case f == reader.CSV:
		err = r.parseCSV(record)
	default:
		err = reader.Members(record, r.add)
	}
	isInvalid := func(c cell) bool { return !utf8.ValidString(c.text) || !utf8.ValidString(c.name) }
	if err == nil && r.step.GetTo() != pb.Format_FORMAT_CSV && slices.ContainsFunc(r.row, isInvalid) {
		return reader.ErrEncoding
	}
	return cmp.Or(err, r.checkKeys())
}

func (r *rows) add(name, text string) {
	if len(r.columns) <= maxColumns {
		r.row = append(r.row, cell{r.columnOf(columnKey{name: name}), text, r.dialect.Format})
	}
}

// checkKeys refuses a row with two values for one column.
func (r *rows) checkKeys() error {
	r.parsed++
	for _, c := range r.row {
		if c.lastRow == r.parsed {
			return errors.New("the name " + strconv.Quote(c.name) + " occurs twice")
		}
		c.lastRow = r.parsed
	}
	return nil
}

func (r *rows) parseCSV(record []byte) error {
	fields, err := r.dialect.Fields(record)
	switch {
	case err != nil:
		return err
	case r.fields != nil:
	case r.dialect.Header, namesAll(fields, r.step.GetColumns()):
		r.setFields(fields)
		return errNoRow
	case len(r.step.GetColumns()) > 0:
		r.setFields(format.NamesOf(r.step.GetColumns()))
	default:
		r.setFields(make([]string, len(fields)))
	}
	if len(fields) != len(r.fields) {
		return reader.FieldCount{Has: len(fields), Wanted: len(r.fields)}
	}
	for i, field := range fields {
		r.row = append(r.row, cell{r.fields[i], field, reader.CSV})
	}
	return nil
}

func (r *rows) setFields(names []string) {
	names = names[:min(len(names), maxColumns+1)]
	for i, name := range names {
		names[i] = cmp.Or(strings.TrimSpace(name), "column"+strconv.Itoa(i))
	}
	for _, name := range reader.Distinct(names) {
		r.fields = append(r.fields, r.columnOf(columnKey{name: name}))
	}
}

// appendJSON appends a row as a line of JSON.
func appendJSON(to []byte, row []cell) []byte {
	to = append(to, '{')
	for i, c := range row {
		if i > 0 {
			to = append(to, ',')
		}
		to = append(format.AppendJSONString(to, c.title), ':')
		switch {
		case c.isNull():
			to = append(to, "null"...)
		case c.format == reader.JSON, c.format == reader.CSV && c.isNumeric && reader.IsJSONNumber(c.text):
			to = append(to, c.text...)
		default:
			to = format.AppendJSONString(to, c.text)
		}
	}
	return append(to, '}', '\n')
}

// fillFields stores the text of each cell in fields, at the index of the cell's column. It clears the other
// fields.
func fillFields(fields []string, row []cell) {
	clear(fields)
	for _, c := range row {
		if c.format != reader.JSON {
			fields[c.index] = c.text
		} else if !c.isNull() {
			fields[c.index] = reader.Unquote(c.text)
		}
	}
}

// guessAdvice continues the reason of a bad record. It is empty unless the format was guessed, and so may be wrong.
func (t *table) guessAdvice() string {
	if !isGuessed(t.step) {
		return ""
	}
	return guessedAdvice
}

const guessedAdvice = " (the format was guessed; --command-output lines takes the text as it is)"
