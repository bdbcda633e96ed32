package textreader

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

// This file converts the text of numbers to integers, decimals and floats. There are two parsers:
//
//  - parseShortDecimal is the fast path for plain numbers such as 42 or 19.99. For up to eight characters it uses SWAR
//    ("SIMD within a register"), which processes all bytes of a uint64 at once.
//  - parseNumberLiteral accepts signs, exponents and any number of digits, and keeps the digits as they are written, so
//    that the builder can refuse a value that its type would change.
//
// Throughout, c-'0' <= 9 tests for a digit, because smaller bytes wrap around, and c|0x20 converts a letter to lower
// case.

// maxInt64SafeDigits is how many digits always fit an int64.
const maxInt64SafeDigits = 18

var powersOfTen = func() (p [maxInt64SafeDigits + 1]uint64) {
	p[0] = 1
	for i := 1; i < len(p); i++ {
		p[i] = 10 * p[i-1]
	}
	return p
}()

// parseShortDecimal parses the most common kind of number: up to 18 digits with an optional point, and without a sign,
// an exponent or leading zeros. The number's value is digits / 10^places. parseShortDecimal may read beyond len(text),
// up to cap(text).
func parseShortDecimal(text []byte) (digits uint64, places int, ok bool) {
	n := len(text)
	// Reject empty and long texts, ".5", "5." and leading zeros as in "05".
	if n == 0 || n > maxInt64SafeDigits || text[0] == '.' || text[n-1] == '.' || n > 1 && text[0] == '0' && text[1] != '.' {
		return 0, 0, false
	}

	if n <= 8 && cap(text) >= 8 {
		// Convert the characters to digit values, and shift out the bytes beyond the text, which adds leading zeros.
		x, places := swarRemovePoint((binary.LittleEndian.Uint64(text[:8]) ^ swarLowBits*'0') << ((8 - n) * 8 & 63))
		return swarDigitsToInt(x), places, swarAllDigits(x)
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

// parseShortNumberBits parses a number that parseShortDecimal accepts, with an optional minus sign. It returns the
// number's bits as a DOUBLE if float is set, and as a BIGINT otherwise.
func parseShortNumberBits(text []byte, float bool) (value uint64, ok bool) {
	var minus uint64
	if len(text) > 0 && text[0] == '-' {
		text = text[1:]
		minus = 1
	}

	digits, places, ok := parseShortDecimal(text)
	if float { // both operands are exact, so the division rounds correctly
		return math.Float64bits(float64(int64(digits))/float64(int64(powersOfTen[places]))) | minus<<63, ok && digits <= 1<<53
	}
	// This negates digits in two's complement if minus is 1, without a branch.
	return (digits ^ -minus) + minus, ok && places == 0
}

// The next three functions convert eight digits at once (SWAR). Each byte of x holds the value of a digit, or the
// constant swarDecimalPoint. The first character is in the lowest byte.

// swarDecimalPoint is the result of converting '.' like a digit, by XOR with '0'.
const swarDecimalPoint = '.' ^ '0'

// swarRemovePoint removes the first decimal point from the digits in x. It also returns how many digits followed the
// point.
func swarRemovePoint(x uint64) (digits uint64, places int) {
	points := swarZeroBytes(x ^ swarLowBits*swarDecimalPoint)
	if points == 0 {
		return x, 0
	}

	// Move the digits before the point up by one byte, so that they overwrite it, and keep the digits after it.
	first := points & -points
	return x&(first>>7-1)<<8 | x&-(first<<1), 7 - bits.TrailingZeros64(first)/8
}

// swarAllDigits reports whether every byte of x is at most 9. Adding 6 to a larger byte carries into its upper half.
func swarAllDigits(x uint64) bool { return (x|(x+swarLowBits*6))&(swarLowBits*0xf0) == 0 }

// swarDigitsToInt returns the number that eight digits spell. Each multiplication joins neighbouring groups: first two
// digits (2561 = 10<<8 + 1), then four (100<<16 + 1), and then eight (10000<<32 + 1).
func swarDigitsToInt(x uint64) uint64 {
	x = x * 2561 >> 8 & 0x00ff00ff00ff00ff
	x = x * 6553601 >> 16 & 0x0000ffff0000ffff
	return x * 42949672960001 >> 32
}

// appendNumber parses and appends a number. FLOAT and DOUBLE may round it. Other types refuse a number that they
// can't hold exactly.
func (b *columnBuilder) appendNumber(text []byte) bool {
	if b.column.Notation == PlainNotation && b.options.DecimalMark|b.options.ThousandsSeparator == 0 {
		return b.appendNormalizedNumber(text)
	}
	var buffer [48]byte
	normalized, ok := b.toPlainNotation(buffer[:0], text)
	return ok && b.appendNormalizedNumber(normalized)
}

// appendNormalizedNumber is appendNumber for a number with a decimal point and no thousands separators.
func (b *columnBuilder) appendNormalizedNumber(text []byte) bool {
	if b.sqlType == "BIGINT" || b.sqlType == "DOUBLE" {
		if value, ok := parseShortNumberBits(text, b.kind == kindFloat); ok {
			b.appendFixedWidth(value)
			return true
		}
	} else if b.kind != kindFloat {
		unsigned, negative := bytes.CutPrefix(text, []byte("-"))
		digits, places, ok := parseShortDecimal(unsigned)
		if shift := b.decimalScale() - places; ok && shift >= 0 && shift <= maxInt64SafeDigits {
			high, low := bits.Mul64(digits, powersOfTen[shift])
			return b.appendUnscaledInteger(decimal128.New(int64(high), low), negative)
		}
	}

	// The fast paths don't apply, so use the general parser.
	text = bytes.TrimSpace(text)
	n, ok := parseNumberLiteral(text)
	switch {
	case ok && b.column.IsTypeInferred && n.looksLikeIdentifier(b.options.Format):
		return false
	case b.kind == kindFloat:
		return (ok || isInfOrNaN(text)) && b.appendFloat(text, n)
	// Refuse a value such as 12e3 in a guessed integer column, because it may be a code rather than a number.
	case b.kind == kindInteger && b.column.IsTypeInferred && n.hasUnsignedIntExponent && b.options.Format != JSON:
		return false
	}
	value, exact := n.scaledMagnitude(b.decimalScale())
	return ok && exact && b.appendUnscaledInteger(value, n.isNegative)
}

// decimalScale returns the number of decimal places of an integer or decimal type.
func (b *columnBuilder) decimalScale() int {
	if t, ok := b.field.Type.(*arrow.Decimal128Type); ok {
		return int(t.Scale)
	}
	return 0
}

// appendUnscaledInteger appends an integer, or the unscaled value of a decimal. It returns false if the value is out of
// range for the type.
func (b *columnBuilder) appendUnscaledInteger(magnitude decimal128.Num, negative bool) bool {
	value := magnitude
	if negative {
		value = value.Negate()
	}
	if b.kind == kindDecimal {
		if b.sqlType != "HUGEINT" && !magnitude.FitsInPrecision(b.field.Type.(*arrow.Decimal128Type).Precision) {
			return false
		}

		b.data = binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(b.data, value.LowBits()), uint64(value.HighBits()))
		b.rowCount++
		return true
	}

	// Compute the largest magnitude for this sign. For example, a TINYINT allows 128 if negative, and 127 otherwise.
	limit := uint64(math.MaxUint64) >> (64 - 8*b.bytesPerValue)
	switch signed := b.sqlType[0] != 'U'; {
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
	b.appendFixedWidth(value.LowBits())
	return true
}

func (b *columnBuilder) appendFloat(text []byte, n numberLiteral) bool {
	size := 8 * b.bytesPerValue
	// If the type comes from a schema, parse even a FLOAT as a DOUBLE. In such input, each FLOAT is written with
	// all digits of the equal DOUBLE.
	if b.column.IsTypeFromSchema {
		size = 64
	}

	value, err := strconv.ParseFloat(unsafeString(text), size)
	switch {
	case err != nil: // the number is too large for the type
		return false
	case b.column.IsTypeInferred && n.losesDigitsAsDouble(value):
		return false
	case b.column.IsTypeFromSchema && b.wouldRound(n, value):
		return false
	case b.bytesPerValue == 4:
		b.appendFixedWidth(uint64(math.Float32bits(float32(value))))
	default:
		b.appendFixedWidth(math.Float64bits(value))
	}
	return true
}

// wouldRound reports whether storing a number in this float column would round it. That happens to a DOUBLE value in a
// FLOAT column, and to a long integer. It is used for columns whose type comes from a schema.
func (b *columnBuilder) wouldRound(n numberLiteral, value float64) bool {
	narrows := b.bytesPerValue == 4 && float64(float32(value)) != value && !math.IsNaN(value)
	return narrows || n.isInteger && n.losesDigitsAsDouble(value)
}

// isInfOrNaN reports whether text is infinity or "not a number".
func isInfOrNaN(text []byte) bool {
	word := unsafeString(bytes.TrimLeft(text, "+-"))
	return sqlname.Equal(word, "inf") || sqlname.Equal(word, "infinity") || sqlname.Equal(unsafeString(text), "nan")
}

// numberLiteral is a decimal number as it is written: integerDigits.fractionDigits times 10^exponent.
type numberLiteral struct {
	isNegative, hasPlusSign       bool
	integerDigits, fractionDigits []byte
	exponent                      int
	isInteger                     bool // the number has no point and no exponent
	hasUnsignedIntExponent        bool // only digits around an e, as in 12e3, which may be a code
}

// parseNumberLiteral reads a decimal number with an optional sign, point and exponent.
func parseNumberLiteral(text []byte) (n numberLiteral, ok bool) {
	if len(text) > 0 && (text[0] == '-' || text[0] == '+') {
		n.isNegative = text[0] == '-'
		n.hasPlusSign = text[0] == '+'
		text = text[1:]
	}

	n.integerDigits, text = cutDigits(text)
	n.isInteger = len(text) == 0
	n.hasUnsignedIntExponent = len(n.integerDigits) > 0 && !n.isNegative && len(text) > 1 && text[0]|0x20 == 'e' && text[1]-'0' <= 9
	if len(text) > 0 && text[0] == '.' {
		n.fractionDigits, text = cutDigits(text[1:])
	}

	if len(text) > 0 && text[0]|0x20 == 'e' {
		exponent, err := strconv.ParseInt(unsafeString(text[1:]), 10, 16)
		if err != nil {
			return numberLiteral{}, false
		}
		n.exponent = int(exponent)
		text = nil
	}

	return n, len(text) == 0 && len(n.integerDigits)+len(n.fractionDigits) > 0
}

func cutDigits(text []byte) (digits, rest []byte) {
	n := 0
	for n < len(text) && text[n]-'0' <= 9 {
		n++
	}
	return text[:n], text[n:]
}

// scaledMagnitude returns the number's magnitude times 10^scale, if that is an integer below 2^127.
func (n numberLiteral) scaledMagnitude(scale int) (magnitude decimal128.Num, exact bool) {
	var high, low uint64
	kept := len(n.integerDigits) + n.exponent + scale // the number of digits before the point, after scaling
	written := len(n.integerDigits) + len(n.fractionDigits)

	// Append at most 40 zeros. That many are enough to overflow any number other than 0.
	for i := range min(max(kept, written), written+40) {
		var digit uint64
		if i < len(n.integerDigits) {
			digit = uint64(n.integerDigits[i] - '0')
		} else if i-len(n.integerDigits) < len(n.fractionDigits) {
			digit = uint64(n.fractionDigits[i-len(n.integerDigits)] - '0')
		}
		// Fail if a nonzero digit would remain after the point, or if multiplying by ten would overflow.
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

// normalizeNumber rewrites a number in standard notation, with a decimal point and without thousands separators, and
// appends it to a buffer. It returns false if a thousands separator is not between groups of digits, as it is in
// 1,234,567 or 12,34,567.
func (d *Dialect) normalizeNumber(to, text []byte) (normalized []byte, ok bool) {
	fraction := false
	for i, c := range text {
		switch {
		case c == d.ThousandsSeparator && c != 0:
			group, rest := cutDigits(text[i+1:])
			isInnerPair := len(group) == 2 && len(rest) > 0 && rest[0] == d.ThousandsSeparator // as the 34 in 12,34,567
			if fraction || i == 0 || text[i-1]-'0' > 9 || len(group) != 3 && !isInnerPair {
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
