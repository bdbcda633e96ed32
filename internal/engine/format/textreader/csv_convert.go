package textreader

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
)

// This file is the second pass of CSV decoding, which converts the field table to columns. A cell is the text of one
// field in one row. For each column, a fast path appends cells for as long as they are written in the most common way.
// The general parser, columnBuilder.appendValue, then handles one cell, and the fast path resumes. A fast path
// therefore never has to reject a value: it just stops.

// convertCSVColumns parses the rows of the current CSV table, and appends their values to the columns. A second call
// for the same table replaces the values from the first call. It returns the values that don't fit their types, by row
// index.
func (d *Decoder) convertCSVColumns() (mismatches map[int]TypeMismatches) {
	s := &d.csv
	addMismatch := func(row int, m TypeMismatch) {
		if mismatches == nil {
			mismatches = map[int]TypeMismatches{}
		}
		mismatches[row] = append(mismatches[row], m)
	}

	for i, b := range d.builders {
		if b.column.Source != SourceField {
			continue
		}
		b.truncate(len(d.batch.rowOffsets))
		if s.fieldIndexByColumn[i] < 0 {
			for range s.fieldTable.rows {
				b.appendNull()
			}
			continue
		}

		c := d.columnCells(s.fieldIndexByColumn[i])
		for row := c.appendFastPath(b, 0); row < len(c.rows); row = c.appendFastPath(b, row+1) {
			value := c.unescapedValue(row)
			if c.isNull(value) {
				b.appendNull()
			} else if !b.appendValue(value) {
				addMismatch(row, b.newTypeMismatch(value))
				b.appendNull()
			}
		}

		// Refuse a value that looks like a version beside a sampled one, such as 1.10 after 1.1.
		for row := 0; b.versionSpellings != nil && row < len(c.rows); row++ {
			if value := c.trimQuotesAndCR(c.rawCell(row)); b.versionSpellings.conflictsWithSample(value) && !c.isNull(value) {
				addMismatch(row, TypeMismatch{Column: b.column, ExpectedType: b.sqlType, Value: string(value), WiderType: "VARCHAR"})
			}
		}
	}
	return mismatches
}

// csvColumnCells gives access to one field in all rows of a table.
type csvColumnCells struct {
	*Dialect
	text                 []byte
	rows                 []csvRowSpan
	fieldEnds            []uint32 // csvFieldTable.fieldEnds, shifted by this field's index
	mayBeQuoted          bool     // cells may be in quotes
	mayHaveDoubledQuotes bool     // cells may have doubled quotes
	mayEndInCR           bool     // cells may end in carriage returns
	isASCII              bool     // the text is all ASCII, so cells need no UTF-8 check
}

func (d *Decoder) columnCells(field int) *csvColumnCells {
	s := &d.csv
	t := &s.fieldTable
	return &csvColumnCells{
		Dialect:              &d.options.Dialect,
		text:                 t.text,
		rows:                 t.rows,
		fieldEnds:            t.fieldEnds[min(field, len(t.fieldEnds)):],
		mayBeQuoted:          t.isRawText && s.structuralIndex.hasQuotes,
		mayHaveDoubledQuotes: t.isRawText && s.structuralIndex.hasDoubledQuotes,
		mayEndInCR:           t.isRawText && field == len(s.fieldNames)-1,
		isASCII:              t.isRawText && s.structuralIndex.isASCII,
	}
}

// rawCell returns a cell as it is written.
func (c *csvColumnCells) rawCell(row int) []byte {
	first := c.rows[row].fieldEndsIndex
	return c.text[c.fieldEnds[first]+1 : c.fieldEnds[first+1]]
}

// trimQuotesAndCR removes a cell's carriage returns and enclosing quotes.
func (c *csvColumnCells) trimQuotesAndCR(cell []byte) []byte {
	n := len(cell)
	for c.mayEndInCR && n > 0 && cell[n-1] == '\r' {
		n--
	}
	if c.mayBeQuoted && n > 1 && cell[0] == c.Quote {
		return cell[1 : n-1]
	}
	return cell[:n]
}

// unescapedValue returns a cell's value.
func (c *csvColumnCells) unescapedValue(row int) []byte {
	cell := c.trimQuotesAndCR(c.rawCell(row))
	if c.mayHaveDoubledQuotes && bytes.IndexByte(cell, c.Quote) >= 0 {
		return c.unescape(nil, cell)
	}
	return cell
}

func (d *Dialect) isNull(value []byte) bool {
	return len(value) == 0 || slices.Contains(d.NullValues, unsafeString(value))
}

// appendFastPath is the fast path for conversion. Starting at the given row, it appends cells as long as they are
// written in the most common way for their type. It returns the first row that it didn't convert, which the caller
// passes to appendValue.
func (c *csvColumnCells) appendFastPath(b *columnBuilder, row int) int {
	plainNumbers := c.DecimalMark|c.ThousandsSeparator == 0
	switch {
	case len(c.NullValues) > 0 || b.column.IsEmptyInSample || b.awaitsType:
		return row
	case b.kind == kindText:
		return c.appendTexts(b, row)
	case plainNumbers && (b.sqlType == "BIGINT" || b.sqlType == "DOUBLE" && b.column.Notation != CommaNotation):
		return c.appendNumbers(b, row)
	case b.sqlType == "DATE" && b.column.TimeFormat == "":
		return c.appendDates(b, row)
	}
	return row
}

