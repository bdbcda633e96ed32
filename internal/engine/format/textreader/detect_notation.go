package textreader

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"
)

// This file chooses the Notation of each CSV column. A notationGuess reads the column's values in each notation, and
// usually only one of them fits. If 1.500 or 1,500 fits two, the table's other columns decide. Commas also separate the
// items of a list, so 1,2 is a number only if the delimiter or other values show that the file has decimal commas.

// notationGuess infers the type that a column has in one notation.
type notationGuess struct {
	typeGuess
	example        string // the first value with a separator
	hasGroups      bool   // a value has thousands separators
	hasBareInteger bool   // a value has no separator
	// hasEvidentGroups means that a value has groups that a list or a code would hardly have, unlike 101,102 and the
	// address 10.100.200.101.
	hasEvidentGroups bool
	hasLongFraction  bool // a value has several decimal places, unlike the list 1,2
	// isUnmistakable means that a value is a number in this notation and nothing else, such as 1.250,5 or 3,05.
	isUnmistakable bool
}

// separatedNumberRules are the rules for values that a Notation has normalized.
var separatedNumberRules = inferenceRules{excludedTypes: ^numericTypes, dialect: Dialect{Format: CSV}}

// addValue refines the guess with a trimmed value.
func (g *notationGuess) addValue(n Notation, value []byte) {
	if g.canOnlyBeText() {
		return
	}
	var buffer [48]byte
	normalized, ok := n.normalize(buffer[:0], value)
	if !ok {
		normalized = nil // which is no number
	}
	g.rules = &separatedNumberRules
	g.typeGuess.addValue(normalized)

	number, ok := n.parse(trimMinusSign(value))
	places := len(number.fractionDigits)
	isGrouped := len(number.groups) > 0
	if !ok || !isGrouped && places == 0 {
		g.hasBareInteger = g.hasBareInteger || ok
		return
	}

	if g.example == "" {
		g.example = string(value)
	}
	g.hasGroups = g.hasGroups || isGrouped
	g.hasEvidentGroups = g.hasEvidentGroups || isGrouped && number.hasEvidentGroups()
	g.hasLongFraction = g.hasLongFraction || places > 1
	hasPaddedCents := places == 2 && number.fractionDigits[0] == '0'
	g.isUnmistakable = g.isUnmistakable || isGrouped && places > 0 || hasPaddedCents
}

// hasEvidentGroups reports whether the groups of a number set it apart from a list or a code.
func (n separatedNumber) hasEvidentGroups() bool {
	isLikeAddress := bytes.Count(n.groups, []byte(".")) == 3
	hasPaddedGroup := bytes.Contains(n.groups, []byte(n.groupSeparator+"0"))
	return len(n.fractionDigits) > 0 || !isLikeAddress && (len(n.leadingDigits) < 3 || hasPaddedGroup)
}

// fits reports whether the column has values, and all of them are numbers in this notation.
func (g *notationGuess) fits() bool { return g.remainingTypes() != 0 }

// isCode reports whether the values are digits in groups that nobody would take for a number, such as an IP address
// or a phone number.
func (g *notationGuess) isCode() bool {
	example := []byte(g.example)
	isSingleGroup := bytes.Count(example, []byte(".")) == 1
	return g.hasGroups && !g.hasEvidentGroups && !g.hasNonInteger && !isSingleGroup && !bytes.Contains(example, []byte(","))
}

// fitsOnlyComma and fitsOnlyPoint report whether the column's own values rule out the other notation.
func (g *columnGuess) fitsOnlyComma() bool {
	return g.comma.fits() && !g.point.fits() && !g.comma.isCode()
}
func (g *columnGuess) fitsOnlyPoint() bool { return g.point.fits() && !g.comma.fits() }

// tableNotation is what the columns of a table show about its numbers.
type tableNotation struct {
	*Dialect
	hasPoints, hasCommas bool // a column of numbers fits only PointNotation, or only CommaNotation
	hasPointGroups       bool // a column that fits only PointNotation has thousands separators
	usesCommas           bool // the table evidently has decimal commas, and nothing contradicts that
}

func inferTableNotation(d *Dialect, columns []columnGuess) tableNotation {
	t := tableNotation{Dialect: d}
	var hasEvidentCommas, hasLabels bool
	hasSemicolons := d.Delimiter == ";"
	for i := range columns {
		switch g := &columns[i]; {
		case g.fitsOnlyComma():
			t.hasCommas = true
			hasEvidentCommas = hasEvidentCommas || g.comma.isUnmistakable || (hasSemicolons || d.Delimiter == "\t") && g.comma.hasLongFraction
		case !g.fitsOnlyPoint() || g.point.example == "" || g.point.versionDetector.findVersionPair() != nil:
		// Sheets with decimal commas also have points in outline numbers, versions and dates such as 24.12.
		case hasSemicolons && !g.point.hasGroups && !g.point.versionDetector.hasEvidentDecimal:
			hasLabels = true
		default:
			t.hasPoints = true
			t.hasPointGroups = t.hasPointGroups || g.point.hasEvidentGroups
		}
	}
	t.usesCommas = t.hasCommas && !t.hasPoints && (hasEvidentCommas || hasSemicolons && !hasLabels)
	return t
}

