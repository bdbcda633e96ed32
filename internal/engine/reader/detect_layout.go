package reader

import (
	"bytes"
	"slices"
	"strings"
)

const (
	// fewestRecords is the minimum number of records to read from a sample, even if that exceeds the limit on
	// bytes.
	fewestRecords = 20
	// shortPreamble is the maximum number of lines by which a preamble may be longer than the table below it.
	shortPreamble = 8
	// longestPreamble is the maximum number of lines in a preamble, not counting comments.
	longestPreamble = 100
)

// shape describes a record that is not blank.
type shape struct {
	text   []byte
	end    int // where the record ends in the sample
	fields int
	filled int  // the number of fields, without trailing empty ones
	quoted int  // the number of quoted fields
	flawed bool // the record has invalid quoting
	spans  bool // the record spans several lines
	hash   bool // the record begins with #, and may be a comment
}

// layout describes where the table starts in a sample and how wide it is, when the sample is read in one dialect.
type layout struct {
	*Given
	text     []byte // the sample, after the lines that the job skips
	records  []shape
	first    int // the index of the header, or of the first record if there is none
	width    int
	comments bool // the table has lines that begin with #, and none of them could be a record
	types    *guessRules
}

func newLayout(given *Given, sample Sample, window int) *layout {
	l := &layout{Given: given, width: 1}
	l.scan(sample, window)
	plain := l.records
	if slices.ContainsFunc(plain, isHash) {
		plain = slices.DeleteFunc(slices.Clone(plain), isHash)
	}
	if len(plain) == 0 {
		l.width = l.widthOf(l.records)
		return l
	}
	if !l.HasSkip && (!l.HasHeader || l.Header) {
		plain = plain[l.preamble(plain):]
	}
	l.width = l.widthOf(plain)
	if !l.HasSkip {
		l.first = slices.IndexFunc(l.records, func(r shape) bool { return r.end == plain[0].end })
	}
	// A line that begins with # and has the table's width is a header or a record, not a comment, unless an
	// evident header follows it.
	above := func() bool { return l.first > 0 && l.records[l.first-1].hash && l.fits(l.records[l.first-1], l.width) }
	if above() && !l.hasEvidentHeader(plain) {
		for above() {
			l.first--
		}
	}
	l.comments = slices.ContainsFunc(l.records[l.first:], isHash) && !l.hasHashRecord()
	return l
}

func isHash(r shape) bool { return r.hash }

// scan finds the records in the first `window` bytes of the sample. It checks quotes strictly even for a lenient
// dialect, because quoting errors help to tell dialects apart.
func (l *layout) scan(sample Sample, window int) {
	d := l.Dialect
	d.Header = false
	d.Lenient = false
	start, _ := d.Head(sample.Text, true)
	l.text = sample.Text[start:]
	var r shape
	count := func(raw []byte, quoted bool) {
		r.fields++
		if len(raw) > 0 {
			r.filled = r.fields
		}
		if quoted {
			r.quoted++
		}
	}
	for at := 0; at < len(l.text) && (at < window || len(l.records) < fewestRecords); at = r.end {
		r = shape{}
		size, flaw := d.scanCSV(l.text[at:], sample.Whole, count)
		if size < 0 {
			return
		}
		r.text = l.text[at : at+size]
		r.end = at + size
		r.flawed = flaw != nil
		if flaw == ErrOpenQuote {
			r.fields++
		}
		r.spans = r.quoted > 0 && d.lineEnd(r.text, 0, true) < size
		r.hash = !l.HasComment && r.text[0] == '#'
		if !d.IsComment(r.text) && len(TrimLineEnd(r.text[d.skipIndent(r.text):])) > 0 {
			l.records = append(l.records, r)
		}
	}
}

// fits reports whether a record has the given number of fields, ignoring surplus empty fields.
func (l *layout) fits(r shape, width int) bool { return r.filled <= width && width <= r.fields }

