// Package sqltype decides whether one DuckDB type can hold the values of another: always, only for some values, or
// never. It models each numeric or time type as a range with a step size. For example, DECIMAL(5,2) always fits into
// DECIMAL(9,3), which has a wider range and a finer step, but only some of its values fit into INTEGER.
//
// Callers decide what to do about a mismatch, such as widening a column or failing. They also compare nested types
// themselves, because each caller matches the fields of structs in its own way.
package sqltype

import (
	"fmt"
	"math/big"
	"strconv"
	"strings"
)

// Compatibility says whether one type holds the values of another.
type Compatibility int

const (
	// NeverFits means that the types are for different kinds of values.
	NeverFits Compatibility = iota
	// SomeValuesFit means that some values fit and others don't, so each value must be checked. See CastMayRound.
	SomeValuesFit
	// AlwaysFits means that every value stays the same.
	AlwaysFits
)

const (
	// MaxDecimalPrecision is the precision of the widest DECIMAL.
	MaxDecimalPrecision = 38
	// DoubleExactDigits is how many decimal digits a DOUBLE always keeps.
	DoubleExactDigits = 15
	// MaxExactDoubleInteger is the integer up to which a DOUBLE holds every integer.
	MaxExactDoubleInteger = 1 << 53
)

// typeFamily groups the types whose ranges can be compared with each other.
type typeFamily int

const (
	noFamily typeFamily = iota
	numberFamily
	localTimeFamily // a date or a timestamp, without a time zone
)

// valueRange describes a type's values as all multiples of a step within a range.
type valueRange struct {
	family typeFamily
	// minWhole and maxWhole are the smallest and the largest whole value: a number, or for times a year.
	minWhole, maxWhole *big.Int
	// scale is the number of digits after the point. For times, it counts the digits of a second.
	scale int
	// A float has further values beyond its range and between its steps, but with gaps.
	isFloat bool
}

// dateScale is the scale of a DATE, whose step is larger than a second.
const dateScale = -1

// rangesByType has a row for each number and time type, except for decimals, whose range follows from their precision
// and scale.
var rangesByType = map[string]valueRange{
	"TINYINT":   signedRange(8),
	"SMALLINT":  signedRange(16),
	"INTEGER":   signedRange(32),
	"BIGINT":    signedRange(64),
	"HUGEINT":   signedRange(128),
	"UTINYINT":  unsignedRange(8),
	"USMALLINT": unsignedRange(16),
	"UINTEGER":  unsignedRange(32),
	"UBIGINT":   unsignedRange(64),
	"UHUGEINT":  unsignedRange(128),
	"BIGNUM":    signedRange(2048), // it has no limit; this range exceeds that of every other type

	// A float's range is the range in which it holds every integer.
	"FLOAT":  floatRange(1 << 24),
	"DOUBLE": floatRange(MaxExactDoubleInteger),

	"DATE":         timeRange(-5877641, 5881580, dateScale),
	"TIMESTAMP_S":  timeRange(-290308, 294247, 0),
	"TIMESTAMP_MS": timeRange(-290308, 294247, 3),
	"TIMESTAMP":    timeRange(-290308, 294247, 6),
	"TIMESTAMP_NS": timeRange(1677, 2262, 9),
}

func signedRange(bits int) valueRange {
	high := unsignedRange(bits - 1).maxWhole
	return valueRange{family: numberFamily, minWhole: new(big.Int).Not(high), maxWhole: high}
}

func unsignedRange(bits int) valueRange {
	return valueRange{family: numberFamily, minWhole: new(big.Int), maxWhole: maxValueWithDigits(2, bits)}
}

func floatRange(high int64) valueRange {
	return valueRange{family: numberFamily, minWhole: big.NewInt(-high), maxWhole: big.NewInt(high), isFloat: true}
}

func timeRange(first, last int64, scale int) valueRange {
	return valueRange{family: localTimeFamily, minWhole: big.NewInt(first), maxWhole: big.NewInt(last), scale: scale}
}

// maxValueWithDigits returns the largest number that has the given count of digits in a base.
func maxValueWithDigits(base int64, digits int) *big.Int {
	n := new(big.Int).Exp(big.NewInt(base), big.NewInt(int64(digits)), nil)
	return n.Sub(n, big.NewInt(1))
}

