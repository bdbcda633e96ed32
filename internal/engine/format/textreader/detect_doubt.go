package textreader

import (
	"bytes"
	"slices"
	"strconv"
	"strings"
)

// Some text has two readings: 01/02/2026 is in January or in February, and 3.10 is a number or a version. Detection
// never chooses between them. It gives such a column a type that keeps its text, and describes the doubt, so that the
// caller can stop a job whose result depends on the reading.

// DoubtKind is the reason why the text of a column has two readings.
type DoubtKind uint8

const (
	// NoDoubt means that the values themselves have one reading.
	NoDoubt DoubtKind = iota
	// DateOrderDoubt means that the order of day, month and year is unknown. The column has a reading for each order.
	DateOrderDoubt
	// CenturyDoubt means that a date with a two-digit year would lie in the future.
	CenturyDoubt
	// SeparatorDoubt means that a point or a comma may be a decimal mark or a thousands separator, as in 1.500.
	SeparatorDoubt
	// MixedNotationDoubt means that some numbers have decimal points and others decimal commas. No reading fits all.
	MixedNotationDoubt
	// VersionDoubt means that the values may be numbers or names, as 3.10 beside 3.9. A sum shows that they are numbers.
	VersionDoubt
	// TypeDoubt means that the first reading is right only if the job declares its type, because the values may be
	// codes or lists, or because the type would change them.
	TypeDoubt
	// SpellingDoubt means that the values are dates or numbers that only a query can convert, such as $9.75. The column
	// has no readings.
	SpellingDoubt
)

// ColumnPlaceholder stands for the column in Doubt.Conversion.
const ColumnPlaceholder = "{}"

// Doubt describes why a column keeps its text although it looks like numbers or times.
type Doubt struct {
	Kind DoubtKind
	// Example is a value with two readings. It is set for doubts about dates and separators.
	Example string
	// Evidence completes the sentence "The column has …". It is set for the other kinds.
	Evidence string
	// Markers are the column's placeholders for missing values, such as N/A. They make a column doubtful whatever Kind is.
	Markers []string
	// Conversion is set for a SpellingDoubt. It is a SQL expression that converts the column, or a choice between two.
	Conversion string
	// IsDate means that the values are dates or times that the reader doesn't convert. HasOneReading means that any
	// other parser would agree on them, which is true of 5 Apr 2026 but not of 4/5/2026.
	IsDate, HasOneReading bool
	// IsInherited means that only an earlier run has found a doubt, and these values raise none.
	IsInherited bool

	mergesValues bool // the column has two versions that are the same number, such as 1.1 and 1.10
}

// Exists reports whether there is any doubt.
func (d Doubt) Exists() bool { return d.Kind != NoDoubt || len(d.Markers) > 0 }

// Reading is a way to convert the sampled values of a column, apart from its markers.
type Reading struct {
	Type, TimeFormat string
	Notation         Notation
	// FutureDate is a value whose two-digit year this reading puts in the future, if there is one.
	FutureDate string
}

// Choose settles how a column's values are read. The column keeps its text if it has markers, or if the reading raises
// a doubt about the century.
func (c *Column) Choose(r Reading) {
	c.Readings = []Reading{r}
	c.Doubt = Doubt{Markers: c.Doubt.Markers}
	if r.FutureDate != "" {
		c.Doubt.Kind = CenturyDoubt
		c.Doubt.Example = r.FutureDate
	}
	c.applyFirstReading()
}

// GuessedReading ignores the doubts about a CSV column, and returns its most likely reading without separators in
// numbers. If there is none, or if it would lose values, the result is VARCHAR.
func (c *Column) GuessedReading() Reading {
	i := slices.IndexFunc(c.Readings, func(r Reading) bool { return r.Notation == PlainNotation || r.Notation == UnknownNotation })
	losesValues := len(c.Doubt.Markers) > 0 || c.Doubt.Kind == TypeDoubt || c.Doubt.mergesValues
	if i < 0 || losesValues {
		return Reading{Type: "VARCHAR"}
	}
	return Reading{Type: c.Readings[i].Type, TimeFormat: c.Readings[i].TimeFormat}
}

// applyFirstReading gives a column the type of its first reading, unless it is doubtful.
func (c *Column) applyFirstReading() {
	r := Reading{Type: "VARCHAR"}
	if len(c.Readings) > 0 && !c.Doubt.Exists() {
		r = c.Readings[0]
	}
	c.Type = r.Type
	c.TimeFormat = r.TimeFormat
	c.Notation = r.Notation
}

// readings returns the readings of a guess that has remaining types, and any doubt that doesn't depend on other columns.
func (g *typeGuess) readings() ([]Reading, Doubt) {
	doubtful := func(kind DoubtKind, typ, evidence string) ([]Reading, Doubt) {
		return []Reading{{Type: typ}}, Doubt{Kind: kind, Evidence: evidence}
	}

	types := g.remainingTypes()
	switch best := types & -types; {
	case best == typeNumberAsText && g.exampleNonstandardExponent != "":
		return doubtful(TypeDoubt, "DOUBLE", "codes such as "+g.exampleNonstandardExponent)
	case best == typeNumberAsText:
		return doubtful(TypeDoubt, "DOUBLE", "numbers with more digits than a DOUBLE holds")
	case best == typeMixedZonesAsText:
		return doubtful(TypeDoubt, TimestampTZ, "times with and without a zone")
	case best == typeDouble && g.versionDetector.findVersionPair() != nil:
		readings, doubt := doubtful(VersionDoubt, "DOUBLE", describeVersionPair(g.versionDetector.findVersionPair()))
		texts := g.versionDetector.distinctTexts
		doubt.mergesValues = slices.ContainsFunc(texts, func(text string) bool { return slices.Contains(texts, text+"0") })
		return readings, doubt
	case best == typeDouble && !g.hasNonInteger && !isInfOrNaN([]byte(g.exampleWordLikeNumber)):
		return doubtful(VersionDoubt, "DOUBLE", g.exampleWordLikeNumber+" among integers, which may be a code")
	}
	typ, format := g.bestType()
	return []Reading{{Type: typ, TimeFormat: format}}, Doubt{}
}

