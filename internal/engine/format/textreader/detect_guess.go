package textreader

import (
	"bytes"
	"cmp"
	"math"
	"math/bits"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqltype"
)

// This file infers the type of a column by elimination. A typeGuess starts with all candidate types, and each value
// rules out those that can't hold it. The most preferred remaining type wins, or VARCHAR if none remains. For example,
// after "1" the numeric types remain and BIGINT wins; "2.5" then leaves DOUBLE; and "n/a" leaves nothing.
//
// A typeSet has its bits in order of preference, so x & -x, the lowest bit, is the winner. If a value outside the
// sample doesn't fit the inferred type, widerTypeFor applies the same rules to suggest a replacement.

// typeSet is a bit set of column types. If several types fit, the type with the lowest bit is chosen.
type typeSet uint64

// These bits stand for the types that need no TimeFormat. Each higher bit stands for one entry of
// inferenceRules.timeFormats.
const (
	typeBoolean typeSet = 1 << iota
	typeBigint
	typeHugeint
	typeDouble
	// typeNumberAsText stands for numbers that are kept as text, because a number type would lose digits or change a
	// code such as 12e3.
	typeNumberAsText
	typeTime
	typeDate
	typeTimestamp
	typeTimestampTZ
	typeMixedZonesAsText // times that are kept as text, because only some of them have a zone
	firstTimeFormatBit

	numericTypes         = typeBigint | typeHugeint | typeDouble | typeNumberAsText
	dateOrTimestampTypes = typeDate | typeTimestamp | typeTimestampTZ | typeMixedZonesAsText
)

// typeNamesByBit has the SQL type for each bit of a typeSet below firstTimeFormatBit.
var typeNamesByBit = [...]string{"BOOLEAN", "BIGINT", "HUGEINT", "DOUBLE", "VARCHAR", "TIME", "DATE", "TIMESTAMP", TimestampTZ, "VARCHAR"}

// timeFormat is a type with a strptime format.
type timeFormat struct{ sqlType, format string }

// inferenceRules say which types a guess chooses from.
type inferenceRules struct {
	excludedTypes typeSet
	// userSpecifiedFormats is the set of time formats that the job specifies. They are preferred to all other types, so
	// a value such as 20260102 can be a date rather than a number.
	userSpecifiedFormats typeSet
	timeFormats          []timeFormat
	dialect              Dialect // for the separators in numbers
}

// jsonStringRules are the rules for guessing the type of JSON strings. They recognize times only in ISO 8601, because
// no other format proves that a string is a time.
var jsonStringRules = inferenceRules{excludedTypes: typeBoolean | numericTypes}

// defaultTimeFormats returns the formats that are tried for DATE or TIMESTAMP, the preferred one first.
func defaultTimeFormats(typ string) (all []timeFormat) {
	formats := []string{"%y-%m-%d", "%d-%m-%y", "%d-%m-%Y", "%m-%d-%y", "%m-%d-%Y"}
	if typ == "TIMESTAMP" {
		for i := range formats {
			formats[i] += " %H:%M:%S"
		}
		formats = append(formats, "%m-%d-%y %I:%M:%S %p", "%m-%d-%Y %I:%M:%S %p", "%d-%m-%y %I:%M:%S %p", "%d-%m-%Y %I:%M:%S %p")
	}

	for _, separator := range "-/. " {
		for _, format := range formats {
			// Accept a leading two-digit year only with dashes, so that 31/12/24 isn't read as a date in 2031.
			if separator == '-' || !strings.HasPrefix(format, "%y") {
				all = append(all, timeFormat{typ, strings.ReplaceAll(format, "-", string(separator))})
			}
		}
	}
	return all
}

// typeGuess infers the type of a column from its values. Every value fits the resulting type.
type typeGuess struct {
	rules                      *inferenceRules // may be nil until a value is added
	ruledOutTypes              typeSet
	hasUnambiguousValue        bool // some value was added, not counting ambiguous ones such as nan (isWordLikeNumber)
	hasNonInteger              bool // a number was not written as an integer
	hasNanoseconds             bool // a time has digits beyond microseconds
	versionDetector            versionNumberDetector
	exampleWordLikeNumber      string // the first number that could also be a name or a code, such as nan
	exampleNonstandardExponent string // the first value such as 12e3, whose exponent suggests a code
	// exampleDate is a value in one of the rules' formats, preferably a value for which the order of day and month
	// matters.
	exampleDate string
	// futureDates has a value for each format with a two-digit year that puts the value in the future.
	futureDates map[typeSet]string
}

