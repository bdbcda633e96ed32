package textreader

import (
	"bytes"
)

// Notation says which separators the numbers of a CSV column have. Detection chooses it for each column, because a
// spreadsheet with decimal commas may also have a column of coordinates with decimal points. Plans store these values.
type Notation uint8

const (
	// PlainNotation follows the dialect, whose default is 1250.5.
	PlainNotation Notation = iota
	// PointNotation is 1,250.5.
	PointNotation
	// CommaNotation is 1.250,5.
	CommaNotation
	// UnknownNotation is for integers in a file that may have either notation. It refuses 1.500, and is otherwise plain.
	UnknownNotation
)

// neutralGroupSeparators separate thousands in both notations: an apostrophe, a space, and two no-break spaces.
var neutralGroupSeparators = []string{"'", " ", "\u00a0", "\u202f"}

// separatedNumber is a number in PointNotation or CommaNotation, split into its parts.
type separatedNumber struct {
	leadingDigits  []byte // the digits before the first separator
	groups         []byte // the groups of three digits that follow, each with groupSeparator before it
	groupSeparator string
	fractionDigits []byte
}

// parse splits an unsigned number with separators. It is stricter than Dialect.normalizeNumber, because no user has
// said that the text is a number: the first group has up to three digits and no leading zero, and the others have three.
func (n Notation) parse(text []byte) (number separatedNumber, ok bool) {
	decimalMark, separator := byte('.'), ","
	if n == CommaNotation {
		decimalMark, separator = ',', "."
	}

	number.leadingDigits, text = cutDigits(text)
	for _, neutral := range neutralGroupSeparators {
		if len(text) > 0 && text[0] == neutral[0] && bytes.HasPrefix(text, []byte(neutral)) {
			separator = neutral
		}
	}
	groups := text
	for bytes.HasPrefix(text, []byte(separator)) {
		var group []byte
		group, text = cutDigits(text[len(separator):])
		if len(group) != 3 {
			return number, false
		}
		number.groupSeparator = separator
	}
	number.groups = groups[:len(groups)-len(text)]

	if len(text) > 1 && text[0] == decimalMark {
		number.fractionDigits, text = cutDigits(text[1:])
	}
	if len(text) > 0 || len(number.leadingDigits) == 0 {
		return number, false
	}
	return number, len(number.groups) == 0 || len(number.leadingDigits) <= 3 && number.leadingDigits[0] != '0'
}

// normalize appends a number in plain notation to a buffer. It returns false if the text contradicts the notation. A
// text that needs no change, such as 1e5 or a word, is left to the number parser.
func (n Notation) normalize(to, text []byte) (normalized []byte, ok bool) {
	unsigned := trimMinusSign(text)
	if n == UnknownNotation {
		number, fits := CommaNotation.parse(unsigned)
		return text, !fits || len(number.groups) == 0
	}

	number, ok := n.parse(unsigned)
	switch {
	case ok:
	case n == PointNotation:
		return text, true
	default: // a number such as 1,5E+10 can have no thousands separators
		return bytes.Replace(text, []byte(","), []byte("."), 1), !bytes.Contains(text, []byte("."))
	}

	to = append(to, text[:len(text)-len(unsigned)+len(number.leadingDigits)]...)
	for _, c := range number.groups {
		if c-'0' <= 9 {
			to = append(to, c)
		}
	}
	if len(number.fractionDigits) > 0 {
		to = append(append(to, '.'), number.fractionDigits...)
	}
	return to, true
}

// HasNumberSeparators reports whether a text is a number with a decimal comma or with thousands separators.
func HasNumberSeparators(text []byte) bool {
	text = trimMinusSign(bytes.TrimSpace(text))
	withPoint, fitsPoint := PointNotation.parse(text)
	withComma, fitsComma := CommaNotation.parse(text)
	return fitsPoint && len(withPoint.groups) > 0 || fitsComma && len(withComma.leadingDigits) < len(text)
}

// toPlainNotation appends a number to a buffer, with a decimal point and without thousands separators. It may return
// the text itself instead. It returns false if the text contradicts the column's notation.
func (b *columnBuilder) toPlainNotation(to, text []byte) (normalized []byte, ok bool) {
	switch {
	case b.options.Format != CSV:
	case b.column.Notation != PlainNotation:
		return b.column.Notation.normalize(to, bytes.TrimSpace(text))
	case b.options.DecimalMark|b.options.ThousandsSeparator != 0:
		return b.options.normalizeNumber(to, bytes.TrimSpace(text))
	}
	return text, true
}
