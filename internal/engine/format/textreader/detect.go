package textreader

import (
	"bytes"
	"cmp"
	"math"
	"regexp"
	"slices"
)

// This file detects the dialect of CSV files from samples of their first bytes. It works by trial:
//
//  1. Decide how lines end, and choose the sample that will show whether there is a header.
//  2. For each candidate delimiter, read the start of every sample, and keep the quote and escape characters that lose
//     the fewest records. The outcome is a dialectTrial.
//  3. Choose the best trial with compareTrials, and record the plausible alternatives for warnings.
//  4. Derive the header, the preamble (the lines above the table) and the comment character from that trial.
//
// Column types are inferred afterwards, by CSVDetection.AddSample.

// Sample is the start of a file's text. For CSV, it ends at the end of a line.
type Sample struct {
	Text []byte
	// IsWholeFile means that Text is all of the file.
	IsWholeFile bool
}

// UserCSVOptions holds the CSV options that a job specifies. Detection doesn't change them.
type UserCSVOptions struct {
	// Dialect holds the values that the job specifies. Detection may fill in a field only if the field has a Has
	// flag below and that flag is false.
	Dialect
	// These flags say which fields of Dialect the job specifies.
	HasDelimiter, HasQuote, HasEscape, HasComment, HasLineEnd, HasSkip, HasHeader bool
	// DateFormat and TimestampFormat are strptime formats. If set, they replace the default formats that detection
	// tries in addition to ISO 8601.
	DateFormat, TimestampFormat string
}

// candidateDelimiters are the delimiters that detection tries. In a tie, the earlier one wins.
var candidateDelimiters = []string{",", "|", ";", "\t"}

// excelSepLinePattern matches a first line such as "sep=;", with which Excel declares a file's delimiter.
var excelSepLinePattern = regexp.MustCompile(`^sep=([,|;\t])[\r\n]`)

// detectionWindowBytes is roughly how many bytes of a sample are used to test each delimiter.
const detectionWindowBytes = 64 << 10

// DetectCSV finds one dialect for the samples of one or more files. It always returns a result. Records that don't
// fit the dialect become bad records when they are read.
func DetectCSV(samples []Sample, specified UserCSVOptions) *CSVDetection {
	d := csvDetector{UserCSVOptions: specified, samples: slices.Clone(samples), windowBytes: detectionWindowBytes / len(samples)}
	d.Format = CSV
	if !d.HasLineEnd {
		d.LinesEndInCR = linesEndInCR(samples)
	}
	if m := excelSepLinePattern.FindSubmatch(samples[0].Text); m != nil && !d.HasSkip {
		d.SkipLines = 1
		d.HasSkip = true
		d.HasDelimiter = true
		if !specified.HasDelimiter {
			d.Delimiter = string(m[1])
		}
	}

	// Move the sample that decides whether there is a header to the front. Prefer a sample with at least two lines,
	// because one line is weak evidence.
	firstSampleWithLines := func(lines int) int {
		return slices.IndexFunc(samples, func(s Sample) bool {
			return bytes.Count(bytes.TrimSpace(s.Text), []byte{d.Newline()})+1 >= d.SkipLines+lines
		})
	}
	headerSample := firstSampleWithLines(2)
	if headerSample < 0 {
		headerSample = max(firstSampleWithLines(1), 0)
	}
	d.samples[0], d.samples[headerSample] = samples[headerSample], samples[0]

	var trials []*dialectTrial
	for _, delimiter := range d.delimitersToTry() {
		trials = append(trials, d.tryQuotes(delimiter))
	}
	best := slices.MaxFunc(trials, d.compareTrials)
	otherDelimiter := d.alternativeDelimiter(best, trials)
	otherSkipLines := d.alternativeSkipLines(best, trials)
	if d.needsFullSampleScan(best) {
		d.windowBytes = math.MaxInt
		best = d.tryQuotes(best.Delimiter)
	}

	det := d.buildDetection(best)
	det.HeaderSampleIndex = headerSample
	det.AlternativeDelimiter = otherDelimiter
	det.AlternativeSkipLines = otherSkipLines
	return det
}

