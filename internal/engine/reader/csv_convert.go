package reader

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
)

// convert parses the rows of the current CSV table, and appends their values to the columns. A second call for the
// same table replaces the values from the first call. It returns the values that don't fit their types, by row
// index.
func (d *Decoder) convert() (misfits map[int]Misfits) {
	s := &d.csv
	refuse := func(row int, m Misfit) {
		if misfits == nil {
			misfits = map[int]Misfits{}
		}
		misfits[row] = append(misfits[row], m)
	}
	for i, b := range d.builders {
		if b.column.Source != Field {
			continue
		}
		b.truncate(len(d.batch.offsets))
		if s.places[i] < 0 {
			for range s.table.rows {
				b.appendNull()
			}
			continue
		}
		c := d.cells(s.places[i])
		for row := c.appendUsual(b, 0); row < len(c.rows); row = c.appendUsual(b, row+1) {
			value := c.value(row)
			if c.isNull(value) {
				b.appendNull()
			} else if !b.appendValue(value) {
				refuse(row, b.misfit(value))
				b.appendNull()
			}
		}
		for row := 0; b.versions != nil && row < len(c.rows); row++ {
			if value := c.bare(c.raw(row)); b.versions.hasTwin(value) && !c.isNull(value) {
				refuse(row, Misfit{Column: b.column, Type: b.typ, Value: string(value), Wider: "VARCHAR"})
			}
		}
	}
	return misfits
}

// cells gives access to one field in all rows of a table.
type cells struct {
	*Dialect
	text    []byte
	rows    []row
	ends    []uint32 // table.ends, shifted by this field's index
	quoted  bool     // cells may be in quotes
	doubled bool     // cells may have doubled quotes
	returns bool     // cells may end in carriage returns
	ascii   bool     // the text is all ASCII, so cells need no UTF-8 check
}

func (d *Decoder) cells(field int) *cells {
	s := &d.csv
	t := &s.table
	return &cells{
		Dialect: &d.options.Dialect, text: t.text, rows: t.rows, ends: t.ends[min(field, len(t.ends)):],
		quoted: t.raw && s.masks.quoted, doubled: t.raw && s.masks.doubled,
		returns: t.raw && field == len(s.fields)-1, ascii: t.raw && s.masks.ascii,
	}
}

// raw returns a cell as it is written.
func (c *cells) raw(row int) []byte {
	first := c.rows[row].first
	return c.text[c.ends[first]+1 : c.ends[first+1]]
}

// bare removes a cell's carriage returns and enclosing quotes.
func (c *cells) bare(cell []byte) []byte {
	n := len(cell)
	for c.returns && n > 0 && cell[n-1] == '\r' {
		n--
	}
	if c.quoted && n > 1 && cell[0] == c.Quote {
		return cell[1 : n-1]
	}
	return cell[:n]
}

// value returns a cell's value.
func (c *cells) value(row int) []byte {
	cell := c.bare(c.raw(row))
	if c.doubled && bytes.IndexByte(cell, c.Quote) >= 0 {
		return c.unescape(nil, cell)
	}
	return cell
}

func (d *Dialect) isNull(value []byte) bool {
	return len(value) == 0 || slices.Contains(d.Nulls, asString(value))
}

// appendUsual is the fast path for conversion. Starting at the given row, it appends cells as long as they are
// written in the most common way for their type. It returns the first row that it didn't convert, which the caller
// passes to appendValue.
func (c *cells) appendUsual(b *builder, row int) int {
	plainNumbers := c.DecimalMark|c.Thousands == 0
	switch {
	case len(c.Nulls) > 0 || b.column.Empty:
		return row
	case b.kind == kindText:
		return c.appendTexts(b, row)
	case plainNumbers && (b.typ == "BIGINT" || b.typ == "DOUBLE"):
		return c.appendNumbers(b, row)
	case b.typ == "DATE" && b.column.TimeFormat == "":
		return c.appendDates(b, row)
	}
	return row
}

func (c *cells) appendDates(b *builder, row int) int {
	for ; row < len(c.rows); row++ {
		cell := c.bare(c.raw(row))
		if len(cell) != len(time.DateOnly) {
			break
		}
		days, ok := usualDate(cell)
		if !ok {
			break
		}
		b.appendBits(uint64(days))
	}
	return row
}

