package textreader

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// maxSampledCells limits how many values of one sample are examined. Only a wide table with short records reaches this
// limit.
const maxSampledCells = 8 << 20

// CSVDetection is a detected CSV dialect. It also infers the columns of the files, which it matches by name. For each
// file, call ColumnNames and pass the result to AddSample; then call Columns.
type CSVDetection struct {
	Dialect
	// HeaderSampleIndex is the index of the sample from which the preamble and the header were detected.
	HeaderSampleIndex int
	// HasQuotedFields means that the samples have fields in quotes.
	HasQuotedFields bool
	// IsHeaderUncertain means that the samples don't show clearly whether the first line is a header.
	IsHeaderUncertain bool
	// AlternativeDelimiter is a second delimiter that fits the samples about as well as Delimiter. It is empty if there
	// is none.
	AlternativeDelimiter string
	// AlternativeSkipLines is set if the real table may start further down. It is the number of lines above that later
	// start, or 0.
	AlternativeSkipLines int

	headerSampleLayout    *sampleLayout
	nonTextValuesByColumn map[int][]string // the first values of each non-text column in the sample at HeaderSampleIndex
	headerlessColumnCount int              // the number of columns in a file without a header
	columnNames           []string
	typeGuesses           []columnGuess  // the type guess for each column name
	columnIndexByName     map[string]int // the index of each name, by its lower-case form
}

// ColumnNames returns the column names of a file; nil if the file ends before its header. It returns
// false if the sample ends inside the header.
func (det *CSVDetection) ColumnNames(s Sample) (names []string, ok bool) {
	if !det.Header {
		names = make([]string, det.headerlessColumnCount)
	} else if size, header := det.ScanHeader(s.Text, s.IsWholeFile); header == nil {
		return nil, size >= 0
	} else {
		names, _ = det.SplitFields(header)
		if len(names) == 0 { // the header has an unclosed quote
			names = []string{string(TrimLineEnd(header))}
		}
	}
	return headerToColumnNames(names), true
}

// unnamedColumnPrefix begins the name of a column for which the header has none.
const unnamedColumnPrefix = "column"

// headerToColumnNames converts the fields of a header to distinct names. It modifies its argument.
func headerToColumnNames(names []string) []string {
	digits := len(strconv.Itoa(len(names) - 1))
	for i, name := range names {
		names[i] = strings.TrimSpace(name)
		if names[i] == "" {
			names[i] = fmt.Sprintf("%s%0*d", unnamedColumnPrefix, digits, i)
		}
	}
	return DeduplicateNames(names)
}

// DeduplicateNames makes names unique by numbering duplicates as DuckDB does: a second "a" becomes "a_1". It ignores
// case, and modifies its argument.
func DeduplicateNames(names []string) []string {
	used := make(map[string]int, len(names))
	for i, name := range names {
		for key := sqlname.FoldCase(name); used[sqlname.FoldCase(names[i])] > 0; used[key]++ {
			names[i] = name + "_" + strconv.Itoa(used[key])
		}
		used[sqlname.FoldCase(names[i])]++
	}
	return names
}

// AddSample uses the values of a file to refine the column types. The names argument is the result of ColumnNames for
// that file. Bad records don't affect the types.
func (det *CSVDetection) AddSample(s Sample, names []string) {
	columnIndexes := make([]int, len(names))
	for i, name := range names {
		column, known := det.columnIndexByName[sqlname.FoldCase(name)]
		if !known {
			column = len(det.columnNames)
			det.columnIndexByName[sqlname.FoldCase(name)] = column
			det.columnNames = append(det.columnNames, name)
			det.typeGuesses = append(det.typeGuesses, columnGuess{typeGuess: typeGuess{rules: det.headerSampleLayout.inferenceRules()}})
		}
		columnIndexes[i] = column
	}

	// A decoder without columns only splits the records into fields, which remain in its field table.
	d := NewDecoder(DecoderOptions{Dialect: det.Dialect, FieldNames: names})
	file := &File{}
	d.maxBatchRecords = min(max(targetBatchBytes/8/max(len(names), 1), 1), maxBatchRows)
	for block, cells := det.SampleRecords(s), 0; len(block.Text) > 0 && cells < maxSampledCells; d.TakeBatch() {
		block = d.AddBlock(block, file)
		for field, column := range columnIndexes {
			det.typeGuesses[column].addCells(d.columnCells(field))
		}
		cells += len(columnIndexes) * (1 + len(d.csv.fieldTable.rows) + len(d.batch.BadRecords))
	}
}

