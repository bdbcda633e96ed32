package textreader

import (
	"slices"
	"strings"
)

// A spreadsheet pads every row to the width of its table, so a title is saved as "Report,,,". This file recognizes such
// rows above a header. It must tell them from two other kinds of first row that are mostly empty: a header with unnamed
// columns, and a record with missing values. In both cases the next row is a record, so the evidence that counts is
// whether that row is a header.

// IsMostlyEmpty reports whether a row could be a title: it has values in fewer than half of the table's columns, or
// only in the first.
func IsMostlyEmpty(fields []string, width int) bool {
	filled := 0
	for _, field := range fields {
		if !isBlank(field) {
			filled++
		}
	}
	return 2*filled < width || width > 1 && filled == 1 && !isBlank(fields[0])
}

func isBlank(field string) bool { return strings.TrimSpace(field) == "" }

// countTitleRows returns the number of mostly empty rows that stand above a full header, or 0 if there are none.
func (l *sampleLayout) countTitleRows(records []sampledRecord) int {
	width, _ := mostCommonFieldCount(records)
	var titles [][]string
	isPadded := false
	for i, r := range records[:min(len(records), maxPreambleLines)] {
		fields, err := l.SplitFields(r.text)
		switch {
		case err != nil:
			return 0
		case IsMostlyEmpty(fields, width):
			titles = append(titles, fields)
			isPadded = isPadded || len(fields) >= width
		case isPadded && len(fields) == width && l.isHeaderBelowTitles(fields, records[i:], titles):
			return i
		default:
			return 0
		}
	}
	return 0
}

// isHeaderBelowTitles reports whether the first of the records, which has the given fields, is clearly a header.
func (l *sampleLayout) isHeaderBelowTitles(names []string, records []sampledRecord, titles [][]string) bool {
	columns := l.valuesBelowFirstRecord(records, len(names))
	if isHeaderOfYears(names, columns) {
		return true
	}

	// Every column with values needs a name, except for the first, which may label the rows.
	recursAsValue := false
	for i, name := range names {
		isMissing := isBlank(name) && i > 0 && len(columns[i]) > 0
		if isMissing || l.classifyValue(name) == classNumber {
			return false
		}
		recursAsValue = recursAsValue || slices.Contains(columns[i], name)
	}
	if l.areWordsAboveTypedValues(names, columns) {
		return true
	}

	// The types show nothing, so go by the words.
	isHeader, _ := l.compareFirstRecordToRest(records)
	lastTitle := titles[len(titles)-1]
	switch {
	case !isHeader || recursAsValue || slices.ContainsFunc(lastTitle, IsCommonColumnName):
		return false
	case slices.ContainsFunc(names, IsCommonColumnName):
		return true
	case len(titles) > 1 && isBlank(strings.Join(lastTitle, "")): // an empty row sets the title apart
		return true
	}
	for i, name := range names {
		if len(columns[i]) >= minValuesForHeaderEvidence && !isBlank(name) && differsFromColumnValues(name, columns[i]) {
			return true
		}
	}
	return false
}
