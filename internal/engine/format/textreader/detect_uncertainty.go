package textreader

import (
	"bytes"
	"slices"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"
)

// Detection always chooses a dialect, but some samples allow more than one reading. This file finds the cases that
// deserve a warning: an uncertain header, a second plausible delimiter, and a table that may begin further down. Its
// heuristics only supply these warnings, and never change the detected dialect.

// isHeaderUncertain reports whether it is uncertain that the sample's first record is a header. The arguments are the
// results of sampleLayout.detectHeader.
func (l *sampleLayout) isHeaderUncertain(isHeader, isProven bool) bool {
	records := l.tableRecords()
	if l.HasHeader || len(records) == 0 {
		return false
	}

	names, _ := l.SplitFields(records[0].text)
	columns := l.valuesBelowFirstRecord(records, len(names))
	if isHeaderOfYears(names, columns) || isPandasDefaultHeader(names, columns) {
		return false
	}

	// Look for fields that resemble column names (likeName), that also occur among the values below them (likeValue),
	// or that are numbers, times or booleans like those values (typedValue).
	var likeName, likeValue, typedValue bool
	for i, name := range names {
		switch columnClass := l.majorityValueClass(columns[i]); {
		case l.isNull([]byte(name)):
		case columnClass != classText:
			typedValue = typedValue || columnClass != classBooleanLetter && l.classifyValue(name) == columnClass
		case slices.Contains(columns[i], name):
			likeValue = true
		case l.classifyValue(name) == classText:
			likeName = likeName || IsCommonColumnName(name) || isHeader && differsFromColumnValues(strings.TrimSpace(name), columns[i])
		}
	}

	// The decision is uncertain if some evidence contradicts it, or if nothing supports a guessed header.
	switch {
	case isProven:
		return typedValue
	case isHeader:
		return likeValue || !likeName
	}
	return likeName && !likeValue
}

// samplesShareFirstRecord reports whether all samples begin with the same record, but differ after it.
func (t *dialectTrial) samplesShareFirstRecord() bool {
	first := t.sampleLayouts[0].tableRecords()
	differ := false
	for _, l := range t.sampleLayouts[1:] {
		other := l.tableRecords()
		if len(first) == 0 || len(other) == 0 || !bytes.Equal(TrimLineEnd(first[0].text), TrimLineEnd(other[0].text)) {
			return false
		}
		differ = differ || !bytes.Equal(l.text, t.sampleLayouts[0].text)
	}
	return differ
}

// commonColumnNames are common names for text columns.
var commonColumnNames = sync.OnceValue(func() []string {
	return strings.Fields(`address author category city code color comment company country customer date day department
description email event file first firstname gender group host id item key kind label language last lastname level line location
message name note path phone product region sex sku source state status street subject tag tags target text time timestamp title
type url user username value word zip`)
})

// IsCommonColumnName reports whether a field is a common name of a column, or ends like one: order_id,
// First Name.
func IsCommonColumnName(field string) bool {
	words := strings.FieldsFunc(strings.ToLower(field), func(c rune) bool { return c == ' ' || c == '_' })
	if len(words) > 1 {
		return slices.Contains([]string{"id", "name", "code", "date", "type"}, words[len(words)-1])
	}
	return len(words) == 1 && slices.Contains(commonColumnNames(), words[0])
}

// textStyleTests are tests of how a text is written. A column's name often gets a different result than all of the
// column's values.
var textStyleTests = []func(text string) bool{
	func(text string) bool { first, _ := utf8.DecodeRuneInString(text); return unicode.IsUpper(first) },
	func(text string) bool { return strings.ContainsFunc(text, unicode.IsLower) },
	func(text string) bool { return strings.ContainsFunc(text, unicode.IsDigit) },
	func(text string) bool { return strings.ContainsAny(text, "@/") },
	func(text string) bool { return strings.Contains(text, "_") },
}

// minValuesForHeaderEvidence is how many values are needed before equal lengths or repeated values count as evidence.
const minValuesForHeaderEvidence = 8

