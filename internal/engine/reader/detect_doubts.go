package reader

import (
	"bytes"
	"slices"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"
)

// doubtsHeader reports whether it is uncertain that the sample's first record is a header. The arguments are the
// results of layout.header.
func (l *layout) doubtsHeader(is, evident bool) bool {
	records := l.body()
	if l.HasHeader || len(records) == 0 {
		return false
	}
	names, _ := l.Fields(records[0].text)
	columns := l.columnsBelow(records, len(names))
	if namesYears(names, columns) || numbersColumns(names, columns) {
		return false
	}
	var likeName, likeValue, typedValue bool
	for i, name := range names {
		switch usual := l.usualLook(columns[i]); {
		case l.isNull([]byte(name)):
		case usual != looksText:
			typedValue = typedValue || usual != looksLetter && l.lookOf(name) == usual
		case slices.Contains(columns[i], name):
			likeValue = true
		case l.lookOf(name) == looksText:
			likeName = likeName || isUsualName(name) || is && standsOut(strings.TrimSpace(name), columns[i])
		}
	}
	switch {
	case evident:
		return typedValue
	case is:
		return likeValue || !likeName
	}
	return likeName && !likeValue
}

// sameFirstRecords reports whether all samples begin with the same record, but differ after it.
func (t *trial) sameFirstRecords() bool {
	first := t.layouts[0].body()
	differ := false
	for _, l := range t.layouts[1:] {
		other := l.body()
		if len(first) == 0 || len(other) == 0 || !bytes.Equal(TrimLineEnd(first[0].text), TrimLineEnd(other[0].text)) {
			return false
		}
		differ = differ || !bytes.Equal(l.text, t.layouts[0].text)
	}
	return differ
}

// usualNames are common names for text columns.
var usualNames = sync.OnceValue(func() []string {
	return strings.Fields(`address author category city code color comment company country customer date day department
description email event file first firstname gender group host id item key kind label language last lastname level line location
message name note path phone product region sex sku source state status street subject tag tags target text time timestamp title
type url user username value word zip`)
})

// isUsualName reports whether a field is a common name of a column, or ends like one: order_id,
// First Name.
func isUsualName(field string) bool {
	words := strings.FieldsFunc(strings.ToLower(field), func(c rune) bool { return c == ' ' || c == '_' })
	if len(words) > 1 {
		return slices.Contains([]string{"id", "name", "code", "date", "type"}, words[len(words)-1])
	}
	return len(words) == 1 && slices.Contains(usualNames(), words[0])
}

// textTraits are tests of how a text is written. A column's name often gets a different result than all of the
// column's values.
var textTraits = []func(text string) bool{
	func(text string) bool { first, _ := utf8.DecodeRuneInString(text); return unicode.IsUpper(first) },
	func(text string) bool { return strings.ContainsFunc(text, unicode.IsLower) },
	func(text string) bool { return strings.ContainsFunc(text, unicode.IsDigit) },
	func(text string) bool { return strings.ContainsAny(text, "@/") },
	func(text string) bool { return strings.Contains(text, "_") },
}

// manyValues is how many values are needed before equal lengths or repeated values count as evidence.
const manyValues = 8

// standsOut reports whether a field of the first record differs from the values below it, as a column name would.
// Either the field is written in a different style than all the values, or the values keep repeating and the field
// is not among them.
func standsOut(field string, values []string) bool {
	all := func(are func(value string) bool) bool {
		return !slices.ContainsFunc(values, func(value string) bool { return !are(strings.TrimSpace(value)) })
	}
	if len(values) >= manyValues {
		size := len(strings.TrimSpace(values[0]))
		distinct := slices.Compact(slices.Sorted(slices.Values(values)))
		sameSize := size != len(field) && all(func(value string) bool { return len(value) == size })
		if sameSize || manyValues*len(distinct) <= len(values) {
			return true
		}
	}
	return len(values) > 0 && slices.ContainsFunc(textTraits, func(has func(string) bool) bool {
		return all(func(value string) bool { return has(value) != has(field) })
	})
}

// rareDelimiters are delimiters that detection may suggest but never chooses, because values often contain them.
var rareDelimiters = []string{"\x01", "\x1f", "^", "~", "#", "§", "¦", "::"}

// proseDelimiters are rare delimiters that also occur in ordinary sentences.
var proseDelimiters = []string{Whitespace, ":"}

// RareDelimiterIn returns one of the rareDelimiters that occurs in a record, or "" if none does.
func RareDelimiterIn(record []byte) string {
	for _, delimiter := range rareDelimiters {
		if bytes.Index(record, []byte(delimiter)) > 0 {
			return delimiter
		}
	}
	return ""
}

// otherDelimiter returns a delimiter that fits the samples about as well as the best trial's; "" if
// there is none.
func (d *detector) otherDelimiter(best *trial, trials []*trial) string {
	// The delimiter is certain if the job gives it, or if it is a tab, because values rarely contain tabs.
	if d.HasDelimiter || best.Delimiter == "\t" && best.layouts[0].width > 1 {
		return ""
	}
	if best.layouts[0].width == 1 {
		return d.rareDelimiter(best)
	}
	for _, t := range trials {
		asGood := t.layouts[0].width > 1 && t.lost <= best.lost && t.quoted >= best.quoted
		if t.Delimiter != best.Delimiter && asGood && !d.inNumbers(t.Delimiter) {
			return t.Delimiter
		}
	}
	return d.betterDelimiter(best.layouts[0])
}