func (c *cells) appendTexts(b *builder, row int) int {
	data := b.data
	ends := slices.Grow(b.ends, len(c.rows)-row)
	for short := c.ascii && !c.doubled; row < len(c.rows); row++ {
		if short && len(c.raw(row)) <= shortText {
			n, size := c.shortTexts(data, ends[len(ends):cap(ends)], c.rows[row:])
			data = data[:size]
			ends = ends[:len(ends)+n]
			row += n
			if row == len(c.rows) {
				break
			}
		}
		cell := c.bare(c.raw(row))
		if len(cell) == 0 || c.doubled && bytes.IndexByte(cell, c.Quote) >= 0 || !c.ascii && !utf8.Valid(cell) {
			break
		}
		data = append(data, cell...)
		ends = append(ends, int32(len(data)))
	}
	b.data = data
	b.ends = ends
	b.rows = len(ends) - 1
	return row
}

// shortText is the number of bytes that one CPU instruction can copy.
const shortText = 16

// shortTexts copies cells to data, and records their end offsets. It stops at the first long cell, or when data is
// full. It returns the number of copied cells and the new size of data. It calls no functions, so its variables
// stay in registers.
func (c *cells) shortTexts(data []byte, ends []int32, rows []row) (n, size int) {
	ends = ends[:len(rows)]
	size = len(data)
	data = data[:cap(data)]
	for i := range rows {
		first := int(rows[i].first)
		from := int(c.ends[first] + 1)
		to := int(c.ends[first+1])
		for c.returns && to > from && c.text[to-1] == '\r' {
			to--
		}
		if c.quoted && to > from && c.text[from] == c.Quote {
			from++
			to--
		}
		if uint(to-from-1) >= shortText || from+shortText > len(c.text) || size+shortText > len(data) {
			return i, size
		}
		*(*[shortText]byte)(data[size:]) = [shortText]byte(c.text[from:])
		size += to - from
		ends[i] = int32(size)
	}
	return len(rows), size
}

func (c *cells) appendNumbers(b *builder, row int) int {
	b.data = slices.Grow(b.data, 8*(len(c.rows)-row))
	values := arrow.Uint64Traits.CastFromBytes(b.data[len(b.data):cap(b.data)])[:len(c.rows)-row]
	float := b.kind == kindFloat
	n := 0
	for ok, again := false, 0; ; n++ {
		if n >= again {
			n += tinyNumbers(values[n:], c.rows[row+n:], c.ends, c.text, float)
			// Wait 8 rows before trying the fast path again, because the column may have no numbers that are short
			// enough for it.
			again = n + 8
		}
		if n == len(values) {
			break
		}
		values[n], ok = shortBits(c.bare(c.raw(row+n)), float)
		if !ok {
			break
		}
	}
	b.data = b.data[:len(b.data)+8*n]
	b.rows += n
	return row + n
}

// tinyNumbersPlain converts cells until it meets one that is not an unsigned number of up to eight characters. It
// returns the number of converted cells. It calls no functions, so its variables stay in registers.
func tinyNumbersPlain(values []uint64, rows []row, ends []uint32, text []byte, float bool) int {
	rows = rows[:len(values)]
	for i := range values {
		first := int(rows[i].first)
		from := int(ends[first] + 1)
		size := int(ends[first+1]) - from
		if uint(size-1) >= 8 || from > len(text)-8 {
			return i
		}
		x := binary.LittleEndian.Uint64(text[from:from+8]) ^ ones*'0'
		places := 0
		if byte(x) == 0 && size > 1 && byte(x>>8) != point { // leave a number with a leading zero to the slow path
			return i
		}
		x <<= uint(8-size) * 8 & 63
		if float && x>>56 != point {
			x, places = cutPoint(x)
		}
		if !areDigits(x) {
			return i
		}
		x = joinDigits(x)
		if float {
			x = math.Float64bits(float64(int64(x)) / float64(int64(powersOfTen[places&7])))
		}
		values[i] = x
	}
	return len(values)
}