// differsFromColumnValues reports whether a field of the first record differs from the values below it, as a column
// name would. Either the field is written in a different style than all the values, or the values keep repeating and
// the field is not among them.
func differsFromColumnValues(field string, values []string) bool {
	all := func(are func(value string) bool) bool {
		return !slices.ContainsFunc(values, func(value string) bool { return !are(strings.TrimSpace(value)) })
	}
	if len(values) >= minValuesForHeaderEvidence {
		size := len(strings.TrimSpace(values[0]))
		distinct := slices.Compact(slices.Sorted(slices.Values(values)))
		sameSize := size != len(field) && all(func(value string) bool { return len(value) == size })
		// The values "keep repeating" if each distinct value occurs at least eight times on average.
		if sameSize || minValuesForHeaderEvidence*len(distinct) <= len(values) {
			return true
		}
	}

	return len(values) > 0 && slices.ContainsFunc(textStyleTests, func(has func(string) bool) bool {
		return all(func(value string) bool { return has(value) != has(field) })
	})
}

// rareDelimiters are delimiters that detection may suggest but never chooses, because values often contain them.
var rareDelimiters = []string{"\x01", "\x1f", "^", "~", "#", "§", "¦", "::"}

// proseDelimiters are rare delimiters that also occur in ordinary sentences.
var proseDelimiters = []string{WhitespaceDelimiter, ":"}

// FindRareDelimiter returns one of the rareDelimiters that occurs in a record, or "" if none does.
func FindRareDelimiter(record []byte) string {
	for _, delimiter := range rareDelimiters {
		if bytes.Index(record, []byte(delimiter)) > 0 {
			return delimiter
		}
	}
	return ""
}

// alternativeDelimiter returns a delimiter that fits the samples about as well as the best trial's; "" if
// there is none.
func (d *csvDetector) alternativeDelimiter(best *dialectTrial, trials []*dialectTrial) string {
	// The delimiter is certain if the job specifies it, or if it is a tab, because values rarely contain tabs.
	if d.HasDelimiter || best.Delimiter == "\t" && best.sampleLayouts[0].columnCount > 1 {
		return ""
	}

	if best.sampleLayouts[0].columnCount == 1 {
		return d.delimiterForSingleColumn(best)
	}

	for _, t := range trials {
		asGood := t.sampleLayouts[0].columnCount > 1 &&
			t.badOrSkippedCount <= best.badOrSkippedCount && t.quotedFieldCount >= best.quotedFieldCount
		if t.Delimiter != best.Delimiter && asGood && !d.isNumberSeparator(t.Delimiter) {
			return t.Delimiter
		}
	}
	return d.betterRareDelimiter(best.sampleLayouts[0])
}

// layoutWithDelimiter reads the start of the first sample with the given delimiter, and returns the resulting layout.
func (d *csvDetector) layoutWithDelimiter(delimiter string) *sampleLayout {
	options := d.UserCSVOptions
	options.Delimiter = delimiter
	options.Quote = '"'
	return newSampleLayout(&options, d.samples[0], min(d.windowBytes, detectionWindowBytes/8))
}

// betterRareDelimiter returns one of the rareDelimiters if it looks better than the chosen delimiter, and ""
// otherwise. It looks better if it fits every line, while the chosen delimiter loses records or gives fewer
// columns. The chosen delimiter may then really be part of the values.
func (d *csvDetector) betterRareDelimiter(chosen *sampleLayout) string {
	for _, delimiter := range rareDelimiters {
		if bytes.Index(chosen.records[0].text, []byte(delimiter)) <= 0 {
			continue
		}
		l := d.layoutWithDelimiter(delimiter)
		fitsAll := l.columnCount > 1 && l.countBadOrSkipped() == 0 && len(l.tableRecords()) == len(l.records)
		if fitsAll && len(l.records) > 1 && (chosen.countBadOrSkipped() > 0 || l.columnCount > chosen.columnCount) {
			return delimiter
		}
	}
	return ""
}

