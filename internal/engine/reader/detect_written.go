package reader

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
//   - Codes are text: 01220, +4930, 12e3 (isCode).
//   - Numbers that a DOUBLE would change are text (isRounded).
//   - nan, inf and 1e5 are numbers only if the column has other numbers (mayBeName).
//   - Versions are text: 1.10 in a column with 1.1 (decimals).
//
// Detection applies these rules to the sample. If a column's type was guessed, the decoder applies them to each
// later value too. JSON's syntax already says which values are numbers, so only isRounded applies to JSON.

// isCode reports whether a numeral looks like a code rather than a number. A code has leading zeros or a plus
// sign, like a postal code or a phone number. An exponent that no program would write, as in 12e3, also indicates
// a code.
func (n numeral) isCode(f Format) bool {
	return n.plus || len(n.whole) > 1 && n.whole[0] == '0' || n.hasOddExponent() && f != JSON
}

func (n numeral) hasOddExponent() bool {
	return n.bareExponent && (len(n.whole) > 1 || n.whole[0] == '0')
}

// hasOddExponent reports whether a text is a number with an exponent that programs don't write, such as 12e3.
func hasOddExponent(text []byte) bool {
	n, ok := parseNumeral(text)
	return ok && n.hasOddExponent()
}

// mayBeName reports whether a number could as well be a name or a code.
func mayBeName(number []byte) bool {
	n, ok := parseNumeral(number)
	return !ok || n.bareExponent
}

// These constants describe the precision of a DOUBLE, in decimal digits.
const (
	// exactDigits is how many digits a DOUBLE always keeps.
	exactDigits = 15
	// printedDigits is how many digits programs print for a DOUBLE. Programs may disagree on the last digit.
	printedDigits = 17
	// longWhole is the smallest number of digits before the point for which a DOUBLE may be off by a cent.
	longWhole = 14
)

// isRounded reports whether converting the numeral to a DOUBLE has lost some of its digits. The value argument is
// the result of that conversion. Nothing is lost if the numeral is one of the ways in which programs print that
// DOUBLE: its exact digits, or its shortest form padded with zeros.
func (n numeral) isRounded(value float64) bool {
	limit := printedDigits
	if len(n.whole) >= longWhole {
		limit = exactDigits
	}
	if value != 0 && len(n.whole)+len(n.fraction) <= limit {
		return false
	}
	whole := bytes.TrimLeft(n.whole, "0")
	fraction := n.fraction
	if len(whole) == 0 {
		fraction = bytes.TrimLeft(fraction, "0")
	}
	if written := len(whole) + len(fraction); written <= limit {
		return value == 0 && written > 0
	}
	if n.hasDigitsOf(value) {
		return false
	}
	digits := string(whole) + string(fraction)
	printed := func(places int) string {
		mantissa, _, _ := strings.Cut(strconv.FormatFloat(max(value, -value), 'e', places, 64), "e")
		return strings.TrimRight(strings.Replace(mantissa, ".", "", 1), "0")
	}
	significant := strings.TrimRight(digits, "0")
	return value == 0 || len(significant) > limit && significant != printed(-1) && significant != printed(len(digits)-1)
}

// hasDigitsOf is a fast test for whether a numeral has the exact digits of a DOUBLE, as numpy writes them. It may
// return false negatives. The full test prints the DOUBLE, which takes ten times as long as parsing it.
func (n numeral) hasDigitsOf(value float64) bool {
	const exactPowers = 22 // 10^22 is the highest power of ten that a DOUBLE holds exactly
	places := len(n.fraction) - n.exponent
	digits, exact := n.scaled(places)
	if !exact || places < 0 || places > exactPowers || digits.HighBits() != 0 || digits.LowBits() > 1e19 {
		return false
	}
	value = math.Abs(value)
	power := math.Pow10(places)
	product := float64(value * power)
	rest := product - math.Trunc(product) + math.FMA(value, power, -product)
	return math.Abs(float64(int64(uint64(product)-digits.LowBits()))+rest) <= 0.5
}

// mostDecimals is the maximum number of distinct values in a column of version numbers.
const mostDecimals = 1000

// decimals collects a column's numbers that have a decimal point. They show whether the column holds version
// numbers or amounts.
type decimals struct {
	texts  []string        // the distinct numbers, as they are written
	known  map[uint64]bool // the entries of texts, keyed by their digits and decimal places
	amount bool            // some value can't be a version, such as -1.5, 2.05, 2.00 or 1.5e3
	added  int
}

// done reports whether more values would make no difference.
func (d *decimals) done() bool {
	return len(d.texts) > mostDecimals || d.amount && d.added > mostDecimals
}

