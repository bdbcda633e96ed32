package textreader

import (
	"bytes"
	"math"
	"slices"
	"strconv"
	"strings"
)

// This file decides which texts count as numbers when a column's type is guessed. A text is a number if it
// is written the way programs write numbers, and if it stays distinct from the column's other texts after
// conversion:
//
//   - Codes are text: 01220, +4930, 12e3 (looksLikeIdentifier).
//   - Numbers that a DOUBLE would change are text (losesDigitsAsDouble).
//   - nan, inf and 1e5 are numbers only if the column has other numbers (isWordLikeNumber).
//   - Versions are text: 1.10 in a column with 1.1 (versionNumberDetector).
//
// Detection applies these rules to the sample. If a column's type was guessed, the decoder applies them to each
// later value too. JSON's syntax already says which values are numbers, so only losesDigitsAsDouble applies to JSON.

// looksLikeIdentifier reports whether a number looks like a code rather than a number. A code has leading zeros or a
// plus sign, like a postal code or a phone number. An exponent that no program would write, as in 12e3, also indicates
// a code.
func (n numberLiteral) looksLikeIdentifier(f Format) bool {
	return n.hasPlusSign || len(n.integerDigits) > 1 && n.integerDigits[0] == '0' || n.hasNonstandardExponent() && f != JSON
}

func (n numberLiteral) hasNonstandardExponent() bool {
	return n.hasUnsignedIntExponent && (len(n.integerDigits) > 1 || n.integerDigits[0] == '0')
}

// hasNonstandardExponent reports whether a text is a number with an exponent that programs don't write, such as 12e3.
func hasNonstandardExponent(text []byte) bool {
	n, ok := parseNumberLiteral(text)
	return ok && n.hasNonstandardExponent()
}

// isWordLikeNumber reports whether a number could as well be a name or a code.
func isWordLikeNumber(number []byte) bool {
	n, ok := parseNumberLiteral(number)
	return !ok || n.hasUnsignedIntExponent
}

// These constants describe the precision of a DOUBLE, in decimal digits.
const (
	// doubleExactDigits is how many digits a DOUBLE always keeps.
	doubleExactDigits = 15
	// doublePrintedDigits is how many digits programs print for a DOUBLE. Programs may disagree on the last digit.
	doublePrintedDigits = 17
	// minDigitsLosingCents is the smallest number of digits before the point for which a DOUBLE may be off by a cent.
	minDigitsLosingCents = 14
)

// losesDigitsAsDouble reports whether converting the number to a DOUBLE has lost some of its digits. The value argument
// is the result of that conversion. Nothing is lost if the number is one of the ways in which programs print that
// DOUBLE: its exact digits, or its shortest form padded with zeros.
func (n numberLiteral) losesDigitsAsDouble(value float64) bool {
	limit := doublePrintedDigits
	if len(n.integerDigits) >= minDigitsLosingCents {
		limit = doubleExactDigits
	}
	if value != 0 && len(n.integerDigits)+len(n.fractionDigits) <= limit {
		return false
	}

	// Leading zeros are not significant. A number that is short without them loses digits only if it underflows to 0.
	whole := bytes.TrimLeft(n.integerDigits, "0")
	fraction := n.fractionDigits
	if len(whole) == 0 {
		fraction = bytes.TrimLeft(fraction, "0")
	}
	if written := len(whole) + len(fraction); written <= limit {
		return value == 0 && written > 0
	}

	if n.matchesExactDigits(value) {
		return false
	}

	// Compare the digits with those of the DOUBLE, printed both in its shortest form and at the written length.
	digits := string(whole) + string(fraction)
	printed := func(places int) string {
		mantissa, _, _ := strings.Cut(strconv.FormatFloat(max(value, -value), 'e', places, 64), "e")
		return strings.TrimRight(strings.Replace(mantissa, ".", "", 1), "0")
	}
	significant := strings.TrimRight(digits, "0")
	return value == 0 || len(significant) > limit && significant != printed(-1) && significant != printed(len(digits)-1)
}

