package reader

import (
	"bytes"
	"cmp"
	"math"
	"math/bits"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
)

// typeSet is a set of types, as bits. The lowest is preferred.
type typeSet uint64

// The types that need no TimeFormat. The bits above them stand for guessRules.formats.
const (
	asBoolean typeSet = 1 << iota
	asBigint
	asHugeint
	asDouble
	asTime
	asDate
	asTimestamp
	asTimestampTZ
	asFirstFormat

	asNumber = asBigint | asHugeint | asDouble
	asMoment = asDate | asTimestamp | asTimestampTZ
)

var plainTypes = [...]string{"BOOLEAN", "BIGINT", "HUGEINT", "DOUBLE", "TIME", "DATE", "TIMESTAMP", TimestampTZ}

// timeFormat is a type with a strptime format.
type timeFormat struct{ typ, format string }

// guessRules say which types a guess chooses from.
type guessRules struct {
	never   typeSet
	first   typeSet // the job's own formats, which are preferred: 20260102 may be a date
	formats []timeFormat
	dialect Dialect // for the separators in numbers
}

// timeRules are the rules for JSON's strings.
var timeRules = guessRules{never: asBoolean | asNumber, formats: slices.Concat(usualFormats("DATE", "-"), usualFormats("TIMESTAMP", "-"))}

// usualFormats returns the formats that DuckDB tries for DATE or TIMESTAMP, in its order.
func usualFormats(typ, separators string) (all []timeFormat) {
	formats := []string{"%y-%m-%d", "%d-%m-%y", "%d-%m-%Y", "%m-%d-%y", "%m-%d-%Y"}
	if typ == "TIMESTAMP" {
		formats = []string{"%y-%m-%d %H:%M:%S", "%d-%m-%y %H:%M:%S", "%d-%m-%Y %H:%M:%S", "%m-%d-%y %I:%M:%S %p", "%m-%d-%Y %I:%M:%S %p"}
	}
	for _, separator := range separators {
		for _, format := range formats {
			if separator == '-' || !strings.HasPrefix(format, "%y") { // 31/12/24 is not in 2031
				all = append(all, timeFormat{typ, strings.ReplaceAll(format, "-", string(separator))})
			}
		}
	}
	return all
}

// guess finds the type of a column from its values. Each value fits the result.
type guess struct {
	rules    *guessRules // may be nil until a value is added
	ruledOut typeSet
	seen     bool // a value was added
	fraction bool // a number was not written as an integer
}

// add takes a value into account. It must not be NULL.
func (g *guess) add(value []byte) {
	if g.seen = true; g.isText() {
		return
	}
	left := g.rules.all() &^ g.ruledOut
	var fits typeSet
	if value = bytes.TrimSpace(value); left&asNumber != 0 {
		var fraction bool
		fits, fraction = g.rules.dialect.numberTypes(value)
		g.fraction = g.fraction || fraction
	}
	if left&asBoolean != 0 {
		if _, ok := parseBoolean(value, true); ok {
			fits |= asBoolean
		}
	}
	if left >= asTime {
		fits |= g.rules.timeTypes(value, left)
	}
	g.ruledOut |= ^(fits & left)
}

// isText reports whether the result is VARCHAR, whatever values follow.
func (g *guess) isText() bool { return g.ruledOut == math.MaxUint64 }

func (r *guessRules) all() typeSet { return (asFirstFormat<<len(r.formats) - 1) &^ r.never }

// merge adds the values of another guess with the same rules.
func (g *guess) merge(other guess) {
	g.rules = cmp.Or(g.rules, other.rules)
	g.ruledOut, g.seen, g.fraction = g.ruledOut|other.ruledOut, g.seen || other.seen, g.fraction || other.fraction
}

// result returns the type and its TimeFormat. Without values the type is VARCHAR.
func (g *guess) result() (typ, format string) {
	left := ^g.ruledOut
	if !g.fraction { // integers that are too long for HUGEINT stay exact as text
		left &^= asDouble
	}
	if !g.seen || left == 0 {
		return "VARCHAR", ""
	}
	if left&g.rules.first != 0 {
		left &= g.rules.first
	}
	i := bits.TrailingZeros64(uint64(left))
	if i < len(plainTypes) {
		return plainTypes[i], ""
	}
	f := g.rules.formats[i-len(plainTypes)]
	return f.typ, f.format
}