// csvDetector tries dialects on samples.
type csvDetector struct {
	UserCSVOptions
	samples     []Sample
	windowBytes int // how many bytes of each sample are read
}

// dialectTrial is the result of reading the samples in one dialect.
type dialectTrial struct {
	Dialect
	sampleLayouts      []*sampleLayout // one for each sample
	badOrSkippedCount  int             // the number of records that are bad or skipped
	badQuotingCount    int             // the number of records with invalid quoting
	quotedFieldCount   int             // the number of quoted fields in records with valid quoting
	hasMultilineRecord bool            // a record has several lines
	totalColumnCount   int             // the number of columns, summed over all samples
}

var quotedFieldPattern = regexp.MustCompile(`(^|[,|;\t\r\n])(?:"[^"]*")+`)

// linesEndInCR reports whether lines end in a lone carriage return. That must be true of the first line and of
// most other lines. Line breaks inside quotes don't count.
func linesEndInCR(samples []Sample) bool {
	votes := 0
	for _, s := range samples {
		text := s.Text[:min(len(s.Text), detectionWindowBytes+max(bytes.IndexByte(s.Text, '\r'), 0))]
		// Fast path: the text has no lone carriage return, so there is no need to look for quotes.
		if bytes.Count(text, []byte("\r")) == bytes.Count(text, []byte("\r\n")) {
			votes -= min(bytes.Count(text, []byte("\n")), 1)
			continue
		}

		// Replace quoted fields by a placeholder, and let the sample vote for its more frequent line end.
		text = quotedFieldPattern.ReplaceAll(text, []byte("${1}x"))
		first, _, _ := bytes.Cut(text, []byte("\n"))
		lines := bytes.Count(text, []byte("\n"))
		loneCRs := 0
		if bytes.IndexByte(TrimLineEnd(first), '\r') >= 0 {
			for line := range bytes.Lines(text) {
				loneCRs += bytes.Count(TrimLineEnd(line), []byte("\r"))
			}
		}
		if lines == 0 {
			loneCRs = bytes.Count(text, []byte("\r"))
		}
		votes += cmp.Compare(loneCRs, lines)
	}
	return votes > 0
}

func (d *csvDetector) anySampleContains(s string) bool {
	return slices.ContainsFunc(d.samples, func(sample Sample) bool { return bytes.Contains(sample.Text, []byte(s)) })
}

// delimitersToTry returns the candidate delimiters that occur in the samples. It also adds one candidate that doesn't
// occur, to test the possibility that each line is a single field.
func (d *csvDetector) delimitersToTry() (list []string) {
	if d.HasDelimiter {
		return []string{d.Delimiter}
	}

	hasAbsentCandidate := false
	for _, delimiter := range candidateDelimiters {
		c := delimiter[0]
		occurs := d.anySampleContains(delimiter)
		// Skip a character that the job uses as its quote or comment, or in numbers if the first line is a single
		// field.
		if c != d.Quote && c != d.Comment && (occurs || !hasAbsentCandidate) &&
			!(d.isNumberSeparator(delimiter) && d.startsWithOneField(c)) {
			list = append(list, delimiter)
			hasAbsentCandidate = hasAbsentCandidate || !occurs
		}
	}

	// No candidate is left, because the job's options give each of them another meaning.
	if len(list) == 0 {
		return []string{"\x1f"} // ASCII's unit separator, which text rarely contains
	}
	return list
}

func (d *csvDetector) isNumberSeparator(delimiter string) bool {
	return delimiter[0] == d.DecimalMark || delimiter[0] == d.ThousandsSeparator
}

// startsWithOneField reports whether the first line looks like a single field: either the whole line is a number,
// or it doesn't contain the delimiter.
func (d *csvDetector) startsWithOneField(delimiter byte) bool {
	text := d.samples[0].Text
	headerless := d.Dialect
	headerless.Header = false
	start, _ := headerless.ScanHeader(text, true)
	first := bytes.TrimSpace(text[start:d.lineEnd(text, start, true)])
	types, _ := d.candidateNumberTypes(first)
	return types != 0 || bytes.IndexByte(first, delimiter) < 0
}

