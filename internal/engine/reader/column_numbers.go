package reader

import (
	"bytes"
	"encoding/binary"
	"math"
	"math/bits"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/decimal128"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// maxShortDigits is how many digits always fit an int64.
const maxShortDigits = 18

var powersOfTen = func() (p [maxShortDigits + 1]uint64) {
	p[0] = 1
	for i := 1; i < len(p); i++ {
		p[i] = 10 * p[i-1]
	}
	return p
}()

// shortNumber parses the usual kind of number: up to 18 digits with an optional point, and without a sign, an
// exponent or leading zeros. The number's value is digits / 10^places. shortNumber may read beyond len(text), up
// to cap(text).
func shortNumber(text []byte) (digits uint64, places int, ok bool) {
	n := len(text)
	if n == 0 || n > maxShortDigits || text[0] == '.' || text[n-1] == '.' || n > 1 && text[0] == '0' && text[1] != '.' {
		return 0, 0, false
	}
	if n <= 8 && cap(text) >= 8 {
		x, places := cutPoint((binary.LittleEndian.Uint64(text[:8]) ^ ones*'0') << ((8 - n) * 8 & 63))
		return joinDigits(x), places, areDigits(x)
	}
	for i, c := range text {
		if c-'0' <= 9 {
			digits = 10*digits + uint64(c-'0')
		} else if c != '.' || places > 0 {
			return 0, 0, false
		} else {
			places = n - 1 - i
		}
	}
	return digits, places, true
}

// shortBits parses a number that shortNumber accepts, with an optional minus sign. It returns the number's bits as
// a DOUBLE if float is set, and as a BIGINT otherwise.
func shortBits(text []byte, float bool) (value uint64, ok bool) {
	var minus uint64
	if len(text) > 0 && text[0] == '-' {
		text = text[1:]
		minus = 1
	}
	digits, places, ok := shortNumber(text)
	if float { // both operands are exact, so the division rounds correctly
		return math.Float64bits(float64(int64(digits))/float64(int64(powersOfTen[places]))) | minus<<63, ok && digits <= 1<<53
	}
	return (digits ^ -minus) + minus, ok && places == 0
}

// The next three functions convert eight digits at once (SWAR). Each byte of x holds the value of a digit, or the
// constant `point`. The first character is in the lowest byte.

// point is the result of converting '.' like a digit, by XOR with '0'.
const point = '.' ^ '0'

// cutPoint removes the first decimal point from the digits in x. It also returns how many digits followed the
// point.
func cutPoint(x uint64) (digits uint64, places int) {
	points := zeroBytes(x ^ ones*point)
	if points == 0 {
		return x, 0
	}
	first := points & -points
	return x&(first>>7-1)<<8 | x&-(first<<1), 7 - bits.TrailingZeros64(first)/8
}

func areDigits(x uint64) bool { return (x|(x+ones*6))&(ones*0xf0) == 0 }

func joinDigits(x uint64) uint64 {
	x = x * 2561 >> 8 & 0x00ff00ff00ff00ff
	x = x * 6553601 >> 16 & 0x0000ffff0000ffff
	return x * 42949672960001 >> 32
}

// appendNumber parses and appends a number. FLOAT and DOUBLE may round it. Other types refuse a number that they
// can't hold exactly.
func (b *builder) appendNumber(text []byte) bool {
	if b.options.Format == CSV && b.options.DecimalMark|b.options.Thousands != 0 {
		var buffer [48]byte
		plain, ok := b.options.plainNumber(buffer[:0], bytes.TrimSpace(text))
		return ok && b.appendPlainNumber(plain)
	}
	return b.appendPlainNumber(text)
}

func (b *builder) appendPlainNumber(text []byte) bool {
	if b.typ == "BIGINT" || b.typ == "DOUBLE" {
		if value, ok := shortBits(text, b.kind == kindFloat); ok {
			b.appendBits(value)
			return true
		}
	} else if b.kind != kindFloat {
		unsigned, negative := bytes.CutPrefix(text, []byte("-"))
		digits, places, ok := shortNumber(unsigned)
		if shift := b.scale() - places; ok && shift >= 0 && shift <= maxShortDigits {
			high, low := bits.Mul64(digits, powersOfTen[shift])
			return b.appendExact(decimal128.New(int64(high), low), negative)
		}
	}
	text = bytes.TrimSpace(text)
	n, ok := parseNumeral(text)
	switch {
	case ok && b.column.Guessed && n.isCode(b.options.Format):
		return false
	case b.kind == kindFloat:
		return (ok || isSpecialFloat(text)) && b.appendFloat(text, n)
	// Refuse a value such as 12e3 in a guessed integer column, because it may be a code rather than a number.
	case b.kind == kindInteger && b.column.Guessed && n.bareExponent && b.options.Format != JSON:
		return false
	}
	value, exact := n.scaled(b.scale())
	return ok && exact && b.appendExact(value, n.negative)
}

// scale returns the number of decimal places of an integer or decimal type.
func (b *builder) scale() int {
	if t, ok := b.field.Type.(*arrow.Decimal128Type); ok {
		return int(t.Scale)
	}
	return 0
}

// appendExact appends an integer, or the unscaled value of a decimal. It returns false if the value is out of
// range for the type.
func (b *builder) appendExact(magnitude decimal128.Num, negative bool) bool {
	value := magnitude
	if negative {
		value = value.Negate()
	}
	if b.kind == kindDecimal {
		if b.typ != "HUGEINT" && !magnitude.FitsInPrecision(b.field.Type.(*arrow.Decimal128Type).Precision) {
			return false
		}
		b.data = binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(b.data, value.LowBits()), uint64(value.HighBits()))
		b.rows++
		return true
	}
	limit := uint64(math.MaxUint64) >> (64 - 8*b.width)
	switch signed := b.typ[0] != 'U'; {
	case signed && negative:
		limit = limit/2 + 1
	case signed:
		limit /= 2
	case negative:
		limit = 0
	}
	if magnitude.HighBits() != 0 || magnitude.LowBits() > limit {
		return false
	}
	b.appendBits(value.LowBits())
	return true
}