// addValue refines the guess with a value, which must not be NULL.
func (g *typeGuess) addValue(value []byte) {
	if g.canOnlyBeText() {
		g.hasUnambiguousValue = true
		return
	}

	candidates := g.rules.allowedTypes() &^ g.ruledOutTypes
	var fits typeSet
	value = bytes.TrimSpace(value)
	if candidates&numericTypes != 0 {
		fits = g.addNumber(value)
	}
	g.hasUnambiguousValue = g.hasUnambiguousValue || fits == 0

	if candidates&typeBoolean != 0 {
		if _, ok := parseBoolean(value, true); ok {
			fits |= typeBoolean
		}
	}
	if candidates >= typeTime { // some date or time type remains
		fits |= g.rules.candidateTimeTypes(value, candidates)
		g.hasNanoseconds = g.hasNanoseconds || fits >= typeTime && hasNanoseconds(value)
	}

	if fits >= firstTimeFormatBit && (g.exampleDate == "" || dayEqualsMonth([]byte(g.exampleDate))) {
		g.exampleDate = string(value)
	}
	if fits >= firstTimeFormatBit {
		g.recordFutureDate(value, fits)
	}
	g.ruledOutTypes |= ^(fits & candidates)
}

// addNumber returns the number types that suit a value. It also records how the value is written, such as whether
// it has a fraction.
func (g *typeGuess) addNumber(value []byte) typeSet {
	d := &g.rules.dialect
	types, fraction := d.candidateNumberTypes(value)
	switch {
	case types == 0 && d.Format == CSV && hasNonstandardExponent(value):
		g.hasUnambiguousValue = true
		g.hasNonInteger = true
		g.exampleNonstandardExponent = cmp.Or(g.exampleNonstandardExponent, string(value))
		return typeNumberAsText
	case types == 0: // not a number
	// Treat the value as a number without further checks. JSON's syntax, or the job's options for number
	// separators, show that it is meant as one.
	case d.Format == JSON || d.DecimalMark|d.ThousandsSeparator != 0:
		g.hasUnambiguousValue = true
		g.hasNonInteger = g.hasNonInteger || fraction
	case !fraction:
		g.hasUnambiguousValue = true
	case isWordLikeNumber(value):
		g.exampleWordLikeNumber = cmp.Or(g.exampleWordLikeNumber, string(value))
	default:
		g.hasUnambiguousValue = true
		g.hasNonInteger = true
		if !g.versionDetector.hasEnoughValues() {
			digits, places, _ := parseShortDecimal(trimMinusSign(value))
			g.versionDetector.addDecimal(value, digits, places)
		}
	}
	return types
}

// hasNanoseconds reports whether a time has digits beyond microseconds.
func hasNanoseconds(text []byte) bool {
	digits, _ := cutDigits(text[bytes.LastIndexByte(text, '.')+1:])
	return len(bytes.TrimRight(digits, "0")) > 6
}

// canOnlyBeText reports whether the result is VARCHAR, whatever values follow.
func (g *typeGuess) canOnlyBeText() bool { return g.ruledOutTypes == math.MaxUint64 }

// allowedTypes returns the candidates with which a guess starts: all types and formats that are not excluded.
func (r *inferenceRules) allowedTypes() typeSet {
	return (firstTimeFormatBit<<len(r.timeFormats) - 1) &^ r.excludedTypes
}

// merge combines another guess with the same rules into g. It doesn't merge the data about version numbers,
// because it is used only for JSON, where that data is not needed.
func (g *typeGuess) merge(other typeGuess) {
	g.rules = cmp.Or(g.rules, other.rules)
	g.exampleWordLikeNumber = cmp.Or(g.exampleWordLikeNumber, other.exampleWordLikeNumber)
	g.ruledOutTypes |= other.ruledOutTypes
	g.hasUnambiguousValue = g.hasUnambiguousValue || other.hasUnambiguousValue
	g.hasNonInteger = g.hasNonInteger || other.hasNonInteger
	g.hasNanoseconds = g.hasNanoseconds || other.hasNanoseconds
}

// remainingTypes returns the types that all values fit. The set is empty if there were no values.
func (g *typeGuess) remainingTypes() typeSet {
	types := ^g.ruledOutTypes
	// All values are integers, so rule out DOUBLE. Integers that are too long for HUGEINT then stay exact as text.
	if !g.hasNonInteger && g.exampleWordLikeNumber == "" {
		types &^= typeDouble | typeNumberAsText
	}

	switch {
	case !g.hasUnambiguousValue || types == 0:
		return 0
	case types&g.rules.userSpecifiedFormats != 0:
		return types & g.rules.userSpecifiedFormats
	}
	return types
}