// tryQuotes tries different quote and escape characters with one delimiter, and returns the best result. It
// defaults to the quotes of RFC 4180, even if the samples contain no quotes.
func (d *csvDetector) tryQuotes(delimiter string) *dialectTrial {
	if d.HasQuote {
		return d.tryEscapes(delimiter, d.Quote)
	}

	best := d.tryEscapes(delimiter, '"')
	if d.anySampleContains("'") {
		// Apostrophes are common in text, so single quotes must either rescue records or be harmless.
		single := d.tryEscapes(delimiter, '\'')
		harmless := single.badOrSkippedCount == best.badOrSkippedCount && best.quotedFieldCount == 0 && !single.hasMultilineRecord
		if single.quotedFieldCount > single.badQuotingCount && (single.badOrSkippedCount < best.badOrSkippedCount || harmless) {
			return single
		}
	}

	// Consider turning quoting off only if records with invalid quoting outnumber the quoted fields. One broken
	// record must not turn the quotes of all other records into text.
	if best.badQuotingCount > best.quotedFieldCount && !d.Lenient {
		if none := d.tryDialect(delimiter, 0, 0); none.badOrSkippedCount < best.badOrSkippedCount {
			return none
		}
	}
	return best
}

// tryEscapes tries a backslash as the escape character if the samples contain one before a quote, and keeps it only if
// fewer records are lost.
func (d *csvDetector) tryEscapes(delimiter string, quote byte) *dialectTrial {
	best := d.tryDialect(delimiter, quote, d.Escape)
	if !d.HasEscape && quote != 0 && best.badOrSkippedCount > 0 && d.anySampleContains(string([]byte{'\\', quote})) {
		if escaped := d.tryDialect(delimiter, quote, '\\'); escaped.badOrSkippedCount < best.badOrSkippedCount {
			return escaped
		}
	}
	return best
}

// tryDialect reads all samples in one dialect, and counts how well they fit it.
func (d *csvDetector) tryDialect(delimiter string, quote, escape byte) *dialectTrial {
	options := d.UserCSVOptions
	options.Delimiter = delimiter
	options.Quote = quote
	options.Escape = escape
	t := &dialectTrial{Dialect: options.Dialect}

	for _, s := range d.samples {
		l := newSampleLayout(&options, s, d.windowBytes)
		t.sampleLayouts = append(t.sampleLayouts, l)
		t.badOrSkippedCount += l.countBadOrSkipped()
		t.totalColumnCount += l.columnCount
		for _, r := range l.records {
			if r.hasBadQuoting {
				t.badQuotingCount++
			} else {
				t.quotedFieldCount += r.quotedFieldCount
				t.hasMultilineRecord = t.hasMultilineRecord || r.isMultiline
			}
		}
	}
	return t
}

// compareTrials returns a positive number if trial a has a better delimiter than trial b. A delimiter that gives
// several columns and some bad records beats one that gives a single column and no bad records.
func (d *csvDetector) compareTrials(a, b *dialectTrial) int {
	count := func(is bool) int {
		if is {
			return 1
		}
		return 0
	}

	// The criteria are in order of importance; the first on which the trials differ decides.
	return cmp.Or(
		min(a.sampleLayouts[0].columnCount, 2)-min(b.sampleLayouts[0].columnCount, 2), // more than one column
		b.badOrSkippedCount-a.badOrSkippedCount,
		a.quotedFieldCount-b.quotedFieldCount,
		count(d.isNumberSeparator(b.Delimiter))-count(d.isNumberSeparator(a.Delimiter)), // not also used inside numbers
		cmp.Compare(a.nonTextFieldFraction(), b.nonTextFieldFraction()),
		a.totalColumnCount-b.totalColumnCount,
		// Prefer tabs and semicolons: values rarely contain them, but often contain commas.
		count(a.Delimiter == "\t" || a.Delimiter == ";" && a.nonTextFieldFraction() > 0),
	)
}