func (b *builder) appendFloat(text []byte, n numeral) bool {
	size := 8 * b.width
	// If the type comes from a schema, parse even a FLOAT as a DOUBLE. In such input, each FLOAT is written with
	// all digits of the equal DOUBLE.
	if b.column.OfSchema {
		size = 64
	}
	value, err := strconv.ParseFloat(asString(text), size)
	switch {
	case err != nil: // the number is too large for the type
		return false
	case b.column.Guessed && n.isRounded(value):
		return false
	case b.column.OfSchema && b.rounds(n, value):
		return false
	case b.width == 4:
		b.appendBits(uint64(math.Float32bits(float32(value))))
	default:
		b.appendBits(math.Float64bits(value))
	}
	return true
}

// rounds reports whether storing a number in this float column would round it. That happens to a DOUBLE value in a
// FLOAT column, and to a long integer. It is used for columns whose type comes from a schema.
func (b *builder) rounds(n numeral, value float64) bool {
	narrows := b.width == 4 && float64(float32(value)) != value && !math.IsNaN(value)
	return narrows || n.integer && n.isRounded(value)
}

// isSpecialFloat reports whether text is infinity or "not a number".
func isSpecialFloat(text []byte) bool {
	word := asString(bytes.TrimLeft(text, "+-"))
	return sqlname.Equal(word, "inf") || sqlname.Equal(word, "infinity") || sqlname.Equal(asString(text), "nan")
}

// numeral is a decimal number as it is written: whole.fraction times 10^exponent.
type numeral struct {
	negative, plus  bool
	whole, fraction []byte
	exponent        int
	integer         bool // the number has no point and no exponent
	bareExponent    bool // only digits around an e, as in 12e3, which may be a code
}

// parseNumeral reads a decimal number with an optional sign, point and exponent.
func parseNumeral(text []byte) (n numeral, ok bool) {
	if len(text) > 0 && (text[0] == '-' || text[0] == '+') {
		n.negative = text[0] == '-'
		n.plus = text[0] == '+'
		text = text[1:]
	}
	n.whole, text = cutDigits(text)
	n.integer = len(text) == 0
	n.bareExponent = len(n.whole) > 0 && !n.negative && len(text) > 1 && text[0]|0x20 == 'e' && text[1]-'0' <= 9
	if len(text) > 0 && text[0] == '.' {
		n.fraction, text = cutDigits(text[1:])
	}
	if len(text) > 0 && text[0]|0x20 == 'e' {
		exponent, err := strconv.ParseInt(asString(text[1:]), 10, 16)
		if err != nil {
			return numeral{}, false
		}
		n.exponent = int(exponent)
		text = nil
	}
	return n, len(text) == 0 && len(n.whole)+len(n.fraction) > 0
}

func cutDigits(text []byte) (digits, rest []byte) {
	n := 0
	for n < len(text) && text[n]-'0' <= 9 {
		n++
	}
	return text[:n], text[n:]
}

// scaled returns the number's magnitude times 10^scale, if that is an integer below 2^127.
func (n numeral) scaled(scale int) (magnitude decimal128.Num, exact bool) {
	var high, low uint64
	kept := len(n.whole) + n.exponent + scale // the number of digits before the point, after scaling
	written := len(n.whole) + len(n.fraction)
	// Append at most 40 zeros. That many are enough to overflow any number other than 0.
	for i := range min(max(kept, written), written+40) {
		var digit uint64
		if i < len(n.whole) {
			digit = uint64(n.whole[i] - '0')
		} else if i-len(n.whole) < len(n.fraction) {
			digit = uint64(n.fraction[i-len(n.whole)] - '0')
		}
		if i >= kept && digit != 0 || i < kept && high > math.MaxInt64/10 {
			return magnitude, false
		}
		if i < kept {
			over, product := bits.Mul64(low, 10)
			var carry uint64
			low, carry = bits.Add64(product, digit, 0)
			high = 10*high + over + carry
		}
	}
	return decimal128.New(int64(high), low), high <= math.MaxInt64
}

// plainNumber rewrites a number in standard notation, with a decimal point and without thousands separators, and
// appends it to a buffer. It returns false if a thousands separator is not between groups of digits, as it is in
// 1,234,567 or 12,34,567.
func (d *Dialect) plainNumber(to, text []byte) (plain []byte, ok bool) {
	fraction := false
	for i, c := range text {
		switch {
		case c == d.Thousands && c != 0:
			group, rest := cutDigits(text[i+1:])
			inner := len(group) == 2 && len(rest) > 0 && rest[0] == d.Thousands
			if fraction || i == 0 || text[i-1]-'0' > 9 || len(group) != 3 && !inner {
				return nil, false
			}
		case c == d.DecimalMark && c != 0, c == '.' && d.DecimalMark == 0:
			to = append(to, '.')
			fraction = true
		case c == '.':
			return nil, false
		default:
			to = append(to, c)
		}
	}
	return to, true
}