// SampleRecords returns the records of a sample. It omits any preamble and header, and a last record that may be cut
// off.
func (d *Dialect) SampleRecords(s Sample) Block {
	start, _ := d.ScanHeader(s.Text, true)
	block := Block{Text: s.Text}.SliceFrom(start)
	if !s.IsWholeFile {
		// maxIncompleteLines limits the lines of an incomplete last record. A longer remainder must be the
		// result of an unclosed quote.
		const maxIncompleteLines = 1000
		if size, _ := d.CompleteRecords(block.Text, false); bytes.Count(block.Text[size:], []byte{d.Newline()}) < maxIncompleteLines {
			block.Text = block.Text[:size]
		}
	}
	return block
}

// columnGuess infers the type of a CSV column. The embedded guess reads numbers as the dialect says.
type columnGuess struct {
	typeGuess
	point, comma notationGuess // the guesses for PointNotation and CommaNotation
	spelling     spellingGuess
	markers      []string // the values such as N/A, which the guesses don't receive
	hasNonNumber bool     // a value is no number in any notation
}

// isText reports whether the column is text beyond doubt, whatever values follow.
func (g *columnGuess) isText() bool { return g.fitsNoType() && g.spelling.isText() }

// fitsNoType reports whether the column keeps its text, whatever values follow.
func (g *columnGuess) fitsNoType() bool { return g.hasNonNumber && g.canOnlyBeText() }

// addCells refines the guess with the values of a column. It skips values with invalid UTF-8, because no type
// would accept them.
func (g *columnGuess) addCells(c *csvColumnCells) {
	hasDefaultNotation := c.DecimalMark|c.ThousandsSeparator == 0 && len(c.NullValues) == 0
	for row := 0; row < len(c.rows) && !g.isText(); row++ {
		value := c.unescapedValue(row)

		// Fast path: if only numeric types remain, a short number that a DOUBLE holds exactly can't rule out any more
		// of them, unless it is the column's first fraction, or its point may still be a thousands separator.
		if hasDefaultNotation && g.hasUnambiguousValue && g.ruledOutTypes|numericTypes == ^typeSet(0) {
			digits, places, ok := parseShortDecimal(trimMinusSign(value))
			isFractionKnown := g.hasNonInteger && g.comma.canOnlyBeText() && !g.canOnlyBeText()
			if ok && digits <= 1<<53 && (places == 0 || isFractionKnown) {
				g.point.hasBareInteger = g.point.hasBareInteger || places == 0
				if places > 0 && !g.versionDetector.hasEnoughValues() {
					g.versionDetector.addDecimal(value, digits, places)
					g.point.versionDetector.addDecimal(value, digits, places)
				}
				continue
			}
		}
		if !c.isNull(value) && (c.isASCII || utf8.Valid(value)) {
			g.addValue(value)
		}
	}
}

// addValue refines the guess with a value, which must not be NULL.
func (g *columnGuess) addValue(value []byte) {
	if value[0]-'0' > 9 && IsMarker(unsafeString(value)) {
		g.markers = addMarker(g.markers, value)
		return
	}

	// While a type fits, only a value that narrows the guesses can show a new spelling. Skipping the others keeps the
	// detection of clean columns fast.
	value = bytes.TrimSpace(value)
	before := g.ruledOutTypesByNotation()
	g.narrowTypes(value)
	if g.fitsNoType() || g.ruledOutTypesByNotation() != before {
		g.spelling.addValue(value)
	}
}

func (g *columnGuess) ruledOutTypesByNotation() [3]typeSet {
	return [...]typeSet{g.ruledOutTypes, g.point.ruledOutTypes, g.comma.ruledOutTypes}
}

// spellingDoubt returns the doubt about a column that has no readings. Digits without a symbol are codes in that case.
func (g *columnGuess) spellingDoubt() Doubt {
	if g.spelling.hasNonDate && !g.spelling.hasSymbol {
		return Doubt{}
	}
	return g.spelling.doubt(g.markers)
}

// narrowTypes adds a trimmed value to the guess for each notation.
func (g *columnGuess) narrowTypes(value []byte) {
	g.typeGuess.addValue(value)
	if g.hasNonNumber {
		return
	}
	g.point.addValue(PointNotation, value)
	g.comma.addValue(CommaNotation, value)
	if g.point.canOnlyBeText() && g.comma.canOnlyBeText() {
		types, _ := separatedNumberRules.dialect.candidateNumberTypes(value)
		g.hasNonNumber = types == 0 && !HasNumberSeparators(value)
		g.recordMixedNotation(value)
	}
}

// recordMixedNotation keeps a number that has ruled out the last notation, as an example of its own notation.
func (g *columnGuess) recordMixedNotation(value []byte) {
	_, fitsPoint := PointNotation.parse(trimMinusSign(value))
	_, fitsComma := CommaNotation.parse(trimMinusSign(value))
	switch {
	case fitsPoint && !fitsComma:
		g.point.example = string(value)
	case fitsComma && !fitsPoint:
		g.comma.example = string(value)
	}
}