// nonTextFieldFraction returns the fraction of fields that are not plain text, such as numbers and times, in the first
// sample's last record. A wrong delimiter gives a low fraction, because it leaves such values joined to other
// text.
func (t *dialectTrial) nonTextFieldFraction() float64 {
	l := t.sampleLayouts[0]
	if len(l.records) == 0 {
		return 0
	}
	values, _ := l.SplitFields(l.records[len(l.records)-1].text)
	typed := 0
	for _, value := range values[:min(len(values), headerComparisonRecords)] {
		if l.classifyValue(value) != classText {
			typed++
		}
	}
	return float64(typed) / float64(max(min(len(values), headerComparisonRecords), 1))
}

// needsFullSampleScan reports whether detection should read more of the samples than the first windowBytes, because
// the rest may reveal different quoting or comments.
func (d *csvDetector) needsFullSampleScan(t *dialectTrial) bool {
	if !slices.ContainsFunc(d.samples, func(s Sample) bool { return len(s.Text) > d.windowBytes }) {
		return false
	}

	mayHaveComments := !d.HasComment && d.anySampleContains("#") && d.anySampleContains(string([]byte{d.Newline(), '#'}))
	if mayHaveComments {
		return true
	}

	mayHaveOtherQuotes := !d.HasQuote && (t.Quote != '"' || d.anySampleContains("'") && d.anySampleContains(t.Delimiter+"'"))
	if mayHaveOtherQuotes {
		return true
	}

	// If the structural index can't be built, the sample may have escaped or stray quotes.
	var index csvStructuralIndex
	isIrregular := func(s Sample) bool { return !index.tryBuild(&t.Dialect, s.Text) }
	return !(d.HasQuote && d.HasEscape) && d.anySampleContains(`"`) && slices.ContainsFunc(d.samples, isIrregular)
}

// buildDetection builds the detection result from the best trial, and fills in the remaining fields of its dialect.
func (d *csvDetector) buildDetection(best *dialectTrial) *CSVDetection {
	layout := best.sampleLayouts[0]
	det := &CSVDetection{
		Dialect:               best.Dialect,
		HasQuotedFields:       best.quotedFieldCount > 0,
		headerSampleLayout:    layout,
		headerlessColumnCount: layout.columnCount,
		columnIndexByName:     map[string]int{},
	}

	// A first record that several different files share confirms a guessed header.
	isHeader, isCertain := layout.detectHeader(layout.tableRecords())
	det.Header = isHeader
	det.IsHeaderProven = isHeader && isCertain
	det.IsHeaderUncertain = !(isHeader && best.samplesShareFirstRecord()) && layout.isHeaderUncertain(isHeader, isCertain)
	det.SkipLines += layout.linesToSkip()

	// Short records will be padded, so without a header the longest record determines the width.
	if !det.Header && d.NullPadding {
		for _, l := range best.sampleLayouts {
			for _, r := range l.tableRecords() {
				det.headerlessColumnCount = max(det.headerlessColumnCount, r.fieldCount)
			}
		}
	}

	// Lines that begin with # can be comments only if none of them could be a record.
	if !d.HasComment && !slices.ContainsFunc(best.sampleLayouts, (*sampleLayout).hasRecordStartingWithHash) {
		// If possible, treat comments at the top as a preamble rather than setting Comment, because a later record
		// may begin with #.
		isSkippingUnsafe := slices.ContainsFunc(best.sampleLayouts, func(l *sampleLayout) bool {
			return l.linesToSkip() != layout.linesToSkip()
		})
		// Skipping a fixed number of lines is unsafe if there is no header. A file outside the sample could have
		// fewer comment lines, and would silently lose records.
		isSkippingUnsafe = isSkippingUnsafe || !det.Header && len(best.sampleLayouts) > 1 && layout.linesToSkip() > 0
		if isSkippingUnsafe && !slices.ContainsFunc(best.sampleLayouts, (*sampleLayout).hasNonCommentPreamble) {
			det.Comment = '#'
			det.SkipLines = d.SkipLines
		} else if slices.ContainsFunc(best.sampleLayouts, func(l *sampleLayout) bool { return l.hasCommentLines }) {
			det.Comment = '#'
			if !layout.hasNonCommentPreamble() {
				det.SkipLines = d.SkipLines
			}
		}
	}
	return det
}
