package textreader

import (
	"bytes"
	"cmp"
	"slices"
	"strings"
)

// This file finds the table within a CSV sample, for one candidate dialect. Exported files often have a preamble, which
// consists of titles or comments above the table:
//
//	Sales report        preamble
//	# exported in May   preamble
//	Total sales,        preamble: a title row, which a spreadsheet pads to the table's width
//	region,total        header, at firstTableRecordIndex
//	north,17            record
//
// A line that is mistaken for preamble is lost silently, so lines are skipped only if a convincing header follows them.

const (
	// minSampleRecords is the minimum number of records to read from a sample, even if that exceeds the limit on
	// bytes.
	minSampleRecords = 20
	// maxPreambleLinesOverRows is the maximum number of lines by which a preamble may be longer than the table below
	// it.
	maxPreambleLinesOverRows = 8
	// maxPreambleLines is the maximum number of lines in a preamble, not counting comments.
	maxPreambleLines = 100
)

// sampledRecord describes a record that is not blank.
type sampledRecord struct {
	text              []byte
	endOffset         int // where the record ends in the sample
	fieldCount        int
	trimmedFieldCount int  // the number of fields, without trailing empty ones
	quotedFieldCount  int  // the number of quoted fields
	hasBadQuoting     bool // the record has invalid quoting
	isMultiline       bool // the record spans several lines
	startsWithHash    bool // the record begins with #, and may be a comment
}

// sampleLayout describes where the table starts in a sample and how wide it is, when the sample is read in one dialect.
type sampleLayout struct {
	*UserCSVOptions
	text                  []byte // the sample, after the lines that the job skips
	records               []sampledRecord
	firstTableRecordIndex int // the index of the header, or of the first record if there is none
	columnCount           int
	hasCommentLines       bool // the table has lines that begin with #, and none of them could be a record
	cachedRules           *inferenceRules
}

// newSampleLayout analyzes roughly the first window bytes of a sample.
func newSampleLayout(specified *UserCSVOptions, sample Sample, window int) *sampleLayout {
	l := &sampleLayout{UserCSVOptions: specified, columnCount: 1}
	l.scanRecords(sample, window)

	// Find the table while ignoring the lines that may be comments.
	withoutHash := l.records
	if slices.ContainsFunc(withoutHash, startsWithHash) {
		withoutHash = slices.DeleteFunc(slices.Clone(withoutHash), startsWithHash)
	}
	if len(withoutHash) == 0 {
		l.columnCount = l.inferColumnCount(l.records)
		return l
	}

	if !l.HasSkip && (!l.HasHeader || l.Header) {
		withoutHash = withoutHash[cmp.Or(l.countTitleRows(withoutHash), l.countPreambleLines(withoutHash)):]
	}
	l.columnCount = l.inferColumnCount(withoutHash)
	if !l.HasSkip {
		l.firstTableRecordIndex = slices.IndexFunc(l.records, func(r sampledRecord) bool { return r.endOffset == withoutHash[0].endOffset })
	}

	// A line that begins with # and has the table's width is a header or a record, not a comment, unless a
	// certain header follows it.
	hasHashRecordAbove := func() bool {
		if l.firstTableRecordIndex <= 0 {
			return false
		}
		above := l.records[l.firstTableRecordIndex-1]
		return above.startsWithHash && l.hasFieldCount(above, l.columnCount)
	}
	if hasHashRecordAbove() && !l.hasCertainHeader(withoutHash) {
		for hasHashRecordAbove() {
			l.firstTableRecordIndex--
		}
	}
	l.hasCommentLines = slices.ContainsFunc(l.records[l.firstTableRecordIndex:], startsWithHash) && !l.hasRecordStartingWithHash()
	return l
}

func startsWithHash(r sampledRecord) bool { return r.startsWithHash }

// scanRecords finds the records in the first `window` bytes of the sample. It checks quotes strictly even for a lenient
// dialect, because quoting errors help to tell dialects apart.
func (l *sampleLayout) scanRecords(sample Sample, window int) {
	d := l.Dialect
	d.Header = false
	d.Lenient = false
	start, _ := d.ScanHeader(sample.Text, true)
	l.text = sample.Text[start:]

	var r sampledRecord
	count := func(raw []byte, quoted bool) {
		r.fieldCount++
		if len(raw) > 0 {
			r.trimmedFieldCount = r.fieldCount
		}
		if quoted {
			r.quotedFieldCount++
		}
	}

	for at := 0; at < len(l.text) && (at < window || len(l.records) < minSampleRecords); at = r.endOffset {
		r = sampledRecord{}
		size, quoteErr := d.scanCSVRecord(l.text[at:], sample.IsWholeFile, count)
		if size < 0 {
			return
		}

		r.text = l.text[at : at+size]
		r.endOffset = at + size
		r.hasBadQuoting = quoteErr != nil
		if quoteErr == ErrUnclosedQuote {
			r.fieldCount++
		}
		r.isMultiline = r.quotedFieldCount > 0 && d.lineEnd(r.text, 0, true) < size
		r.startsWithHash = !l.HasComment && r.text[0] == '#'
		if !d.IsComment(r.text) && !d.IsBlankLine(r.text) {
			l.records = append(l.records, r)
		}
	}
}

// hasFieldCount reports whether a record has the given number of fields, ignoring surplus empty fields.
func (l *sampleLayout) hasFieldCount(r sampledRecord, width int) bool {
	return r.trimmedFieldCount <= width && width <= r.fieldCount
}