// add adds a number that is not an integer. The digits and places arguments are the results of shortNumber, or 0.
func (d *decimals) add(text []byte, digits uint64, places int) {
	d.added++
	if places == 0 || text[0] == '-' {
		d.amount = true
	} else if key := digits<<5 | uint64(places); !d.known[key] {
		if d.known == nil {
			d.known = map[uint64]bool{}
		}
		d.known[key] = true
		d.texts = append(d.texts, string(text))
		d.amount = d.amount || places > 1 && text[len(text)-places] == '0'
	}
}

// mayBeVersions reports whether all the numbers are written like version numbers.
func (d *decimals) mayBeVersions() bool { return !d.amount && !d.done() }

// twins returns two different texts for the same number, such as 1.1 and 1.10, or nil if there are none.
func (d *decimals) twins() []string {
	first := map[string]string{}
	for _, text := range d.texts {
		short := strings.TrimRight(text, "0")
		if twin, found := first[short]; found && !strings.HasSuffix(short, ".") {
			return []string{twin, text}
		}
		first[short] = text
	}
	return nil
}

// tenth looks for two texts such as 1.9 and 1.10, which sort differently as numbers and as versions. It returns
// the pair, or nil if there is none.
func (d *decimals) tenth() []string {
	for _, text := range d.texts {
		whole, fraction, _ := strings.Cut(text, ".")
		if len(fraction) != 2 || fraction[1] != '0' {
			continue
		}
		isLater := func(other string) bool {
			return len(other) == len(text)-1 && strings.HasPrefix(other, whole+".") && other > text
		}
		if i := slices.IndexFunc(d.texts, isLater); i >= 0 {
			return []string{d.texts[i], text}
		}
	}
	return nil
}

// mostMinor is the highest minor version number that is still plausible, as in 3.39. The digits after the point
// usually go higher in prices and measurements.
const mostMinor = 39

// series looks for a text such as 3.10 and a second text that suggests versions: the next version (3.11), or a
// number with fewer decimal places (2.7). It returns both texts, or nil.
func (d *decimals) series() []string {
	minorOf := func(text string) string { return text[strings.IndexByte(text, '.')+1:] }
	isHigh := func(text string) bool { n, err := strconv.Atoi(minorOf(text)); return err != nil || n > mostMinor }
	if slices.ContainsFunc(d.texts, isHigh) {
		return nil
	}
	for _, text := range d.texts {
		suggests := func(other string) bool { return other == text[:len(text)-1]+"1" || len(minorOf(other)) == 1 }
		if !losesZero(text) {
			continue
		}
		if i := slices.IndexFunc(d.texts, suggests); i >= 0 {
			return []string{text, d.texts[i]}
		}
	}
	return nil
}

// losesZero reports whether a decimal would lose its trailing zero when stored as a DOUBLE, as 1.10 becomes 1.1.
func losesZero(text string) bool {
	return strings.HasSuffix(text, "0") && !strings.HasSuffix(text, ".0")
}

// ambiguityByName returns an ambiguity of the type DOUBLE if two things hold: the column's name suggests version
// numbers, and the conversion would change the spelling of one of its values.
func (d *decimals) ambiguityByName(column string) Ambiguity {
	name := strings.ToLower(column)
	isNamed := name == "ver" || name == "release" || strings.HasSuffix(name, "version") && !strings.HasSuffix(name, "conversion")
	if i := slices.IndexFunc(d.texts, losesZero); isNamed && i >= 0 {
		return Ambiguity{"versions such as " + d.texts[i], "VARCHAR"}
	}
	return Ambiguity{}
}

// versions detects values outside the sample that are different spellings of a number in Column.Versions, such as
// 1.10 for 1.1.
type versions struct {
	// written maps a number's text without trailing zeros to the number's spelling in the sample.
	written map[string]string
	// tails is a quick filter, indexed by a value's last two bytes (see tail). An entry is true if a different
	// spelling of a sampled number can end that way. Most values fail this test, so they need no map lookup.
	tails [256]bool
}

// tail packs the last two characters of a number's text into one byte.
func tail(text string) byte { return text[len(text)-2]<<4 | text[len(text)-1]&15 }

func newVersions(list string) *versions {
	v := &versions{written: map[string]string{}}
	for text := range strings.FieldsSeq(list) {
		short := strings.TrimRight(text, "0")
		if len(short) < len("1.1") || strings.HasSuffix(short, ".") {
			continue
		}
		v.written[short] = text
		for _, twin := range []string{short, short + "0", short + "00", short + "000"} {
			v.tails[tail(twin)] = v.tails[tail(twin)] || twin != text
		}
	}
	return v
}

// hasTwin reports whether the sample has the same number as value, but spelled differently.
func (v *versions) hasTwin(value []byte) bool {
	text := strings.TrimSpace(asString(value))
	if len(text) < len("1.1") || !v.tails[tail(text)] {
		return false
	}
	written, found := v.written[strings.TrimRight(text, "0")]
	return found && written != text
}