// typeForBit returns the type and the TimeFormat that a bit of a typeSet stands for.
func (r *inferenceRules) typeForBit(bit int) (typ, format string) {
	if bit < len(typeNamesByBit) {
		return typeNamesByBit[bit], ""
	}
	f := r.timeFormats[bit-len(typeNamesByBit)]
	return f.sqlType, f.format
}

// bestType returns the guessed type and its TimeFormat. If no values were added, the type is VARCHAR.
func (g *typeGuess) bestType() (typ, format string) {
	types := g.remainingTypes()
	if types == 0 {
		return "VARCHAR", ""
	}
	return g.rules.typeForBit(bits.TrailingZeros64(uint64(types)))
}

// candidateNumberTypes returns the number types that suit a value. It returns no types for a code such as 007. The
// second result is true if the number is not written as an integer.
func (d *Dialect) candidateNumberTypes(value []byte) (types typeSet, fraction bool) {
	if d.Format == CSV && d.DecimalMark|d.ThousandsSeparator != 0 {
		value, _ = d.normalizeNumber(nil, value)
	}

	// Fast path: a DOUBLE holds every integer up to 2^53 exactly.
	if digits, places, ok := parseShortDecimal(trimMinusSign(value)); ok && places == 0 && digits <= 1<<53 {
		return numericTypes, false
	} else if ok && digits <= 1<<53 {
		return typeDouble | typeNumberAsText, true
	}

	n, ok := parseNumberLiteral(value)
	if !ok && !isInfOrNaN(value) || ok && n.looksLikeIdentifier(d.Format) || value[0] == '+' {
		return 0, false
	}

	if double, err := strconv.ParseFloat(unsafeString(value), 64); err == nil && n.losesDigitsAsDouble(double) {
		types = typeNumberAsText
	} else if err == nil {
		types = typeDouble | typeNumberAsText
	}

	if !ok || !n.isInteger {
		return types, true
	}
	if _, err := strconv.ParseInt(unsafeString(value), 10, 64); err == nil {
		return types | typeBigint | typeHugeint, false
	}
	if _, exact := n.scaledMagnitude(0); exact {
		types |= typeHugeint
	}
	return types, false
}

func trimMinusSign(number []byte) []byte {
	if len(number) > 0 && number[0] == '-' {
		return number[1:]
	}
	return number
}

// candidateTimeTypes returns the date and time types that suit a value. It may omit types that are not in the set
// `wanted`.
func (r *inferenceRules) candidateTimeTypes(value []byte, wanted typeSet) (types typeSet) {
	if r.userSpecifiedFormats == 0 && looksLikeVersion(value) {
		return 0
	}

	if wanted&typeTime != 0 {
		if _, ok := parseTimeOfDay(value, ""); ok {
			types = typeTime
		}
	}
	if wanted&dateOrTimestampTypes != 0 {
		types |= candidateISOTimeTypes(value)
	}
	// Visit each wanted strptime format. A DATE format fits only if the value has no time of day and no zone.
	for rest := wanted / firstTimeFormatBit; rest != 0; rest &= rest - 1 {
		i := bits.TrailingZeros64(uint64(rest))
		f := r.timeFormats[i]
		if m, ok := parseStrptime(value, f.format); ok && (f.sqlType != "DATE" || m.wallSeconds%secondsPerDay == 0 && m.nanos == 0 && !m.hasZone) {
			types |= firstTimeFormatBit << i
		}
	}
	return types
}

// looksLikeVersion reports whether three numbers with dots are more likely a version than a date. That is true of
// 1.2.10 and 2026.1.5, but not of 1.2.2026 or 01.02.10.
func looksLikeVersion(value []byte) bool {
	first, rest := cutDigits(value)
	if len(rest) == 0 || rest[0] != '.' {
		return false
	}

	second, rest := cutDigits(rest[1:])
	third, rest := cutDigits(bytes.TrimPrefix(rest, []byte(".")))
	return len(rest) == 0 && len(third) < 4 && min(len(first), len(second), len(third)) < 2
}