func (c *csvColumnCells) appendDates(b *columnBuilder, row int) int {
	for ; row < len(c.rows); row++ {
		cell := c.trimQuotesAndCR(c.rawCell(row))
		if len(cell) != len(time.DateOnly) {
			break
		}
		days, ok := parseYYYYMMDD(cell)
		if !ok {
			break
		}
		b.appendFixedWidth(uint64(days))
	}
	return row
}

func (c *csvColumnCells) appendTexts(b *columnBuilder, row int) int {
	data := b.data
	ends := slices.Grow(b.endOffsets, len(c.rows)-row)
	for short := c.isASCII && !c.mayHaveDoubledQuotes; row < len(c.rows); row++ {
		if short && len(c.rawCell(row)) <= maxShortTextBytes {
			n, size := c.copyShortTexts(data, ends[len(ends):cap(ends)], c.rows[row:])
			data = data[:size]
			ends = ends[:len(ends)+n]
			row += n
			if row == len(c.rows) {
				break
			}
		}

		// Stop at a cell that is NULL, needs unescaping or is invalid UTF-8.
		cell := c.trimQuotesAndCR(c.rawCell(row))
		if len(cell) == 0 || c.mayHaveDoubledQuotes && bytes.IndexByte(cell, c.Quote) >= 0 || !c.isASCII && !utf8.Valid(cell) {
			break
		}
		data = append(data, cell...)
		ends = append(ends, int32(len(data)))
	}

	b.data = data
	b.endOffsets = ends
	b.rowCount = len(ends) - 1
	return row
}

// maxShortTextBytes is the number of bytes that one CPU instruction can copy.
const maxShortTextBytes = 16

// copyShortTexts copies cells to data, and records their end offsets. It stops at the first long cell, or when data is
// full. It returns the number of copied cells and the new size of data. It calls no functions, so its variables
// stay in registers.
func (c *csvColumnCells) copyShortTexts(data []byte, ends []int32, rows []csvRowSpan) (n, size int) {
	ends = ends[:len(rows)]
	size = len(data)
	data = data[:cap(data)]
	for i := range rows {
		first := int(rows[i].fieldEndsIndex)
		from := int(c.fieldEnds[first] + 1)
		to := int(c.fieldEnds[first+1])
		for c.mayEndInCR && to > from && c.text[to-1] == '\r' {
			to--
		}
		if c.mayBeQuoted && to > from && c.text[from] == c.Quote {
			from++
			to--
		}

		// The copy always moves 16 bytes, so the cell must have 1 to 16 bytes, and both buffers must extend that far.
		if uint(to-from-1) >= maxShortTextBytes || from+maxShortTextBytes > len(c.text) || size+maxShortTextBytes > len(data) {
			return i, size
		}
		*(*[maxShortTextBytes]byte)(data[size:]) = [maxShortTextBytes]byte(c.text[from:])
		size += to - from
		ends[i] = int32(size)
	}
	return len(rows), size
}

// appendNumbers is the fast path for BIGINT and DOUBLE. It converts runs of "tiny" numbers, which fit in eight bytes,
// with parseTinyNumbers, and the numbers between these runs with parseShortNumberBits.
func (c *csvColumnCells) appendNumbers(b *columnBuilder, row int) int {
	b.data = slices.Grow(b.data, 8*(len(c.rows)-row))
	values := arrow.Uint64Traits.CastFromBytes(b.data[len(b.data):cap(b.data)])[:len(c.rows)-row]
	float := b.kind == kindFloat
	n := 0

	for ok, retryTinyAt := false, 0; ; n++ {
		if n >= retryTinyAt {
			n += parseTinyNumbers(values[n:], c.rows[row+n:], c.fieldEnds, c.text, float)
			// Wait 8 rows before trying the fast path again, because the column may have no numbers that are short
			// enough for it.
			retryTinyAt = n + 8
		}
		if n == len(values) {
			break
		}
		values[n], ok = parseShortNumberBits(c.trimQuotesAndCR(c.rawCell(row+n)), float)
		if !ok {
			break
		}
	}

	b.data = b.data[:len(b.data)+8*n]
	b.rowCount += n
	return row + n
}

// parseTinyNumbersGeneric converts cells until it meets one that is not an unsigned number of up to eight characters.
// It returns the number of converted cells. It calls no functions, so its variables stay in registers.
func parseTinyNumbersGeneric(values []uint64, rows []csvRowSpan, ends []uint32, text []byte, float bool) int {
	rows = rows[:len(values)]
	for i := range values {
		first := int(rows[i].fieldEndsIndex)
		from := int(ends[first] + 1)
		size := int(ends[first+1]) - from
		if uint(size-1) >= 8 || from > len(text)-8 {
			return i
		}

		// Load the cell as digit values, one per byte, with the first character in the lowest byte.
		x := binary.LittleEndian.Uint64(text[from:from+8]) ^ swarLowBits*'0'
		places := 0
		if byte(x) == 0 && size > 1 && byte(x>>8) != swarDecimalPoint { // leave a number with a leading zero to the slow path
			return i
		}
		x <<= uint(8-size) * 8 & 63 // discard the bytes beyond the cell
		if float && x>>56 != swarDecimalPoint {
			x, places = swarRemovePoint(x)
		}

		if !swarAllDigits(x) {
			return i
		}
		x = swarDigitsToInt(x)
		if float {
			x = math.Float64bits(float64(int64(x)) / float64(int64(powersOfTen[places&7])))
		}
		values[i] = x
	}
	return len(values)
}