// numberTypes returns the types that a value suggests as a number. A leading zero or a plus sign,
// as in postal codes and phone numbers, suggests none.
func (d *Dialect) numberTypes(value []byte) (types typeSet, fraction bool) {
	if d.Format == CSV && d.DecimalMark|d.Thousands != 0 {
		value, _ = d.plainNumber(nil, value)
	}
	if digits, places, ok := shortNumber(unsigned(value)); ok && places == 0 && digits <= 1<<53 {
		return asNumber, false
	} else if ok && places > 0 {
		return asDouble, true
	}
	n, ok := parseNumeral(value)
	if !ok && !isSpecialFloat(value) || ok && n.isCode() || value[0] == '+' {
		return 0, false
	}
	if _, err := strconv.ParseFloat(asString(value), 64); err == nil && !n.isRoundedInteger() {
		types = asDouble
	}
	if !ok || !n.integer {
		return types, true
	}
	if _, err := strconv.ParseInt(asString(value), 10, 64); err == nil {
		return types | asBigint | asHugeint, false
	}
	if _, exact := n.scaled(0); exact {
		types |= asHugeint
	}
	return types, false
}

func unsigned(number []byte) []byte {
	if len(number) > 0 && number[0] == '-' {
		return number[1:]
	}
	return number
}

// timeTypes returns the types that a value suggests as a date or time. It may omit types that
// are not wanted.
func (r *guessRules) timeTypes(value []byte, wanted typeSet) (types typeSet) {
	if wanted&asTime != 0 {
		if _, ok := parseTimeOfDay(value, ""); ok {
			types = asTime
		}
	}
	if wanted&asMoment != 0 {
		types |= momentTypes(value)
	}
	for rest := wanted / asFirstFormat; rest != 0; rest &= rest - 1 {
		i := bits.TrailingZeros64(uint64(rest))
		f := r.formats[i]
		if m, ok := parseFormatted(value, f.format); ok && (f.typ != "DATE" || m.seconds%daySeconds == 0 && m.nanos == 0 && !m.zoned) {
			types |= asFirstFormat << i
		}
	}
	return types
}

// momentTypes returns the types that a value suggests in ISO 8601.
func momentTypes(value []byte) typeSet {
	if len(value) == 10 {
		if _, ok := usualDate(value); ok {
			return asMoment
		}
	}
	switch m, ok := parseMoment(value, ""); {
	case !ok:
		return 0
	case m.zoned:
		return asTimestampTZ
	case m.clock:
		return asTimestamp | asTimestampTZ
	}
	return asMoment
}

// wider returns a Misfit's Wider for a value that the builder has refused.
func (b *builder) wider(value []byte) string {
	value = bytes.TrimSpace(value)
	switch b.kind {
	case kindText:
		if !b.column.Empty || len(value) == 0 {
			return ""
		}
		g := guess{rules: &guessRules{never: ^asNumber, dialect: b.options.Dialect}}
		g.add(value)
		if typ, _ := g.result(); typ != "VARCHAR" {
			return typ
		}
	case kindInteger, kindDecimal, kindFloat:
		return b.widerNumber(value)
	case kindTime:
		m, ok := parseMoment(value, b.column.TimeFormat)
		switch {
		case ok && m.zoned && b.column.TimeFormat == InUTC && b.typ == "DATE":
			return "TIMESTAMP"
		case ok && m.zoned && (b.typ == "DATE" || b.typ == "TIMESTAMP"):
			return TimestampTZ
		case ok && !m.zoned && (b.typ == "DATE" || b.typ == "TIMESTAMP_S" || b.typ == "TIMESTAMP_MS"):
			return "TIMESTAMP"
		}
	}
	return ""
}

func (b *builder) widerNumber(value []byte) string {
	if b.options.Format == CSV && b.options.DecimalMark|b.options.Thousands != 0 {
		value, _ = b.options.plainNumber(nil, value)
	}
	n, ok := parseNumeral(value)
	if ok && n.isCode() && b.column.Guessed {
		if n.plus { // it may be a phone number or just positive
			return ""
		}
		return "VARCHAR"
	}
	types, fraction := new(Dialect).numberTypes(bytes.TrimPrefix(value, []byte("+")))
	switch {
	case b.kind == kindFloat && b.column.Guessed && ok && n.isRoundedInteger():
		return longDecimal
	case b.kind != kindInteger:
	case types&asBigint != 0 && b.typ != "UBIGINT":
		return "BIGINT"
	case types&asHugeint != 0:
		return "HUGEINT"
	case fraction && types != 0 && !b.hasLongIntegers():
		return "DOUBLE"
	case fraction && ok:
		if digits, exact := n.scaled(18); exact && digits.FitsInPrecision(38) {
			return longDecimal
		}
	}
	return ""
}

// hasLongIntegers reports whether one of the last integers is too long for a DOUBLE.
func (b *builder) hasLongIntegers() bool {
	const looked = 256
	return b.width == 8 && slices.ContainsFunc(arrow.Int64Traits.CastFromBytes(b.data[8*max(b.rows-looked, 0):]),
		func(v int64) bool { return v > 1<<53 || v < -1<<53 })
}