// delimiterForSingleColumn returns a delimiter that would turn a single column of text into a table, or "" if there is
// none. Spaces and colons also occur in sentences, so they qualify only if the table is aligned, or has numbers or
// times.
func (d *csvDetector) delimiterForSingleColumn(trial *dialectTrial) string {
	unsplit := trial.sampleLayouts[0]
	records := unsplit.tableRecords()
	if len(records) < 2 || unsplit.majorityValueClass(unsplit.valuesBelowFirstRecord(records, 1)[0]) != classText {
		return ""
	}

	for _, delimiter := range slices.Concat(rareDelimiters, proseDelimiters) {
		// Skip a character that starts the record, as in #ff0000 or ~/notes. It is probably part of the value.
		if delimiter != WhitespaceDelimiter && bytes.Index(records[0].text, []byte(delimiter)) == 0 {
			continue
		}
		// The delimiter must produce a table, and lose at most a tenth of the records.
		l := d.layoutWithDelimiter(delimiter)
		if l.columnCount < 2 || len(l.tableRecords()) < 2 || 10*l.countBadOrSkipped() > len(l.records) {
			continue
		}
		last := unsafeString(records[len(records)-1].text)
		if delimiter == "#" && (strings.Contains(last, " #") || strings.Contains(last, "://")) {
			continue // the # is probably part of a value, as in "Issue #7" or a URL
		}

		columns := l.valuesBelowFirstRecord(l.tableRecords(), l.columnCount)
		typed := slices.ContainsFunc(columns, func(values []string) bool { return l.majorityValueClass(values) != classText })
		aligned := slices.ContainsFunc(l.tableRecords(), func(r sampledRecord) bool {
			return strings.Contains(strings.TrimSpace(unsafeString(r.text)), "  ")
		})
		if typed || delimiter == WhitespaceDelimiter && aligned || !slices.Contains(proseDelimiters, delimiter) {
			return delimiter
		}
	}
	return ""
}

// alternativeSkipLines looks for a table that begins further down than the best trial's table. It returns the number of
// lines above that later table, or 0 if there is none. The result is only a suggestion. Detection doesn't skip these
// lines itself, because they outnumber the later table's lines, or look like a table too.
func (d *csvDetector) alternativeSkipLines(best *dialectTrial, trials []*dialectTrial) int {
	chosen := best.sampleLayouts[0]
	if d.HasSkip || len(chosen.records) == 0 {
		return 0
	}

	for _, t := range trials {
		// Consider the other delimiters only if the best one fits poorly.
		if l := t.sampleLayouts[0]; t == best || chosen.columnCount == 1 || best.badOrSkippedCount > 0 {
			if at := l.findSecondTableOffset(chosen); at > 0 {
				return bytes.Count(l.text[:at], []byte{l.Newline()})
			}
		}
	}
	return 0
}

// findSecondTableOffset looks for a second table that begins below the chosen table and reaches the sample's end. It
// returns the second table's offset, or 0. A second table must show two of three signs: a blank line above it, an
// obvious header, and more columns than the chosen table.
func (l *sampleLayout) findSecondTableOffset(chosen *sampleLayout) int {
	// Find where the final run of records with the same number of fields begins.
	from := len(l.records) - 1
	for from > 0 && l.records[from-1].fieldCount == l.records[from].fieldCount && !l.records[from-1].hasBadQuoting {
		from--
	}

	top := chosen.records[chosen.firstTableRecordIndex]
	for i := max(from, 1); i < min(len(l.records)-1, maxPreambleLines); i++ {
		r := l.records[i]
		at := r.endOffset - len(r.text)
		afterBlank := at > l.records[i-1].endOffset
		isWider := i == from && r.fieldCount > chosen.columnCount
		// Skip a record that overlaps or repeats the chosen table's first record, has one field, or shows neither sign.
		if at < top.endOffset || r.fieldCount < 2 || !afterBlank && !isWider || bytes.Equal(r.text, top.text) {
			continue
		}

		names, _ := l.SplitFields(r.text)
		hasValue := slices.ContainsFunc(names, func(name string) bool {
			return l.classifyValue(name) == classNumber || slices.Contains(commonNullSpellings, strings.ToLower(name))
		})
		if afterBlank && isWider && !looksLikeProse(names) || !hasValue && l.hasCertainHeader(l.records[i:]) {
			return at
		}
	}
	return 0
}

// commonNullSpellings has the words that programs write for a missing value, in lower case.
var commonNullSpellings = []string{"na", "n/a", "#n/a", "n.a.", "<na>", "nat", "null", "(null)", "none", "nil", `\n`, "missing", "-", "--", "?", "."}

// LooksLikeNull reports whether a text is a common way to write a missing value, such as n/a.
func LooksLikeNull(value string) bool {
	return slices.Contains(commonNullSpellings, strings.ToLower(strings.TrimSpace(value)))
}

// IsNumber reports whether a value is a number with the dialect's DecimalMark and ThousandsSeparator.
func (d *Dialect) IsNumber(value string) bool {
	normalized, _ := d.normalizeNumber(nil, []byte(strings.TrimSpace(value)))
	_, ok := parseNumberLiteral(normalized)
	return ok
}
