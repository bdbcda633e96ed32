package textreader

import (
	"bytes"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/base/bom"
)

// This file decides whether the first record of a CSV sample is a header. It assigns each value a rough class, and
// compares each field of the first record with the majority class of the values below it. For example, "price" above
// numbers proves a header, whereas "17" above numbers suggests data. A table that has only text proves nothing, and is
// assumed to have a header.

// headerComparisonRecords is the number of records with which the first line is compared, to decide whether it is a
// header.
const headerComparisonRecords = 64

// valueClass is the rough kind of a value. Unlike a type, it ignores leading zeros and formats.
type valueClass uint8

const (
	classText valueClass = iota
	classNumber
	classTime
	classBooleanWord
	classBooleanLetter // t or f
	valueClassCount
)

// detectHeader reports whether the first record is a header. isCertain is true if the values prove that it is one.
func (l *sampleLayout) detectHeader(records []sampledRecord) (isHeader, isCertain bool) {
	switch {
	case l.HasHeader && !l.Header:
		return false, false
	case len(records) == 0:
		return true, false
	}

	isHeader, isCertain = l.compareFirstRecordToRest(records)
	return isHeader || l.HasHeader, isCertain
}

func (l *sampleLayout) hasCertainHeader(records []sampledRecord) bool {
	_, isCertain := l.detectHeader(records)
	return isCertain
}

// compareFirstRecordToRest decides whether the first record is a header, by comparing each field with the values below
// it. The record is a header if a field is of a different kind than these values, such as a word above numbers. It is
// data if it has a number above numbers, or a time above times. If all columns are text, it is taken to be a header.
func (l *sampleLayout) compareFirstRecordToRest(records []sampledRecord) (isHeader, isCertain bool) {
	width := records[0].fieldCount
	// A single field above a wider table is not a header. It is a title that could not be skipped.
	commonWidth, count := mostCommonFieldCount(records)
	isRestUniform := count > 1 && 10*count >= 9*(len(records)-1) // at least 90% of the other records
	if width == 1 && commonWidth > 1 && isRestUniform {
		return false, false
	}

	names, _ := l.SplitFields(records[0].text)
	columns := l.valuesBelowFirstRecord(records, len(names))
	isHeader = true
	if isHeaderOfYears(names, columns) || isPandasDefaultHeader(names, columns) {
		return true, true
	}

	for i, name := range names {
		nameClass := l.classifyValue(name)
		columnClass := l.majorityValueClass(columns[i])
		switch {
		// An empty name is plausible above text, or above the row numbers that pandas writes in the first column.
		case l.isNull([]byte(name)):
			isHeader = isHeader && (columnClass == classText || i == 0 && columns[0][0] == "0")
		case len(columns[i]) == 0:
			isHeader = isHeader && nameClass != classNumber && nameClass != classTime
		case columnClass == classText: // text above text is no evidence
		case nameClass == columnClass:
			isHeader = false
		// A name of a different kind proves a header, unless it also occurs among the values, as n/a might.
		case !slices.Contains(columns[i], name):
			return true, true
		}
	}
	return isHeader, false
}

// valuesBelowFirstRecord returns the values below the first record, by column and without NULLs. If the first record
// consists of words, and the other records show it to be a header, its repetitions are left out.
func (l *sampleLayout) valuesBelowFirstRecord(records []sampledRecord, width int) [][]string {
	below := records[1:min(len(records), headerComparisonRecords)]
	repeatsFirst := func(r sampledRecord) bool {
		return bytes.Equal(TrimLineEnd(bom.Trim(r.text)), TrimLineEnd(records[0].text))
	}
	if !slices.ContainsFunc(below, repeatsFirst) {
		return l.valuesByColumn(below, width)
	}

	names, _ := l.SplitFields(records[0].text)
	others := l.valuesByColumn(slices.DeleteFunc(slices.Clone(below), repeatsFirst), width)
	isHeader := len(names) == width && (l.areWordsAboveTypedValues(names, others) || isHeaderOfYears(names, others))
	if isHeader {
		return others
	}
	return l.valuesByColumn(below, width)
}

// areWordsAboveTypedValues reports whether some columns have numbers, times or booleans, and none of these columns has
// a name that could be one of its values. An empty name is no evidence either way.
func (l *sampleLayout) areWordsAboveTypedValues(names []string, columns [][]string) bool {
	found := false
	for i, name := range names {
		class := l.majorityValueClass(columns[i])
		if class == classText || name == "" {
			continue
		}
		if l.classifyValue(name) == class || LooksLikeNull(name) || slices.Contains(columns[i], name) {
			return false
		}
		found = true
	}
	return found
}

// valuesByColumn returns the records' values without NULLs. It uses records of a different width only if no record has
// the right width.
func (l *sampleLayout) valuesByColumn(below []sampledRecord, width int) [][]string {
	good := func(r sampledRecord) bool { return !r.hasBadQuoting && l.hasFieldCount(r, width) }
	onlyGood := slices.ContainsFunc(below, good)
	columns := make([][]string, width)

	for _, r := range below {
		if onlyGood && !good(r) {
			continue
		}
		values, _ := l.SplitFields(r.text)
		for i, value := range values[:min(len(values), width)] {
			if !l.isNull([]byte(value)) {
				columns[i] = append(columns[i], value)
			}
		}
	}
	return columns
}