// countPreambleLines returns the number of lines above a header. Each of these lines must have fewer fields than the
// header. They also must not look like a table: no two of them may have the same number of fields, unless that number
// is 1.
func (l *sampleLayout) countPreambleLines(records []sampledRecord) int {
	seen := map[int]bool{}
	widest := 0
	for i, r := range records[:min(len(records), maxPreambleLines)] {
		if i > 0 && r.fieldCount > widest && l.startsWithHeaderAndRows(records[i:], i, widest) {
			return i
		}
		if r.fieldCount > 1 && seen[r.fieldCount] {
			break
		}
		seen[r.fieldCount] = true
		widest = max(widest, r.fieldCount)
	}
	return 0
}

// startsWithHeaderAndRows reports whether the records are a header followed by its rows. preambleLines and
// preambleWidth describe the preamble above the records. If the values don't prove the header, as when all of them are
// text, stricter rules apply: no row may be bad, and there must be at least as many rows as preamble lines.
func (l *sampleLayout) startsWithHeaderAndRows(records []sampledRecord, preambleLines, preambleWidth int) bool {
	rows := 0
	for _, r := range records[1:] {
		needsPadding := l.NullPadding && r.fieldCount > preambleWidth && r.fieldCount < records[0].fieldCount
		if l.hasFieldCount(r, records[0].fieldCount) || needsPadding {
			rows++
		}
	}

	// At least half of the records must fit the header, and the preamble must not be much longer than the table.
	if rows == 0 || 2*rows < len(records)-1 || preambleLines > rows+maxPreambleLinesOverRows || records[0].hasBadQuoting {
		return false
	}

	// A number is not a plausible column name, unless it is a year.
	names, _ := l.SplitFields(records[0].text)
	if slices.ContainsFunc(names, func(name string) bool { return l.classifyValue(name) == classNumber }) &&
		!isHeaderOfYears(names, l.valuesBelowFirstRecord(records, len(names))) {
		return false
	}

	header, isCertain := l.compareFirstRecordToRest(records)
	meetsStricterRules := preambleWidth == 1 && rows == len(records)-1 && rows >= preambleLines
	return isCertain || header && !looksLikeProse(names) && meetsStricterRules
}

// looksLikeProse reports whether the fields look like ordinary prose, because a space follows a delimiter, as in
// "Smith, John".
func looksLikeProse(fields []string) bool {
	return slices.ContainsFunc(fields, func(field string) bool { return strings.HasPrefix(field, " ") })
}

// inferColumnCount returns the number of columns: the header's number of fields, or else the most common number among
// the records.
func (l *sampleLayout) inferColumnCount(records []sampledRecord) int {
	if len(records) == 0 {
		return 1
	}
	commonWidth, _ := mostCommonFieldCount(records)
	if commonWidth != records[0].fieldCount {
		if header, _ := l.detectHeader(records); header {
			return records[0].fieldCount
		}
	}
	return commonWidth
}

// mostCommonFieldCount returns the most common number of fields, and how many records have it.
func mostCommonFieldCount(records []sampledRecord) (width, count int) {
	counts := map[int]int{}
	for _, r := range records {
		counts[r.fieldCount]++
		if counts[r.fieldCount] > count {
			width = r.fieldCount
			count = counts[r.fieldCount]
		}
	}
	return width, count
}

// tableRecords returns the header, if there is one, and the records.
func (l *sampleLayout) tableRecords() []sampledRecord {
	if l.hasCommentLines {
		return slices.DeleteFunc(slices.Clone(l.records[l.firstTableRecordIndex:]), startsWithHash)
	}
	return l.records[l.firstTableRecordIndex:]
}

// countBadOrSkipped returns the number of records that are bad or in the preamble. Comments don't count, and
// neither do title rows of the table's width, because they confirm the delimiter.
func (l *sampleLayout) countBadOrSkipped() (n int) {
	for i, r := range l.records {
		skipped := i < l.firstTableRecordIndex
		isLost := skipped || r.hasBadQuoting || !l.hasFieldCount(r, l.columnCount)
		isComment := r.startsWithHash && (skipped || l.hasCommentLines)
		isTitleRow := skipped && r.fieldCount == l.columnCount
		if isLost && !isComment && !isTitleRow {
			n++
		}
	}
	return n
}

// linesToSkip returns the number of lines up to the end of the preamble.
func (l *sampleLayout) linesToSkip() int {
	if l.firstTableRecordIndex == 0 {
		return 0
	}
	return bytes.Count(l.text[:l.records[l.firstTableRecordIndex-1].endOffset], []byte{l.Newline()})
}

// hasNonCommentPreamble reports whether the preamble has a line that is not a comment.
func (l *sampleLayout) hasNonCommentPreamble() bool {
	return slices.ContainsFunc(l.records[:l.firstTableRecordIndex], func(r sampledRecord) bool { return !r.startsWithHash })
}

// hasRecordStartingWithHash reports whether a line of the table begins with # and could be a record.
func (l *sampleLayout) hasRecordStartingWithHash() bool {
	return slices.ContainsFunc(l.records[l.firstTableRecordIndex:], func(r sampledRecord) bool {
		return r.startsWithHash && (l.hasFieldCount(r, l.columnCount) || l.NullPadding && r.fieldCount < l.columnCount)
	})
}