// preamble returns the number of lines above a header. Each of these lines must have fewer fields than the header.
// They also must not look like a table: no two of them may have the same number of fields, unless that number is
// 1.
func (l *layout) preamble(records []shape) int {
	seen := map[int]bool{}
	widest := 0
	for i, r := range records[:min(len(records), longestPreamble)] {
		if i > 0 && r.fields > widest && l.beginsTable(records[i:], i, widest) {
			return i
		}
		if r.fields > 1 && seen[r.fields] {
			break
		}
		seen[r.fields] = true
		widest = max(widest, r.fields)
	}
	return 0
}

// beginsTable reports whether the records are a header followed by its rows. The length and width arguments
// describe the preamble above the records. If the values don't prove the header, as when all of them are text,
// stricter rules apply: no row may be bad, and there must be at least as many rows as preamble lines.
func (l *layout) beginsTable(records []shape, length, width int) bool {
	rows := 0
	for _, r := range records[1:] {
		if l.fits(r, records[0].fields) || l.NullPadding && r.fields > width && r.fields < records[0].fields {
			rows++
		}
	}
	if rows == 0 || 2*rows < len(records)-1 || length > rows+shortPreamble || records[0].flawed {
		return false
	}
	names, _ := l.Fields(records[0].text)
	if slices.ContainsFunc(names, func(name string) bool { return l.lookOf(name) == looksNumber }) &&
		!namesYears(names, l.columnsBelow(records, len(names))) {
		return false
	}
	header, evident := l.compareFirst(records)
	return evident || header && !isProse(names) && width == 1 && rows == len(records)-1 && rows >= length
}

// isProse reports whether the fields look like ordinary prose, because a space follows a delimiter, as in "Smith,
// John".
func isProse(fields []string) bool {
	return slices.ContainsFunc(fields, func(field string) bool { return strings.HasPrefix(field, " ") })
}

// widthOf returns the number of columns: the header's number of fields, or else the most common number among the
// records.
func (l *layout) widthOf(records []shape) int {
	if len(records) == 0 {
		return 1
	}
	usual, _ := usualWidth(records)
	if usual != records[0].fields {
		if header, _ := l.header(records); header {
			return records[0].fields
		}
	}
	return usual
}

// usualWidth returns the most common number of fields, and how many records have it.
func usualWidth(records []shape) (width, count int) {
	counts := map[int]int{}
	for _, r := range records {
		counts[r.fields]++
		if counts[r.fields] > count {
			width = r.fields
			count = counts[r.fields]
		}
	}
	return width, count
}

// body returns the header, if there is one, and the records.
func (l *layout) body() []shape {
	if l.comments {
		return slices.DeleteFunc(slices.Clone(l.records[l.first:]), isHash)
	}
	return l.records[l.first:]
}

// lost returns the number of records that are bad or in the preamble. Comments don't count.
func (l *layout) lost() (n int) {
	for i, r := range l.records {
		skipped := i < l.first
		if (skipped || r.flawed || !l.fits(r, l.width)) && !(r.hash && (skipped || l.comments)) {
			n++
		}
	}
	return n
}

// skip returns the number of lines up to the end of the preamble.
func (l *layout) skip() int {
	if l.first == 0 {
		return 0
	}
	return bytes.Count(l.text[:l.records[l.first-1].end], []byte{l.Newline()})
}

// hasTitle reports whether the preamble has a line that is not a comment.
func (l *layout) hasTitle() bool {
	return slices.ContainsFunc(l.records[:l.first], func(r shape) bool { return !r.hash })
}

// hasHashRecord reports whether a line of the table begins with # and could be a record.
func (l *layout) hasHashRecord() bool {
	return slices.ContainsFunc(l.records[l.first:], func(r shape) bool {
		return r.hash && (l.fits(r, l.width) || l.NullPadding && r.fields < l.width)
	})
}