// layoutWith reads the start of the first sample with the given delimiter, and returns the resulting layout.
func (d *detector) layoutWith(delimiter string) *layout {
	given := d.Given
	given.Delimiter = delimiter
	given.Quote = '"'
	return newLayout(&given, d.samples[0], min(d.window, windowBytes/8))
}

// betterDelimiter returns one of the rareDelimiters if it looks better than the chosen delimiter, and ""
// otherwise. It looks better if it fits every line, while the chosen delimiter loses records or gives fewer
// columns. The chosen delimiter may then really be part of the values.
func (d *detector) betterDelimiter(chosen *layout) string {
	for _, delimiter := range rareDelimiters {
		if bytes.Index(chosen.records[0].text, []byte(delimiter)) <= 0 {
			continue
		}
		l := d.layoutWith(delimiter)
		fitsAll := l.width > 1 && l.lost() == 0 && len(l.body()) == len(l.records)
		if fitsAll && len(l.records) > 1 && (chosen.lost() > 0 || l.width > chosen.width) {
			return delimiter
		}
	}
	return ""
}

// rareDelimiter returns a delimiter that would turn a single column of text into a table, or "" if there is none.
// Spaces and colons also occur in sentences, so they qualify only if the table is aligned, or has numbers or
// times.
func (d *detector) rareDelimiter(one *trial) string {
	whole := one.layouts[0]
	records := whole.body()
	if len(records) < 2 || whole.usualLook(whole.columnsBelow(records, 1)[0]) != looksText {
		return ""
	}
	for _, delimiter := range slices.Concat(rareDelimiters, proseDelimiters) {
		// Skip a character that starts the record, as in #ff0000 or ~/notes. It is probably part of the value.
		if delimiter != Whitespace && bytes.Index(records[0].text, []byte(delimiter)) == 0 {
			continue
		}
		l := d.layoutWith(delimiter)
		if l.width < 2 || len(l.body()) < 2 || 10*l.lost() > len(l.records) {
			continue
		}
		if last := asString(records[len(records)-1].text); delimiter == "#" && (strings.Contains(last, " #") || strings.Contains(last, "://")) {
			continue // the # is probably part of a value, as in "Issue #7" or a URL
		}
		typed := slices.ContainsFunc(
			l.columnsBelow(l.body(), l.width), func(values []string) bool { return l.usualLook(values) != looksText },
		)
		aligned := slices.ContainsFunc(l.body(), func(r shape) bool { return strings.Contains(strings.TrimSpace(asString(r.text)), "  ") })
		if typed || delimiter == Whitespace && aligned || !slices.Contains(proseDelimiters, delimiter) {
			return delimiter
		}
	}
	return ""
}

// otherSkip looks for a table that begins further down than the best trial's table. It returns the number of lines
// above that later table, or 0 if there is none. The result is only a suggestion. Detection doesn't skip these
// lines itself, because they outnumber the later table's lines, or look like a table too.
func (d *detector) otherSkip(best *trial, trials []*trial) int {
	chosen := best.layouts[0]
	if d.HasSkip || len(chosen.records) == 0 {
		return 0
	}
	for _, t := range trials {
		if l := t.layouts[0]; t == best || chosen.width == 1 || best.lost > 0 {
			if at := l.laterTable(chosen); at > 0 {
				return bytes.Count(l.text[:at], []byte{l.Newline()})
			}
		}
	}
	return 0
}

// laterTable looks for a second table that begins below the chosen table and reaches the sample's end. It returns
// the second table's offset, or 0. A second table must show two of three signs: a blank line above it, an obvious
// header, and more columns than the chosen table.
func (l *layout) laterTable(chosen *layout) int {
	// Find where the final run of records with the same number of fields begins.
	from := len(l.records) - 1
	for from > 0 && l.records[from-1].fields == l.records[from].fields && !l.records[from-1].flawed {
		from--
	}
	top := chosen.records[chosen.first]
	for i := max(from, 1); i < min(len(l.records)-1, longestPreamble); i++ {
		r := l.records[i]
		at := r.end - len(r.text)
		afterBlank := at > l.records[i-1].end
		isWider := i == from && r.fields > chosen.width
		if at < top.end || r.fields < 2 || !afterBlank && !isWider || bytes.Equal(r.text, top.text) {
			continue
		}
		names, _ := l.Fields(r.text)
		hasValue := slices.ContainsFunc(names, func(name string) bool {
			return l.lookOf(name) == looksNumber || slices.Contains(nullWords, strings.ToLower(name))
		})
		if afterBlank && isWider && !isProse(names) || !hasValue && l.hasEvidentHeader(l.records[i:]) {
			return at
		}
	}
	return 0
}

// nullWords has the words that programs write for a missing value, in lower case.
var nullWords = []string{"na", "n/a", "#n/a", "n.a.", "<na>", "nat", "null", "(null)", "none", "nil", `\n`, "missing", "-", "--", "?", "."}

// MeansNull reports whether a text is a common way to write a missing value, such as n/a.
func MeansNull(value string) bool {
	return slices.Contains(nullWords, strings.ToLower(strings.TrimSpace(value)))
}

// IsNumber reports whether a value is a number with the dialect's DecimalMark and Thousands.
func (d *Dialect) IsNumber(value string) bool {
	plain, _ := d.plainNumber(nil, []byte(strings.TrimSpace(value)))
	_, ok := parseNumeral(plain)
	return ok
}