// isHeaderOfYears reports whether the names end with two or more years in order, as in country,2024,2025. At least half
// of the values below each such name must be something other than years.
func isHeaderOfYears(names []string, columns [][]string) bool {
	if last := len(names) - 1; last > 0 && names[last] == "" && len(columns[last]) == 0 { // each line ends in a delimiter
		names = names[:last]
	}
	first := slices.IndexFunc(names, isYear)
	if first < 1 || first == len(names)-1 {
		return false
	}

	order := strings.Compare(names[first], names[first+1])
	for i := first; i < len(names); i++ {
		if !isYear(names[i]) || i > first && (order == 0 || strings.Compare(names[i-1], names[i]) != order) {
			return false
		}
		if areMostlyYears(columns[i]) {
			return false
		}
	}

	_, isNumber := parseNumberLiteral([]byte(names[0]))
	return !isNumber
}

func isYear(value string) bool {
	n, err := strconv.Atoi(strings.TrimSpace(value))
	return err == nil && len(strings.TrimSpace(value)) == 4 && 1800 <= n && n <= 2200
}

func areMostlyYears(values []string) bool {
	others := slices.DeleteFunc(slices.Clone(values), isYear)
	return 2*len(others) < len(values)
}

// isPandasDefaultHeader reports whether the names are the default header that pandas writes: an empty name above the
// row numbers, followed by 0, 1 and so on.
func isPandasDefaultHeader(names []string, columns [][]string) bool {
	for i, name := range names[min(1, len(names)):] {
		if name != strconv.Itoa(i) {
			return false
		}
	}
	return len(names) > 1 && names[0] == "" && len(columns[0]) > 0 && columns[0][0] == "0"
}

// majorityValueClass returns the kind that more than half of the values have. If there is no such kind, it returns
// classText.
func (l *sampleLayout) majorityValueClass(values []string) valueClass {
	var counts [valueClassCount]int
	for _, value := range values {
		class := l.classifyValue(value)
		counts[class]++
		if 2*counts[class] > len(values) {
			return class
		}
	}
	return classText
}

func (l *sampleLayout) classifyValue(text string) valueClass {
	value := bytes.TrimSpace([]byte(text))
	normalized, _ := l.normalizeNumber(nil, value)
	_, isNumber := parseNumberLiteral(normalized)
	_, isBoolean := parseBoolean(value, false)

	switch {
	case isNumber || isInfOrNaN(value) || HasNumberSeparators(value):
		return classNumber
	case isBoolean && bytes.ContainsAny(value, "tfTF") && len(value) == 1:
		return classBooleanLetter
	case isBoolean && len(value) > 1:
		return classBooleanWord
	case bytes.ContainsAny(value, "0123456789") && l.inferenceRules().candidateTimeTypes(value, l.inferenceRules().allowedTypes()) != 0:
		return classTime
	}
	return classText
}

// csvDateFormats and csvTimestampFormats are the time formats that detection tries for CSV values.
var csvDateFormats, csvTimestampFormats = defaultTimeFormats("DATE"), defaultTimeFormats("TIMESTAMP")

// inferenceRules returns the rules for guessing the column types. A user-specified format replaces the default ones.
func (l *sampleLayout) inferenceRules() *inferenceRules {
	if l.cachedRules != nil {
		return l.cachedRules
	}
	l.cachedRules = &inferenceRules{dialect: l.Dialect}

	add := func(typ, specified string, formats []timeFormat) {
		if specified != "" {
			l.cachedRules.userSpecifiedFormats |= firstTimeFormatBit << len(l.cachedRules.timeFormats)
			formats = []timeFormat{{typ, specified}}
		}
		l.cachedRules.timeFormats = append(l.cachedRules.timeFormats, formats...)
	}

	timestamp := "TIMESTAMP"
	if strings.Contains(strings.ToLower(l.TimestampFormat), "%z") {
		timestamp = TimestampTZ
	}
	add("DATE", l.DateFormat, csvDateFormats)
	add(timestamp, l.TimestampFormat, csvTimestampFormats)
	return l.cachedRules
}

// StartsWithHeader reports whether a file has a header even though the table's dialect says that there is none. It
// looks at the columns of numbers, times and booleans. In each of these columns, the first record must have a word
// that doesn't occur among the column's values.
func (det *CSVDetection) StartsWithHeader(s Sample) bool {
	text := det.SampleRecords(s).Text
	l := det.headerSampleLayout
	names, _ := det.SplitFields(text[:max(det.FirstRecordEnd(text, true), 0)])

	// Collect the non-text columns of the header sample once. The empty record takes the place of a header, so that all
	// real records count as values.
	if det.nonTextValuesByColumn == nil {
		det.nonTextValuesByColumn = map[int][]string{}
		records := slices.Concat([]sampledRecord{{}}, l.tableRecords())
		for i, values := range l.valuesBelowFirstRecord(records, det.headerlessColumnCount) {
			if l.majorityValueClass(values) != classText {
				det.nonTextValuesByColumn[i] = values
			}
		}
	}

	for i, values := range det.nonTextValuesByColumn {
		if len(names) != det.headerlessColumnCount {
			return false
		}
		isWord := !l.isNull([]byte(names[i])) && l.classifyValue(names[i]) == classText
		if !isWord || slices.Contains(values, names[i]) {
			return false
		}
	}
	return len(det.nonTextValuesByColumn) > 0
}