// candidateISOTimeTypes returns the types that suit a value in ISO 8601. Times with a zone and times without a zone get
// different types, because a common type would have to assume a zone.
func candidateISOTimeTypes(value []byte) typeSet {
	if len(value) == 10 {
		if _, ok := parseYYYYMMDD(value); ok {
			return dateOrTimestampTypes &^ typeTimestampTZ
		}
	}
	switch m, ok := parseDateOrTimestamp(value, ""); {
	case !ok:
		return 0
	case m.infinitySign != 0:
		return dateOrTimestampTypes
	case m.hasZone:
		return typeTimestampTZ | typeMixedZonesAsText
	case m.hasTimeOfDay:
		return typeTimestamp | typeMixedZonesAsText
	}
	return dateOrTimestampTypes &^ typeTimestampTZ
}

// widerTypeFor computes TypeMismatch.WiderType for a value that the builder has refused.
func (b *columnBuilder) widerTypeFor(value []byte) string {
	value = bytes.TrimSpace(value)
	switch b.kind {
	case kindText:
		if !b.column.IsEmptyInSample || len(value) == 0 {
			return ""
		}
		normalized, ok := b.toPlainNotation(nil, value)
		g := typeGuess{rules: &inferenceRules{excludedTypes: ^numericTypes, dialect: Dialect{Format: b.options.Format}}}
		g.addValue(normalized)
		if typ, _ := g.bestType(); ok && typ != "VARCHAR" {
			return typ
		}
		if b.options.Format != CSV || !bytes.ContainsAny(value, "0123456789") {
			return ""
		}
		// Dates in ISO 8601 are accepted, because their text sorts as they do.
		switch spelling := spellingDoubtOf(value, ""); {
		case spelling.IsDate:
			return "DATE"
		case spelling.Exists(), HasNumberSeparators(value):
			return "BIGINT" // the narrowest type, which then refuses the value for its separators or symbols
		}
	case kindInteger, kindDecimal, kindFloat:
		return b.widerNumericTypeFor(value)
	case kindTime:
		m, ok := parseDateOrTimestamp(value, b.column.TimeFormat)
		switch {
		case ok && b.hasZoneMismatch(m):
			return "VARCHAR"
		case b.column.refusesNanosecondsIn(b.sqlType, value):
			return b.typeForNanoseconds()
		case ok && !m.hasZone && (b.sqlType == "DATE" || b.sqlType == "TIMESTAMP_S" || b.sqlType == "TIMESTAMP_MS"):
			return "TIMESTAMP"
		}
	}
	return ""
}

// widerNumericTypeFor is widerTypeFor for a numeric column. It returns the first type that keeps the value exact.
func (b *columnBuilder) widerNumericTypeFor(value []byte) string {
	value, fitsNotation := b.toPlainNotation(nil, value)
	if !fitsNotation {
		return ""
	}

	n, ok := parseNumberLiteral(value)
	if ok && n.looksLikeIdentifier(b.options.Format) && b.column.IsTypeInferred {
		// With a leading plus, the value may be a phone number or just a positive number.
		if n.hasPlusSign {
			return ""
		}
		return "VARCHAR"
	}

	types, fraction := (&Dialect{Format: b.options.Format}).candidateNumberTypes(bytes.TrimPrefix(value, []byte("+")))
	mayBeCode := n.hasUnsignedIntExponent && types != 0 && b.options.Format != JSON // 1e5, but not 1e400, which overflows
	switch {
	case types == typeNumberAsText && fraction && b.options.Format != JSON: // no numeric type keeps all digits
		return "VARCHAR"
	// An integer that a DOUBLE would round, in a column that already has fractions.
	case b.kind == kindFloat && b.column.IsTypeInferred && ok && n.isInteger && types&typeDouble == 0:
		return WidestDecimalType
	case b.kind != kindInteger: // the remaining cases widen only integer columns
	case mayBeCode && b.column.IsTypeInferred:
		return "VARCHAR"
	case types&typeBigint != 0 && b.sqlType != "UBIGINT":
		return "BIGINT"
	case types&typeHugeint != 0:
		return "HUGEINT"
	case fraction && types&typeDouble != 0 && !b.hasIntegersBeyondDouble():
		return "DOUBLE"
	case fraction && ok:
		// These are the scale and the precision of WidestDecimalType.
		if digits, exact := n.scaledMagnitude(18); exact && digits.FitsInPrecision(38) {
			return WidestDecimalType
		}
	}
	return ""
}

// hasIntegersBeyondDouble reports whether any of the most recent integers is too long for a DOUBLE.
func (b *columnBuilder) hasIntegersBeyondDouble() bool {
	const recentRows = 256
	return b.bytesPerValue == 8 && slices.ContainsFunc(arrow.Int64Traits.CastFromBytes(b.data[8*max(b.rowCount-recentRows, 0):]),
		func(v int64) bool { return !sqltype.FitsInDouble(v) })
}
