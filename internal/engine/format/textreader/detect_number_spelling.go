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
//   - 3.10 may be a version if the column also has 3.1 or 3.9 (versionNumberDetector).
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
	hasEvidentDecimal  bool            // some value can only be a number (see mayBeLabel)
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
		d.hasEvidentDecimal = true
	} else if key := digits<<5 | uint64(places); !d.seenValues[key] {
		if d.seenValues == nil {
			d.seenValues = map[uint64]bool{}
		}
		d.seenValues[key] = true
		d.distinctTexts = append(d.distinctTexts, string(text))
		d.hasNonVersionValue = d.hasNonVersionValue || places > 1 && text[len(text)-places] == '0'
		d.hasEvidentDecimal = d.hasEvidentDecimal || !mayBeLabel(unsafeString(text))
	}
}

// mayBeVersions reports whether all the numbers are written like version numbers.
func (d *versionNumberDetector) mayBeVersions() bool {
	return !d.hasNonVersionValue && !d.hasEnoughValues()
}

// String returns the numbers in the format of Column.SampledVersionNumbers.
func (d *versionNumberDetector) String() string { return strings.Join(d.distinctTexts, " ") }

// findVersionPair returns two numbers that look like versions beside each other, or nil if there are none.
func (d *versionNumberDetector) findVersionPair() []string {
	if !d.mayBeVersions() {
		return nil
	}
	rivals := versionRivals(d.distinctTexts)
	for _, text := range d.distinctTexts {
		if earlier, found := rivals[text]; found {
			return []string{text, earlier}
		}
	}
	return nil
}

func describeVersionPair(pair []string) string {
	return "both " + strings.Join(pair, " and ") + ", which may be versions"
}

// MergeSampledVersions combines the numbers of an earlier sample with a column's own SampledVersionNumbers. The column
// becomes doubtful if they look like versions together.
func (c *Column) MergeSampledVersions(earlier string) {
	var d versionNumberDetector
	for text := range strings.FieldsSeq(earlier + " " + c.SampledVersionNumbers) {
		digits, places, _ := parseShortDecimal([]byte(text))
		d.addDecimal([]byte(text), digits, places)
	}

	c.SampledVersionNumbers = ""
	if d.mayBeVersions() {
		c.SampledVersionNumbers = d.String()
	}
	if pair := d.findVersionPair(); pair != nil {
		c.Doubt.Kind = VersionDoubt
		c.Doubt.Evidence = describeVersionPair(pair)
		c.applyFirstReading()
	}
}

// maxPlausibleMinorVersion is the highest minor version number that is still plausible, as in 3.39. The digits after
// the point usually go higher in prices and measurements, so 9.50 is a number beside both 9.5 and 9.9.
const maxPlausibleMinorVersion = 39

// rivalMinorVersions are the pairs of minor versions that suggest versions if they have the same major version: those
// that a DOUBLE makes equal, and 3.10 with its closest predecessors. Unless a pair isStrong, it doesn't count beside a
// number with an implausible minor version.
var rivalMinorVersions = []struct {
	a, b     string
	isStrong bool
}{
	{"1", "10", true}, {"1", "100", true}, {"2", "20", false}, {"3", "30", false},
	{"6", "10", false}, {"7", "10", false}, {"8", "10", false}, {"9", "10", false},
}

// isSmallOrdinal reports whether digits could be a part of a version, an outline number or a date.
func isSmallOrdinal(digits string) bool {
	n, err := strconv.Atoi(digits)
	return err == nil && len(digits) <= 2 && n <= maxPlausibleMinorVersion
}

// mayBeLabel reports whether an unsigned decimal could be an outline number, a version, or a day with its month. That is
// true of 1.2, 0.9 and 24.12, but not of 9.75, 1250.5 and 0.25.
func mayBeLabel(number string) bool {
	major, minor, _ := strings.Cut(number, ".")
	return isSmallOrdinal(major) && isSmallOrdinal(minor) && (major != "0" || len(minor) == 1)
}

// versionRivals returns the texts that would look like versions beside the given numbers, each with one such number.
func versionRivals(numbers []string) map[string]string {
	hasHighMinor := slices.ContainsFunc(numbers, func(text string) bool {
		_, minor, _ := strings.Cut(text, ".")
		return !isSmallOrdinal(minor)
	})

	rivals := map[string]string{}
	for _, text := range numbers {
		major, minor, _ := strings.Cut(text, ".")
		for _, pair := range rivalMinorVersions {
			switch {
			case hasHighMinor && !pair.isStrong:
			case minor == pair.a:
				rivals[major+"."+pair.b] = text
			case minor == pair.b:
				rivals[major+"."+pair.a] = text
			}
		}
	}
	return rivals
}

// versionSpellings detects values outside the sample that look like versions beside a number in
// Column.SampledVersionNumbers, such as 1.10 beside 1.1.
type versionSpellings struct {
	rivals map[string]string // see versionRivals
	// suffixFilter is a quick filter, indexed by a value's last two bytes (see packLastTwoChars). An entry is true if a
	// rival ends that way. Most values fail this test, so they need no map lookup.
	suffixFilter [256]bool
}

// packLastTwoChars packs the last two characters of a number's text into one byte.
func packLastTwoChars(text string) byte { return text[len(text)-2]<<4 | text[len(text)-1]&15 }

// newVersionSpellings indexes a list in the format of Column.SampledVersionNumbers.
func newVersionSpellings(list string) *versionSpellings {
	v := &versionSpellings{rivals: versionRivals(strings.Fields(list))}
	for rival := range v.rivals {
		v.suffixFilter[packLastTwoChars(rival)] = true
	}
	return v
}

// conflictsWithSample reports whether a value looks like a version beside the sampled numbers.
func (v *versionSpellings) conflictsWithSample(value []byte) bool {
	text := strings.TrimSpace(unsafeString(value))
	return len(text) >= len("1.1") && v.suffixFilter[packLastTwoChars(text)] && v.rivals[text] != ""
}