// KeepTextForNanoseconds makes a column of times doubtful, because a type would drop some of their digits.
func (c *Column) KeepTextForNanoseconds() {
	c.Type = "VARCHAR"
	if c.Doubt.Kind == NoDoubt {
		c.Doubt = Doubt{Kind: TypeDoubt, Evidence: "times with nanoseconds", Markers: c.Doubt.Markers, IsDate: true, HasOneReading: true}
	}
	if len(c.Readings) > 0 && c.Readings[0].Type == "TIMESTAMP" {
		c.Readings[0].Type = "TIMESTAMP_NS"
	}
}

// DetectDatesFrom gives a CSV column that was empty in the sample the type and the doubt that it would have if the sample
// had this date. The formats are those that the job specifies, if any.
func (c *Column) DetectDatesFrom(date, dateFormat, timestampFormat string) {
	options := UserCSVOptions{Dialect: Dialect{Format: CSV}, DateFormat: dateFormat, TimestampFormat: timestampFormat}
	l := sampleLayout{UserCSVOptions: &options}
	det := CSVDetection{Dialect: l.Dialect, headerSampleLayout: &l, columnNames: []string{c.Name}}
	det.typeGuesses = []columnGuess{{typeGuess: typeGuess{rules: l.inferenceRules()}}}
	det.typeGuesses[0].addValue([]byte(date))

	detected := det.Columns()[0]
	c.Readings, c.Doubt = detected.Readings, detected.Doubt
	c.applyFirstReading()
}

// spellingDoubtOf returns the SpellingDoubt about a trimmed value, if it is a date other than ISO 8601 or an amount with
// a symbol. The conversion also accepts timeFormat, unless that is empty.
func spellingDoubtOf(value []byte, timeFormat string) Doubt {
	var g columnGuess
	g.spelling.addValue(value)
	if timeFormat != "" && !slices.Contains(g.spelling.dateFormats, timeFormat) {
		g.spelling.dateFormats = append(g.spelling.dateFormats, timeFormat)
	}
	return g.spellingDoubt()
}

// KeepTextFor turns a column of numbers or times into text, because of a value outside the sample that doesn't fit its
// type. The column gets the doubt that the value would have raised in the sample, if any.
func (c *Column) KeepTextFor(value string) {
	text := bytes.TrimSpace([]byte(value))
	number, isNumber := parseNumberLiteral(text)
	_, places, _ := parseShortDecimal(text)
	isTime := c.Type == "DATE" || strings.HasPrefix(c.Type, "TIMESTAMP")
	moment, isISOTime := parseDateOrTimestamp(text, "")
	_, fitsFormat := parseStrptime(text, c.TimeFormat)

	r := Reading{Type: "DOUBLE"}
	c.Doubt = Doubt{Kind: TypeDoubt, Example: value, Evidence: strconv.Quote(value) + ", which doesn't fit the type " + c.Type + " of its first values"}
	switch spelling := spellingDoubtOf(text, c.TimeFormat); {
	case !isTime && !slices.Contains(wideningOrder, c.Type):
		c.Doubt = Doubt{}
	case IsMarker(value):
		r = Reading{Type: c.Type, TimeFormat: c.TimeFormat, Notation: c.Notation}
		c.Doubt = Doubt{Markers: []string{value}}
	case isTime && fitsFormat:
		r = Reading{Type: c.Type, TimeFormat: c.TimeFormat}
		c.Doubt.Kind = CenturyDoubt
	case isTime && isISOTime && !moment.hasZone && c.Type != TimestampTZ:
		r.Type = "TIMESTAMP_NS"
	case isTime && isISOTime:
		r.Type = TimestampTZ
	case spelling.Exists() && spelling.IsDate == isTime:
		c.Readings, c.Doubt = nil, spelling
		c.applyFirstReading()
		return
	case isTime:
		c.Doubt = Doubt{}
	case c.SampledVersionNumbers != "" && places > 0:
		c.Doubt = Doubt{Kind: VersionDoubt, Evidence: "values such as " + value + ", which may be versions"}
	case number.hasUnsignedIntExponent && !number.hasNonstandardExponent():
		c.Doubt.Kind = VersionDoubt
	case HasNumberSeparators(text) && (!isNumber || c.Notation == UnknownNotation):
		c.Doubt.Kind = SeparatorDoubt
	case !isNumber, number.looksLikeIdentifier(JSON): // a word, or a code such as 007
		c.Doubt = Doubt{}
	}
	c.Readings = []Reading{r}
	c.Type = "VARCHAR"
}