// rangeForType returns a type's range. Its family is noFamily unless the type is a number or a local time.
func rangeForType(typ string) valueRange {
	digits, scale, isDecimal := ParseDecimal(typ)
	if !isDecimal {
		return rangesByType[typ]
	}
	high := maxValueWithDigits(10, digits-scale)
	return valueRange{family: numberFamily, minWhole: new(big.Int).Neg(high), maxWhole: high, scale: scale}
}

func (r valueRange) covers(other valueRange) bool {
	return r.minWhole.Cmp(other.minWhole) <= 0 && r.maxWhole.Cmp(other.maxWhole) >= 0
}

// CastCompatibility says whether the type `to` holds the values of the type `from`. The names may be any text. A nested
// or unknown type holds only itself.
func CastCompatibility(to, from string) Compatibility {
	target := rangeForType(to)
	source := rangeForType(from)
	switch {
	case to == from:
		return AlwaysFits
	// Only these types have one text for each value. Others may print differently from the input: 1.10 would
	// become 1.1.
	case to == "VARCHAR" && (IsInteger(from) || from == "UUID" || isEnum(from)):
		return AlwaysFits
	case to == "UUID" && from == "VARCHAR":
		return SomeValuesFit
	case target.family == noFamily || target.family != source.family:
		return NeverFits
	case target.covers(source) && !CastMayRound(to, from):
		return AlwaysFits
	}
	return SomeValuesFit
}

// CastMayRound reports whether a cast from one type to another silently rounds some values. For the other pairs of
// types that are classified as SomeValuesFit, the cast is a sufficient check: it keeps a value, or fails.
func CastMayRound(to, from string) bool {
	target := rangeForType(to)
	source := rangeForType(from)
	switch {
	case target.family == noFamily || target.family != source.family:
		return false
	case target.isFloat:
		return source.scale > 0 || !target.covers(source)
	}
	return source.isFloat || source.scale > target.scale
}

// CastIsExactOrFails reports whether a cast from one type to another is possible, and changes no value silently.
func CastIsExactOrFails(to, from string) bool {
	return CastCompatibility(to, from) != NeverFits && !CastMayRound(to, from)
}

// FitsInDouble reports whether an integer is in the range in which a DOUBLE holds every integer exactly.
func FitsInDouble(n int64) bool { return -MaxExactDoubleInteger <= n && n <= MaxExactDoubleInteger }

// IsNumber reports whether a type is an integer, a DECIMAL, FLOAT or DOUBLE.
func IsNumber(typ string) bool { return rangeForType(typ).family == numberFamily }

// IsExactNumeric reports whether a type is an integer or a DECIMAL.
func IsExactNumeric(typ string) bool { return IsNumber(typ) && !rangesByType[typ].isFloat }

// IsInteger reports whether a type is an integer of any width. A DECIMAL without a fraction doesn't count.
func IsInteger(typ string) bool {
	return rangesByType[typ].family == numberFamily && !rangesByType[typ].isFloat
}

func isEnum(typ string) bool { return strings.HasPrefix(typ, "ENUM(") && strings.HasSuffix(typ, ")") }

// maxParsedPrecision limits the digits in a DECIMAL's name. It exceeds MaxDecimalPrecision, so that the decimals of
// other systems can be compared too.
const maxParsedPrecision = 1000

// ParseDecimal returns the number of digits of a type such as DECIMAL(9,2), and how many of them follow the point.
func ParseDecimal(typ string) (digits, scale int, isDecimal bool) {
	inner, hasPrefix := strings.CutPrefix(typ, "DECIMAL(")
	inner, hasSuffix := strings.CutSuffix(inner, ")")
	if !hasPrefix || !hasSuffix {
		return 0, 0, false
	}

	first, second, _ := strings.Cut(inner, ",")
	digits, digitsErr := strconv.Atoi(first)
	scale, scaleErr := strconv.Atoi(second)
	isInRange := 0 <= scale && scale <= digits && digits <= maxParsedPrecision
	if digitsErr != nil || scaleErr != nil || !isInRange {
		return 0, 0, false
	}
	return digits, scale, true
}

// FormatDecimal is the reverse of ParseDecimal.
func FormatDecimal(digits, scale int) string { return fmt.Sprintf("DECIMAL(%d,%d)", digits, scale) }
