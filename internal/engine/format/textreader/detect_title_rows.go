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
// only in the first, or only a label and its value, as in "Date:,05.01.2026,,".
func IsMostlyEmpty(fields []string, width int) bool {
	switch filled := countFilled(fields); {
	case 2*filled < width:
		return true
	case filled == 1:
		return width > 1 && !isBlank(fields[0])
	case filled == 2:
		return width > 2 && isLabel(fields[0]) && !slices.ContainsFunc(fields[1:], isLabel)
	}
	return false
}

func countFilled(fields []string) (filled int) {
	for _, field := range fields {
		if !isBlank(field) {
			filled++
		}
	}
	return filled
}

func isLabel(field string) bool { return strings.HasSuffix(strings.TrimSpace(field), ":") }

func isBlank(field string) bool { return strings.TrimSpace(field) == "" }

// countTitleRows returns the number of mostly empty rows that stand above a full header, or 0 if there are none.
func (l *sampleLayout) countTitleRows(records []sampledRecord) int {
	width, _ := mostCommonFieldCount(records)
	var titles [][]string
	isPadded := false
	needsEmptyRow := false
	for i, r := range records[:min(len(records), maxPreambleLines)] {
		fields, err := l.SplitFields(r.text)
		filled := countFilled(fields)
		mayBeHeader := isPadded && !needsEmptyRow && len(fields) == width
		switch {
		case err != nil:
			return 0
		case IsMostlyEmpty(fields, width):
			isPadded = isPadded || len(fields) >= width
			needsEmptyRow = needsEmptyRow && filled > 0
		case mayBeHeader && l.isHeaderBelowTitles(fields, records[i:], titles):
			return i
		// A row such as "Date,05.01.2026,," belongs to the title above it if an empty row sets both apart from the header.
		case isPadded && filled == 2 && width > 2 && !slices.ContainsFunc(titles[0], IsCommonColumnName):
			needsEmptyRow = true
		default:
			return 0
		}
		titles = append(titles, fields)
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
	words := slices.Clone(names)
	for i, name := range names {
		isMissing := isBlank(name) && i > 0 && len(columns[i]) > 0
		if i > 0 && isYear(name) && !areMostlyYears(columns[i]) { // a possible name, but no evidence
			words[i] = ""
		} else if isMissing || l.classifyValue(name) == classNumber {
			return false
		}
		recursAsValue = recursAsValue || slices.Contains(columns[i], name)
	}
	if l.areWordsAboveTypedValues(words, columns) {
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
