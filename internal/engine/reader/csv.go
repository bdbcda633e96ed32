package reader

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// ErrComment is the error for a comment line that has as many fields as a record, if CheckComments is set.
var ErrComment = errors.New("it could be a comment or a record")

// FieldCount is the error for a CSV record with too few or too many fields.
type FieldCount struct{ Has, Wanted int }

func (f FieldCount) Error() string {
	if f.Has == 1 {
		return fmt.Sprintf("it has 1 field, but there are %d columns", f.Wanted)
	}
	if f.Wanted == 1 {
		return fmt.Sprintf("it has %d fields, but there is 1 column", f.Has)
	}
	return fmt.Sprintf("it has %d fields, but there are %d columns", f.Has, f.Wanted)
}

// csvState is the memory that a decoder reuses from block to block.
type csvState struct {
	fields []string // the current file's field names
	places []int    // for each column, the index of its field; -1 if the file lacks it
	masks  masks
	lines  []uint32 // where the records end
	table  table
	bad    []badRow
	copied []byte // the table's text, if it had to be copied from the block
	// surplus is true if a row of the table has values beyond the file's fields.
	surplus bool
}

// table locates the fields of CSV records. One byte separates each field from the next.
type table struct {
	text []byte
	// ends has offsets into the text: first the offset of the byte before the first field, and then the end of
	// each field.
	ends []uint32
	rows []row
	// raw means that fields still have their quotes, and that the last field still has its carriage returns.
	raw bool
}

// row is a record of a table. The assembly code knows its layout.
type row struct {
	first    uint32 // the index in table.ends of the entry just before the row's first field
	from, to uint32 // the row's byte range in the block
}

type badRow struct {
	row
	err error
}

// addCSV adds records until the batch is full, and returns how many bytes it has used. It first
// finds all fields, and then converts one column at a time.
func (d *Decoder) addCSV(block Block) (used int) {
	s := &d.csv
	d.matchFields()
	used, ok := d.splitByMasks(block.Text, block.masks)
	if !ok {
		used = d.splitByScanning(block.Text)
	}
	d.batch.DroppedFields = d.batch.DroppedFields || s.surplus
	if misfits := d.convert(); len(misfits) > 0 {
		good := s.table.rows[:0]
		for i, r := range s.table.rows {
			if values, bad := misfits[i]; bad {
				s.bad = append(s.bad, badRow{r, values})
			} else {
				good = append(good, r)
			}
		}
		slices.SortFunc(s.bad, func(a, b badRow) int { return int(a.from) - int(b.from) })
		s.table.rows = good
		d.convert()
	}
	if d.options.Header && len(s.fields) > 0 && d.hasHeaderRow() {
		d.batch.RepeatsHeader = append(d.batch.RepeatsHeader, d.file.Name)
	}
	for _, bad := range s.bad {
		d.reject(block, int(bad.from), int(bad.to), bad.err)
	}
	offsets := slices.Grow(d.batch.offsets, len(s.table.rows))
	for _, r := range s.table.rows {
		offsets = append(offsets, block.OffsetOf(int(r.from)))
	}
	d.batch.offsets = offsets
	return used
}

// hasHeaderRow reports whether a row of the table equals the file's header. It runs for all rows, so it first looks at
// only one field: the first that has its name from the header.
func (d *Decoder) hasHeaderRow() bool {
	isOwn := func(name string) bool { return !strings.HasPrefix(name, unnamedPrefix) }
	field := max(slices.IndexFunc(d.csv.fields, isOwn), 0)
	name := []byte(d.csv.fields[field])
	c := d.cells(field)
	isEscaped := bytes.IndexByte(name, c.Quote) >= 0
	for row := range c.rows {
		cell := c.bare(c.raw(row))
		if isEscaped {
			cell = c.value(row)
		}
		mayBeName := bytes.Equal(bytes.TrimSpace(cell), name) || strings.HasPrefix(asString(cell), BOM)
		if mayBeName && d.isHeader(row) {
			return true
		}
	}
	return false
}

// isHeader reports whether a row of the table would give the file's field names, if it were the header.
func (d *Decoder) isHeader(row int) bool {
	values := make([]string, len(d.csv.fields))
	for i := range values {
		values[i] = string(d.cells(i).value(row))
	}
	// A byte order mark hides the quotes after it from the parser.
	if first, found := strings.CutPrefix(values[0], BOM); found {
		values[0] = strings.Trim(first, `"`)
	}
	return slices.Equal(columnNames(values), d.csv.fields)
}

// matchFields finds the index of each column among the fields of the current file. It assumes that no two field
// names differ only in case.
func (d *Decoder) matchFields() {
	s := &d.csv
	fields := d.file.Fields
	if fields == nil {
		fields = d.options.Fields
	}
	if s.places != nil && slices.Equal(fields, s.fields) {
		return
	}
	s.fields = fields
	s.places = make([]int, len(d.builders))
	numbers := make(map[string]int, len(fields)) // holds index+1, so that 0 means not found
	for i, name := range fields {
		numbers[sqlname.Fold(name)] = i + 1
	}
	for i, c := range d.options.Columns {
		s.places[i] = numbers[sqlname.Fold(c.Key)] - 1
	}
}

// start empties the table.
func (s *csvState) start(text []byte, raw bool) *table {
	s.table = table{text: text, ends: append(s.table.ends[:0], math.MaxUint32), rows: s.table.rows[:0], raw: raw}
	s.bad = s.bad[:0]
	s.surplus = false
	return &s.table
}