// usesPoints reports whether the table has decimal points, and nothing contradicts that.
func (t tableNotation) usesPoints() bool { return t.hasPoints && !t.hasCommas }

// notationOfPlainValues returns the notation for a column whose own values don't call for one. If the job specifies
// only the decimal mark, the other character separates thousands.
func (t tableNotation) notationOfPlainValues(g *columnGuess) Notation {
	switch {
	case t.ThousandsSeparator != 0:
	case t.DecimalMark == ',':
		return CommaNotation
	case t.DecimalMark == '.':
		return PointNotation
	case t.DecimalMark != 0:
	case t.usesCommas && !g.fitsOnlyPoint():
		return CommaNotation
	case t.usesPoints() && t.hasPointGroups:
		return PointNotation
	case t.Delimiter == ";" && !t.usesPoints() && !g.fitsOnlyPoint():
		return UnknownNotation
	}
	return PlainNotation
}

// chooseNotation returns the notation of a column that fits at least one, and says whether the choice is doubtful.
func (t tableNotation) chooseNotation(g *columnGuess) (Notation, DoubtKind) {
	hasSeparators := g.point.example != "" || g.comma.example != ""
	isPlain := g.remainingTypes() != 0
	switch {
	case !hasSeparators && isPlain, isPlain && g.fitsOnlyPoint():
		return t.notationOfPlainValues(g), NoDoubt
	case !g.point.fits(): // 9,75
		return CommaNotation, doubtUnless(t.usesCommas || g.comma.isUnmistakable, TypeDoubt)
	case !g.comma.fits(): // 1,250.5 or 101,102,103
		return PointNotation, doubtUnless(g.point.hasEvidentGroups || g.point.hasNonInteger, TypeDoubt)
	case t.usesCommas:
		return CommaNotation, NoDoubt
	case isPlain: // 1.500
		return PlainNotation, doubtUnless(t.Delimiter != ";" || t.usesPoints(), SeparatorDoubt)
	}

	// The column has values such as 1,500. A file that has commas between its fields hardly has them as decimal marks,
	// and a column of numbers with three decimal places would have no bare integers.
	suggestsGroups := t.hasPoints || t.Delimiter == "," && g.point.hasBareInteger
	return PointNotation, doubtUnless(suggestsGroups && !t.hasCommas && g.point.hasEvidentGroups, SeparatorDoubt)
}

func doubtUnless(isSettled bool, kind DoubtKind) DoubtKind {
	if isSettled {
		return NoDoubt
	}
	return kind
}

// readNumbers sets the readings of a column whose values may be numbers, and any doubt about them.
func (t tableNotation) readNumbers(g *columnGuess, c *Column) {
	isPlain := g.remainingTypes() != 0
	var notation Notation
	var doubt DoubtKind
	switch {
	case g.comma.fits() && g.comma.isCode() && !isPlain:
		return
	case t.DecimalMark|t.ThousandsSeparator != 0:
		notation = t.notationOfPlainValues(g)
	case isPlain || g.point.fits() || g.comma.fits():
		notation, doubt = t.chooseNotation(g)
	case g.hasUnambiguousValue && !g.hasNonNumber && g.comma.example != "" && g.point.example != "":
		c.Doubt = Doubt{Kind: MixedNotationDoubt, Evidence: "both " + strconv.Quote(g.point.example) + " and " + strconv.Quote(g.comma.example)}
		return
	}

	chosen := g.inNotation(notation)
	if chosen.remainingTypes() == 0 {
		return
	}
	c.Readings, c.Doubt = chosen.readings()
	c.Readings[0].Notation = notation
	if doubt != NoDoubt {
		example := cmp.Or(g.comma.example, g.point.example)
		c.Doubt = Doubt{Kind: doubt, Example: example, Evidence: "values such as " + strconv.Quote(example)}
	}
	// Versions have no commas, and a job that specifies separators expects numbers.
	isEvidentNumber := g.point.hasGroups || notation == CommaNotation || t.DecimalMark != 0
	if chosen.versionDetector.mayBeVersions() && !isEvidentNumber {
		c.SampledVersionNumbers = chosen.versionDetector.String()
	} else if c.Doubt.Kind == VersionDoubt && isEvidentNumber {
		c.Doubt = Doubt{}
	}

	// List the other notations that fit, in case an earlier run of the job has chosen one of them.
	for _, other := range []Notation{PlainNotation, PointNotation, CommaNotation} {
		if typ, _ := g.inNotation(other).bestType(); other != notation && slices.Contains(wideningOrder, typ) {
			c.Readings = append(c.Readings, Reading{Type: typ, Notation: other})
		}
	}
}

// inNotation returns the guess that reads the column's values in a notation.
func (g *columnGuess) inNotation(n Notation) *typeGuess {
	switch n {
	case PointNotation:
		return &g.point.typeGuess
	case CommaNotation:
		return &g.comma.typeGuess
	}
	return &g.typeGuess
}