// matchesExactDigits is a fast test for whether a number has the exact digits of a DOUBLE, as numpy writes them. It may
// return false negatives. The full test prints the DOUBLE, which takes ten times as long as parsing it.
func (n numberLiteral) matchesExactDigits(value float64) bool {
	const exactPowers = 22 // 10^22 is the highest power of ten that a DOUBLE holds exactly
	places := len(n.fractionDigits) - n.exponent
	digits, exact := n.scaledMagnitude(places)
	if !exact || places < 0 || places > exactPowers || digits.HighBits() != 0 || digits.LowBits() > 1e19 {
		return false
	}

	// The digits are exact if value*10^places is within 0.5 of them. FMA recovers the rounding error of the product.
	value = math.Abs(value)
	power := math.Pow10(places)
	product := float64(value * power)
	rest := product - math.Trunc(product) + math.FMA(value, power, -product)
	return math.Abs(float64(int64(uint64(product)-digits.LowBits()))+rest) <= 0.5
}

// maxDistinctVersions is the maximum number of distinct values in a column of version numbers.
const maxDistinctVersions = 1000

// versionNumberDetector collects a column's numbers that have a decimal point. They show whether the column holds
// version numbers or amounts.
type versionNumberDetector struct {
	distinctTexts      []string        // the distinct numbers, as they are written
	seenValues         map[uint64]bool // the entries of distinctTexts, keyed by their digits and decimal places
	hasNonVersionValue bool            // some value can't be a version, such as -1.5, 2.05, 2.00 or 1.5e3
	valueCount         int
}

// hasEnoughValues reports whether more values would make no difference.
func (d *versionNumberDetector) hasEnoughValues() bool {
	return len(d.distinctTexts) > maxDistinctVersions || d.hasNonVersionValue && d.valueCount > maxDistinctVersions
}

// addDecimal adds a number that is not an integer. The digits and places arguments are the results of
// parseShortDecimal, or 0.
func (d *versionNumberDetector) addDecimal(text []byte, digits uint64, places int) {
	d.valueCount++
	// A minor version has no sign and no leading zero. The key packs places, which is at most 18, into its low five
	// bits.
	if places == 0 || text[0] == '-' {
		d.hasNonVersionValue = true
	} else if key := digits<<5 | uint64(places); !d.seenValues[key] {
		if d.seenValues == nil {
			d.seenValues = map[uint64]bool{}
		}
		d.seenValues[key] = true
		d.distinctTexts = append(d.distinctTexts, string(text))
		d.hasNonVersionValue = d.hasNonVersionValue || places > 1 && text[len(text)-places] == '0'
	}
}

// mayBeVersions reports whether all the numbers are written like version numbers.
func (d *versionNumberDetector) mayBeVersions() bool {
	return !d.hasNonVersionValue && !d.hasEnoughValues()
}

// findEqualValuedPair returns two different texts for the same number, such as 1.1 and 1.10, or nil if there are none.
func (d *versionNumberDetector) findEqualValuedPair() []string {
	first := map[string]string{}
	for _, text := range d.distinctTexts {
		short := strings.TrimRight(text, "0")
		if earlier, found := first[short]; found && !strings.HasSuffix(short, ".") {
			return []string{earlier, text}
		}
		first[short] = text
	}
	return nil
}

// findMisorderedPair looks for two texts such as 1.9 and 1.10, which sort differently as numbers and as versions. It
// returns the pair, or nil if there is none.
func (d *versionNumberDetector) findMisorderedPair() []string {
	for _, text := range d.distinctTexts {
		whole, fraction, _ := strings.Cut(text, ".")
		if len(fraction) != 2 || fraction[1] != '0' {
			continue
		}
		isLater := func(other string) bool {
			return len(other) == len(text)-1 && strings.HasPrefix(other, whole+".") && other > text
		}
		if i := slices.IndexFunc(d.distinctTexts, isLater); i >= 0 {
			return []string{d.distinctTexts[i], text}
		}
	}
	return nil
}