// maxSampledVersionBytes limits the total size of Column.SampledVersionNumbers over all columns, because these lists
// are stored in the job's plan.
const maxSampledVersionBytes = 32 << 10

// Columns returns the columns of all files that were added, in the order of their first appearance.
func (det *CSVDetection) Columns() []Column {
	columns := make([]Column, len(det.columnNames))
	dateFormats := det.headerSampleLayout.inferenceRules().inferDateOrder(det.typeGuesses)
	notation := inferTableNotation(&det.Dialect, det.typeGuesses)
	versionBytesLeft := maxSampledVersionBytes

	for i, name := range det.columnNames {
		g := &det.typeGuesses[i]
		c := &columns[i]
		*c = Column{Name: name, SourceKey: name, IsTypeInferred: true, IsEmptyInSample: !g.hasUnambiguousValue && g.markers == nil}
		c.HasOnlyMarkers = !g.hasUnambiguousValue && g.markers != nil
		c.HasNanoseconds = g.hasNanoseconds
		switch types := g.remainingTypes(); {
		case types&-types >= firstTimeFormatBit:
			g.readDates(dateFormats, c)
		case types&-types >= typeTime, types == typeBoolean && g.markers == nil:
			c.Readings, c.Doubt = g.readings()
		case c.IsEmptyInSample:
			c.Readings = []Reading{{Type: "VARCHAR", Notation: notation.notationOfPlainValues(g)}}
		case types != typeBoolean:
			notation.readNumbers(g, c)
		}
		if c.Readings != nil || c.Doubt.Exists() {
			c.Doubt.Markers = g.markers
		} else {
			c.Doubt = g.spellingDoubt()
		}
		c.applyFirstReading()

		if c.Type != "DOUBLE" || len(c.SampledVersionNumbers) > versionBytesLeft {
			c.SampledVersionNumbers = ""
		}
		versionBytesLeft -= len(c.SampledVersionNumbers)
	}
	return columns
}

// InferPartitionType returns the type of a column whose values come from folder names. It is VARCHAR unless all values
// are booleans, numbers, dates or timestamps. Numbers with a fraction get a number type only if that type preserves
// their spelling, so that the versions 1.1 and 1.10 stay distinct.
func InferPartitionType(values []string) string {
	all := func(test func(string) bool) bool {
		return len(values) > 0 && !slices.ContainsFunc(values, func(value string) bool { return !test(value) })
	}

	switch {
	case all(func(value string) bool { return value == "true" || value == "false" }):
		return "BOOLEAN"
	case all(isCanonicalFloatText) && slices.ContainsFunc(values, func(value string) bool { return strings.Contains(value, ".") }):
		return "DOUBLE"
	case all(func(value string) bool {
		return decimalPlaces(value) > 0 && decimalPlaces(value) == decimalPlaces(values[0])
	}):
		return fmt.Sprintf("DECIMAL(%d,%d)", partitionDecimalPrecision, decimalPlaces(values[0]))
	}

	g := typeGuess{rules: &inferenceRules{excludedTypes: ^(typeBigint | dateOrTimestampTypes)}}
	for _, value := range values {
		g.addValue([]byte(value))
	}
	typ, _ := g.bestType()
	return typ
}

// AcceptsPartitionValue reports whether a column can hold the value in a folder's name.
func AcceptsPartitionValue(c Column, value string) bool {
	if c.Type == "VARCHAR" || c.Type == InferPartitionType([]string{value}) {
		return true
	}
	return newColumnBuilder(c.Name, c.Type, &c, &DecoderOptions{}).appendValue([]byte(value))
}

// partitionDecimalPrecision is the precision of a DECIMAL column whose values come from folder names.
const partitionDecimalPrecision = 18

// isCanonicalFloatText reports whether text is exactly how a DOUBLE is printed, apart from a final ".0".
func isCanonicalFloatText(text string) bool {
	f, err := strconv.ParseFloat(text, 64)
	if err != nil {
		return false
	}
	plain := strconv.FormatFloat(f, 'f', -1, 64)
	exponent := strconv.FormatFloat(f, 'e', -1, 64)
	return slices.Contains([]string{plain, plain + ".0", exponent, "nan", "inf", "-inf"}, text)
}

// decimalPlaces returns the number of digits after the point if text is a DECIMAL, and 0 otherwise.
func decimalPlaces(text string) int {
	whole, fraction, _ := strings.Cut(strings.TrimPrefix(text, "-"), ".")
	isNumber := whole != "" && strings.Trim(whole+fraction, "0123456789") == ""
	if padded := len(whole) > 1 && whole[0] == '0'; !isNumber || padded || len(whole+fraction) > partitionDecimalPrecision {
		return 0
	}
	return len(fraction)
}
