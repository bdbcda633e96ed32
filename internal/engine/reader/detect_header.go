package reader

import (
	"bytes"
	"slices"
	"strconv"
	"strings"
)

// headerRecords is the number of records with which the first line is compared, to decide whether it is a header.
const headerRecords = 64

// look is the rough kind of a value. Unlike a type, it ignores leading zeros and formats.
type look uint8

const (
	looksText look = iota
	looksNumber
	looksTime
	looksTruth
	looksLetter // t or f
	looks
)

// header reports whether the first record is a header. evident is true if the values prove the answer, and false
// if the answer is only a guess.
func (l *layout) header(records []shape) (is, evident bool) {
	switch {
	case l.HasHeader && !l.Header:
		return false, false
	case len(records) == 0:
		return true, false
	}
	is, evident = l.compareFirst(records)
	return is || l.HasHeader, evident
}

func (l *layout) hasEvidentHeader(records []shape) bool {
	_, evident := l.header(records)
	return evident
}

// compareFirst decides whether the first record is a header, by comparing each field with the values below it. The
// record is a header if a field is of a different kind than these values, such as a word above numbers. It is data
// if it has a number above numbers, or a time above times. If all columns are text, it is taken to be a header.
func (l *layout) compareFirst(records []shape) (is, evident bool) {
	width := records[0].fields
	// A single field above a wider table is not a header. It is a title that could not be skipped.
	if usual, count := usualWidth(records); width == 1 && usual > 1 && count > 1 && 10*count >= 9*(len(records)-1) {
		return false, false
	}
	names, _ := l.Fields(records[0].text)
	columns := l.columnsBelow(records, len(names))
	is = true
	if namesYears(names, columns) || numbersColumns(names, columns) {
		return true, true
	}
	for i, name := range names {
		own := l.lookOf(name)
		usual := l.usualLook(columns[i])
		switch {
		// An empty name is plausible above text, or above the row numbers that pandas writes in the first column.
		case l.isNull([]byte(name)):
			is = is && (usual == looksText || i == 0 && columns[0][0] == "0")
		case len(columns[i]) == 0:
			is = is && own != looksNumber && own != looksTime
		case usual == looksText:
		case own == usual:
			is = false
		// A name of a different kind proves a header, unless it also occurs among the values, as n/a might.
		case !slices.Contains(columns[i], name):
			return true, true
		}
	}
	return is, false
}

// columnsBelow returns the values below the first record, by column and without NULLs. It uses records of a
// different width only if no record has the right width.
func (l *layout) columnsBelow(records []shape, width int) [][]string {
	below := records[1:min(len(records), headerRecords)]
	good := func(r shape) bool { return !r.flawed && l.fits(r, width) }
	onlyGood := slices.ContainsFunc(below, good)
	columns := make([][]string, width)
	for _, r := range below {
		if onlyGood && !good(r) {
			continue
		}
		values, _ := l.Fields(r.text)
		for i, value := range values[:min(len(values), width)] {
			if !l.isNull([]byte(value)) {
				columns[i] = append(columns[i], value)
			}
		}
	}
	return columns
}

// namesYears reports whether the names end with two or more years in order, as in country,2024,2025. At least half
// of the values below each such name must be something other than years.
func namesYears(names []string, columns [][]string) bool {
	isYear := func(value string) bool {
		n, err := strconv.Atoi(strings.TrimSpace(value))
		return err == nil && len(strings.TrimSpace(value)) == 4 && 1800 <= n && n <= 2200
	}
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
		if others := slices.DeleteFunc(slices.Clone(columns[i]), isYear); 2*len(others) < len(columns[i]) {
			return false
		}
	}
	_, isNumber := parseNumeral([]byte(names[0]))
	return !isNumber
}

// numbersColumns reports whether the names are the default header that pandas writes: an empty name above the row
// numbers, followed by 0, 1 and so on.
func numbersColumns(names []string, columns [][]string) bool {
	for i, name := range names[min(1, len(names)):] {
		if name != strconv.Itoa(i) {
			return false
		}
	}
	return len(names) > 1 && names[0] == "" && len(columns[0]) > 0 && columns[0][0] == "0"
}

// usualLook returns the kind that more than half of the values have. If there is no such kind, it returns
// looksText.
func (l *layout) usualLook(values []string) look {
	var counts [looks]int
	for _, value := range values {
		own := l.lookOf(value)
		counts[own]++
		if 2*counts[own] > len(values) {
			return own
		}
	}
	return looksText
}

func (l *layout) lookOf(text string) look {
	value := bytes.TrimSpace([]byte(text))
	plain, _ := l.plainNumber(nil, value)
	_, number := parseNumeral(plain)
	_, truth := parseBoolean(value, false)
	switch {
	case number || isSpecialFloat(value):
		return looksNumber
	case truth && bytes.ContainsAny(value, "tfTF") && len(value) == 1:
		return looksLetter
	case truth && len(value) > 1:
		return looksTruth
	case bytes.ContainsAny(value, "0123456789") && l.rules().timeTypes(value, l.rules().all()) != 0:
		return looksTime
	}
	return looksText
}

// csvDates and csvTimestamps are the time formats that detection tries for CSV values.
var csvDates, csvTimestamps = usualFormats("DATE"), usualFormats("TIMESTAMP")

// rules returns the rules for guessing the column types.
func (l *layout) rules() *guessRules {
	if l.types != nil {
		return l.types
	}
	l.types = &guessRules{dialect: l.Dialect}
	add := func(typ, given string, usual []timeFormat) {
		if given != "" {
			l.types.first |= asFirstFormat << len(l.types.formats)
			usual = []timeFormat{{typ, given}}
		}
		l.types.formats = append(l.types.formats, usual...)
	}
	timestamp := "TIMESTAMP"
	if strings.Contains(strings.ToLower(l.TimestampFormat), "%z") {
		timestamp = TimestampTZ
	}
	add("DATE", l.DateFormat, csvDates)
	add(timestamp, l.TimestampFormat, csvTimestamps)
	return l.types
}

// StartsWithHeader reports whether a file has a header even though the table's dialect says that there is none. It
// looks at the columns of numbers, times and booleans. In each of these columns, the first record must have a word
// that doesn't occur among the column's values.
func (t *Table) StartsWithHeader(s Sample) bool {
	text := t.Records(s).Text
	l := t.leader
	names, _ := t.Fields(text[:max(t.End(text, true), 0)])
	if t.typed == nil {
		t.typed = map[int][]string{}
		for i, values := range l.columnsBelow(slices.Concat([]shape{{}}, l.body()), t.width) {
			if l.usualLook(values) != looksText {
				t.typed[i] = values
			}
		}
	}
	for i, values := range t.typed {
		if len(names) != t.width || l.isNull([]byte(names[i])) || l.lookOf(names[i]) != looksText || slices.Contains(values, names[i]) {
			return false
		}
	}
	return len(t.typed) > 0
}