// splitByMasks is the fast way to fill the table: it finds the separators with bit masks. It returns false if the
// text needs splitByScanning instead. The `made` argument holds the masks that the scanner has already computed
// for the text, or is nil.
func (d *Decoder) splitByMasks(text []byte, made *masks) (used int, ok bool) {
	s := &d.csv
	if made != nil {
		s.masks, *made = *made, s.masks
		s.masks.cut(len(text))
		spareMasks.Put(made)
	} else if !s.masks.index(&d.options.Dialect, text) || s.masks.open {
		return 0, false
	}
	if n := len(text); n > 0 && text[n-1] != d.options.Newline() { // the last line has no newline
		w := &s.masks.words[n/wordBytes]
		w.separators |= 1 << (n % wordBytes)
		w.newlines |= 1 << (n % wordBytes)
	}
	t := s.start(text, true)
	width := uint32(len(s.fields))
	room := d.room()
	t.ends, s.lines = s.masks.places(t.ends, s.lines[:0])
	var r row
	for lines := s.lines[:min(room, len(s.lines))]; len(lines) > 0; lines = lines[1:] {
		lines, r = t.addUsualRows(lines, r, width)
		if len(lines) == 0 {
			break
		}
		r.to = min(lines[0]+1, uint32(len(text)))
		if !d.addOddRow(r) {
			return 0, false
		}
		r.first = r.first + 1 + uint32(slices.Index(t.ends[r.first+1:], lines[0]))
		r.from = r.to
	}
	return int(r.from), true
}

// addUsualRows adds a row for each entry of lines, which lists line ends. The first row starts where r starts. It
// stops at the first line that doesn't have `width` fields, and returns the remaining line ends and the start of
// the next row.
func (t *table) addUsualRows(lines []uint32, r row, width uint32) ([]uint32, row) {
	t.rows = slices.Grow(t.rows, len(lines))
	rows := t.rows[len(t.rows):][:len(lines)]
	ends := t.ends
	size := uint32(len(t.text))
	n := 0
	for ; n < len(lines); n++ {
		last := r.first + width
		if int(last) >= len(ends) || ends[last] != lines[n] {
			break
		}
		r.to = min(lines[n]+1, size)
		rows[n] = r
		r.first = last
		r.from = r.to
	}
	t.rows = t.rows[:len(t.rows)+n]
	return lines[n:], r
}

// addOddRow handles a record with the wrong number of fields. It returns false if the record is valid but needs
// splitByScanning, as when missing fields must be padded.
func (d *Decoder) addOddRow(r row) bool {
	s := &d.csv
	fields := 0
	filled := 0
	record := s.table.text[r.from:r.to]
	if d.isBlank(record) {
		return true
	}
	// Ignore the error, because computing the masks has already checked the quotes.
	_, _ = d.options.scanCSV(record, true, func(raw []byte, _ bool) {
		fields++
		if len(raw) > 0 {
			filled = fields
		}
	})
	if err := d.checkCount(fields, filled); err != nil {
		s.bad = append(s.bad, badRow{r, err})
		return true
	}
	s.table.rows = append(s.table.rows, r)
	s.surplus = s.surplus || filled > len(s.fields)
	return fields > len(s.fields) && bytes.IndexByte(TrimLineEnd(record), '\r') < 0
}

// isBlank reports whether a line is blank and should be skipped. If the file has only one column, an empty line is
// not skipped, because it stands for a NULL.
func (d *Decoder) isBlank(record []byte) bool {
	return len(d.csv.fields) != 1 && len(TrimLineEnd(record[d.options.skipIndent(record):])) == 0
}

// checkCount returns an error if a record has too few or too many fields. The filled argument is the number of
// fields without trailing empty ones. Extra fields are allowed if they are empty.
func (d *Decoder) checkCount(fields, filled int) error {
	width := len(d.csv.fields)
	if fields < width && !d.options.NullPadding || filled > width && !d.options.Lenient {
		return FieldCount{fields, width}
	}
	return nil
}

// couldBeRecord reports whether a line has as many fields as the file.
func (d *Decoder) couldBeRecord(line []byte) bool {
	fields, err := d.options.Dialect.Fields(line)
	return err == nil && len(fields) == len(d.csv.fields)
}

// splitByScanning is the slow way to fill the table. It works for any dialect, and copies each value.
func (d *Decoder) splitByScanning(text []byte) (used int) {
	s := &d.csv
	fields := 0
	filled := 0
	t := s.start(s.copied[:0], false)
	add := func(raw []byte, quoted bool) {
		fields++
		if len(raw) > 0 {
			filled = fields
		}
		if quoted {
			t.text = d.options.unescape(t.text, raw)
		} else {
			t.text = append(t.text, raw...)
		}
		t.ends = append(t.ends, uint32(len(t.text)))
		t.text = append(t.text, 0)
	}
	for room := d.room(); room > 0 && used < len(text); room-- {
		r := row{first: uint32(len(t.ends) - 1), from: uint32(used)}
		fields = 0
		filled = 0
		size, err := d.options.scanCSV(text[used:], true, add)
		used += size
		r.to = uint32(used)
		if err == nil {
			err = d.checkCount(fields, filled)
		}
		switch record := text[r.from:r.to]; {
		case d.options.IsComment(record) && d.options.CheckComments && d.couldBeRecord(record[1:]):
			s.bad = append(s.bad, badRow{r, ErrComment})
		case d.options.IsComment(record), d.isBlank(record):
		case err != nil:
			s.bad = append(s.bad, badRow{r, err})
		default:
			s.surplus = s.surplus || filled > len(s.fields)
			for fields < len(s.fields) {
				add(nil, false)
			}
			t.rows = append(t.rows, r)
		}
	}
	s.copied = t.text
	return used
}
