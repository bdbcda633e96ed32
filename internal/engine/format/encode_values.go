package format

import (
	"bytes"
	"math"
	"slices"
	"strconv"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// The text encoders examine a column's type once per batch, and build a valueAppender for it. The loop over the rows
// then only calls these functions, which append to a shared buffer.

// valueAppender appends the text of one row of a column. The row must not be NULL.
type valueAppender = func(b []byte, row int) []byte

// textStyle is a way to write values.
type textStyle int

const (
	styleText         textStyle = iota // as DuckDB casts to text
	styleJSON                          // as JSON
	styleIdentityJSON                  // as JSON, but with timestamps as in styleText; see FormatIdentityLines
	styleRawJSON                       // for strings that are JSON already
)

func (s textStyle) isJSON() bool { return s == styleJSON || s == styleIdentityJSON }

// fieldAppender returns the appender for a field's values. Unlike arrayAppender, it also handles DuckDB types that
// Arrow lacks, which it recognizes by the type tag in the field's metadata.
func fieldAppender(col arrow.Array, f arrow.Field, s textStyle) valueAppender {
	if c, ok := col.(*array.Struct); ok && s.isJSON() {
		pythonType, _ := f.Metadata.GetValue(PythonTypeKey)
		return structAppender(c, s, pythonType == "tuple")
	}

	// UHUGEINT and BIGNUM arrive as strings of digits, which are valid JSON numbers.
	tag := textreader.FieldTypeTag(f)
	isAlreadyJSON := tag == "JSON" || tag == "UHUGEINT" || tag == "BIGNUM" || arrow.TypeEqual(f.Type, jsonType)
	wkb, isBytes := col.(interface{ Value(int) []byte })
	switch {
	case s.isJSON() && isAlreadyJSON:
		return arrayAppender(col, styleRawJSON)
	case !isBytes || !isGeometry(f):
		return arrayAppender(col, s)
	case s.isJSON():
		return func(b []byte, i int) []byte {
			return AppendJSONString(b, string(appendGeometryAsWKT(nil, wkb.Value(i))))
		}
	}
	return func(b []byte, i int) []byte { return appendGeometryAsWKT(b, wkb.Value(i)) }
}

// NewTextAppender returns a function that appends the value of a non-NULL row, formatted as DuckDB casts it to text.
func NewTextAppender(col arrow.Array) func(b []byte, row int) []byte {
	return arrayAppender(col, styleText)
}

// arrayAppender makes the appender of a column.
func arrayAppender(col arrow.Array, s textStyle) valueAppender {
	if a := numberAppender(col, s); a != nil {
		return a
	}

	switch c := col.(type) {
	case array.StringLike:
		switch s {
		case styleJSON, styleIdentityJSON:
			return func(b []byte, i int) []byte { return AppendJSONString(b, c.Value(i)) }
		case styleRawJSON:
			return func(b []byte, i int) []byte { return appendJSONOnOneLine(b, c.Value(i)) }
		}
		return func(b []byte, i int) []byte { return append(b, c.Value(i)...) }
	case interface{ Value(int) []byte }:
		if s.isJSON() {
			return func(b []byte, i int) []byte { return AppendJSONBytes(b, c.Value(i)) }
		}
		return func(b []byte, i int) []byte { return appendBlob(b, c.Value(i), `\x`) }
	}

	if a := nestedAppender(col, s); a != nil {
		return a
	}

	a := temporalAppender(col, s)
	if a == nil {
		a = func(b []byte, i int) []byte { return append(b, col.ValueStr(i)...) }
	}
	if s.isJSON() {
		return func(b []byte, i int) []byte { return append(a(append(b, '"'), i), '"') }
	}
	return a
}

// numberAppender returns the appender for a column of numbers or booleans, or nil for any other type.
func numberAppender(col arrow.Array, s textStyle) valueAppender {
	if integer := IntGetter(col); integer != nil {
		return func(b []byte, i int) []byte { return strconv.AppendInt(b, integer(i), 10) }
	}
	if float := FloatGetter(col); float != nil {
		bits := max(32, col.DataType().(arrow.FixedWidthDataType).BitWidth())
		return func(b []byte, i int) []byte { return appendFloat(b, float(i), bits, s) }
	}
	switch c := col.(type) {
	case *array.Uint64:
		return func(b []byte, i int) []byte { return strconv.AppendUint(b, c.Value(i), 10) }
	case *array.Boolean:
		return func(b []byte, i int) []byte { return strconv.AppendBool(b, c.Value(i)) }
	case *array.Decimal128:
		return decimalAppender(c)
	case *array.Decimal256:
		scale := c.DataType().(arrow.DecimalType).GetScale()
		return func(b []byte, i int) []byte { return append(b, c.Value(i).ToString(scale)...) }
	}
	return nil
}

// decimalAppender returns the appender for decimals. It avoids big-number arithmetic for values that fit in an int64.
func decimalAppender(c *array.Decimal128) valueAppender {
	scale := c.DataType().(arrow.DecimalType).GetScale()
	return func(b []byte, i int) []byte {
		v := c.Value(i)
		low := int64(v.LowBits())
		// A value fits in an int64 if its high half only extends the sign. MinInt64 is excluded, because it can't be
		// negated.
		switch fitsInt64 := v.HighBits() == low>>63 && low != math.MinInt64; {
		case !fitsInt64 && scale == 0:
			return v.BigInt().Append(b, 10)
		case !fitsInt64 || scale < 0:
			return append(b, v.ToString(scale)...)
		case low < 0:
			b = append(b, '-')
			low = -low
		}

		b = appendZeroPadded(b, low, int(scale)+1)
		if scale == 0 {
			return b
		}
		return slices.Insert(b, len(b)-int(scale), '.')
	}
}

// AppendJSONFloat appends a number as JSON. NaN and the infinities become null.
func AppendJSONFloat(b []byte, f float64) []byte { return appendFloat(b, f, 64, styleJSON) }

// AppendJSONFloat32 is like AppendJSONFloat, but writes only as many digits as a 32-bit float needs.
func AppendJSONFloat32(b []byte, f float64) []byte { return appendFloat(b, f, 32, styleJSON) }

// appendFloat appends the shortest text that reads back as f, as DuckDB does.
func appendFloat(b []byte, f float64, bits int, s textStyle) []byte {
	switch a := math.Abs(f); {
	case s.isJSON() && !(a <= math.MaxFloat64): // NaN or infinite
		return append(b, "null"...)
	case math.IsNaN(f):
		return append(b, "nan"...)
	case math.IsInf(f, 1):
		return append(b, "inf"...)
	case math.IsInf(f, -1):
		return append(b, "-inf"...)
	case a >= 1e16 || a < 1e-4 && a != 0: // DuckDB uses an exponent outside this range
		return strconv.AppendFloat(b, f, 'e', -1, bits)
	case f == math.Trunc(f):
		return append(strconv.AppendFloat(b, f, 'f', -1, bits), ".0"...)
	}
	return strconv.AppendFloat(b, f, 'f', -1, bits)
}

// AppendJSONBytes appends bytes as a JSON string. Casting that string to BLOB gives the same bytes again.
func AppendJSONBytes(b, v []byte) []byte { return append(appendBlob(append(b, '"'), v, `\\x`), '"') }

// appendBlob appends bytes as DuckDB does: printable ones as they are, and others in hexadecimal.
func appendBlob(b, value []byte, escape string) []byte {
	const digits = "0123456789ABCDEF"
	for _, v := range value {
		if v >= ' ' && v <= '~' && v != '\\' && v != '\'' && v != '"' {
			b = append(b, v)
		} else {
			b = append(append(b, escape...), digits[v>>4], digits[v&15])
		}
	}
	return b
}

// ParseBlob replaces each escape sequence of the form \xFF by the byte that it stands for.
func ParseBlob(text []byte) []byte {
	blob := make([]byte, 0, len(text))
	for i := 0; i < len(text); i++ {
		c := text[i]
		if len(text)-i >= 4 && bytes.HasPrefix(text[i:], []byte(`\x`)) {
			if v, err := strconv.ParseUint(string(text[i+2:i+4]), 16, 8); err == nil {
				c = byte(v)
				i += 3
			}
		}
		blob = append(blob, c)
	}
	return blob
}

// AppendJSONString appends text as JSON. Invalid UTF-8 becomes the replacement character.
func AppendJSONString(b []byte, v string) []byte {
	const digits = "0123456789abcdef"
	b = append(b, '"')
	copied := 0
	for i := 0; i < len(v); i++ {
		c := v[i]
		if c >= ' ' && c != '"' && c != '\\' && c < utf8.RuneSelf {
			continue
		}
		if _, n := utf8.DecodeRuneInString(v[i:]); n > 1 {
			i += n - 1
			continue
		}

		b = append(b, v[copied:i]...)
		copied = i + 1
		switch {
		case c == '"' || c == '\\':
			b = append(b, '\\', c)
		case c == '\n':
			b = append(b, `\n`...)
		case c == '\r':
			b = append(b, `\r`...)
		case c == '\t':
			b = append(b, `\t`...)
		case c < ' ':
			b = append(b, '\\', 'u', '0', '0', digits[c>>4], digits[c&15])
		default:
			b = append(b, "\ufffd"...)
		}
	}
	return append(append(b, v[copied:]...), '"')
}

// appendJSONOnOneLine appends JSON with spaces in place of its line ends.
func appendJSONOnOneLine(b []byte, v string) []byte {
	start := len(b)
	b = append(b, v...)
	for i, c := range b[start:] {
		if c == '\n' || c == '\r' {
			b[start+i] = ' '
		}
	}
	return b
}