// maxPlausibleMinorVersion is the highest minor version number that is still plausible, as in 3.39. The digits after
// the point usually go higher in prices and measurements.
const maxPlausibleMinorVersion = 39

// findVersionLikePair looks for a text such as 3.10 and a second text that suggests versions: the next version (3.11),
// or a number with fewer decimal places (2.7). It returns both texts, or nil.
func (d *versionNumberDetector) findVersionLikePair() []string {
	minorOf := func(text string) string { return text[strings.IndexByte(text, '.')+1:] }
	isHigh := func(text string) bool {
		n, err := strconv.Atoi(minorOf(text))
		return err != nil || n > maxPlausibleMinorVersion
	}
	if slices.ContainsFunc(d.distinctTexts, isHigh) {
		return nil
	}

	for _, text := range d.distinctTexts {
		suggests := func(other string) bool { return other == text[:len(text)-1]+"1" || len(minorOf(other)) == 1 }
		if !losesTrailingZero(text) {
			continue
		}
		if i := slices.IndexFunc(d.distinctTexts, suggests); i >= 0 {
			return []string{text, d.distinctTexts[i]}
		}
	}
	return nil
}

// losesTrailingZero reports whether a decimal would lose its trailing zero when stored as a DOUBLE, as 1.10 becomes
// 1.1.
func losesTrailingZero(text string) bool {
	return strings.HasSuffix(text, "0") && !strings.HasSuffix(text, ".0")
}

// ambiguityFromColumnName returns an ambiguity of the type DOUBLE if two things hold: the column's name suggests
// version numbers, and the conversion would change the spelling of one of its values.
func (d *versionNumberDetector) ambiguityFromColumnName(column string) TypeAmbiguity {
	name := strings.ToLower(column)
	isNamed := name == "ver" || name == "release" || strings.HasSuffix(name, "version") && !strings.HasSuffix(name, "conversion")
	if i := slices.IndexFunc(d.distinctTexts, losesTrailingZero); isNamed && i >= 0 {
		return TypeAmbiguity{"versions such as " + d.distinctTexts[i], "VARCHAR"}
	}
	return TypeAmbiguity{}
}

// versionSpellings detects values outside the sample that are different spellings of a number in
// Column.SampledVersionNumbers, such as 1.10 for 1.1.
type versionSpellings struct {
	// spellingByTrimmedText maps a number's text without trailing zeros to the number's spelling in the sample.
	spellingByTrimmedText map[string]string
	// suffixFilter is a quick filter, indexed by a value's last two bytes (see packLastTwoChars). An entry is true if a
	// different spelling of a sampled number can end that way. Most values fail this test, so they need no map lookup.
	suffixFilter [256]bool
}

// packLastTwoChars packs the last two characters of a number's text into one byte.
func packLastTwoChars(text string) byte { return text[len(text)-2]<<4 | text[len(text)-1]&15 }

// newVersionSpellings indexes a list in the format of Column.SampledVersionNumbers.
func newVersionSpellings(list string) *versionSpellings {
	v := &versionSpellings{spellingByTrimmedText: map[string]string{}}
	for text := range strings.FieldsSeq(list) {
		short := strings.TrimRight(text, "0")
		if len(short) < len("1.1") || strings.HasSuffix(short, ".") {
			continue
		}
		v.spellingByTrimmedText[short] = text
		for _, spelling := range []string{short, short + "0", short + "00", short + "000"} {
			v.suffixFilter[packLastTwoChars(spelling)] = v.suffixFilter[packLastTwoChars(spelling)] || spelling != text
		}
	}
	return v
}

// conflictsWithSample reports whether the sample has the same number as value, but spelled differently.
func (v *versionSpellings) conflictsWithSample(value []byte) bool {
	text := strings.TrimSpace(unsafeString(value))
	if len(text) < len("1.1") || !v.suffixFilter[packLastTwoChars(text)] {
		return false
	}
	written, found := v.spellingByTrimmedText[strings.TrimRight(text, "0")]
	return found && written != text
}
