package reader

import (
	"bytes"
	"cmp"
	"math"
	"regexp"
	"slices"
)

// Sample is the start of a file's text. For CSV, it ends at the end of a line.
type Sample struct {
	Text []byte
	// Whole means that Text is all of the file.
	Whole bool
}

// Given holds the CSV options that a job specifies. Detection doesn't change them.
type Given struct {
	// Dialect holds the values that the job specifies. Detection may fill in a field only if the field has a Has
	// flag below and that flag is false.
	Dialect
	// These flags say which fields of Dialect are given.
	HasDelimiter, HasQuote, HasEscape, HasComment, HasLineEnd, HasSkip, HasHeader bool
	// DateFormat and TimestampFormat are strptime formats. If set, they replace the default formats that detection
	// tries in addition to ISO 8601.
	DateFormat, TimestampFormat string
}

// delimiters are the delimiters that detection tries. In a tie, the earlier one wins.
var delimiters = []string{",", "|", ";", "\t"}

// excelDelimiter matches a first line such as "sep=;", with which Excel declares a file's delimiter.
var excelDelimiter = regexp.MustCompile(`^\x{feff}?sep=([,|;\t])[\r\n]`)

// windowBytes is roughly how many bytes of a sample are used to test each delimiter.
const windowBytes = 64 << 10

// DetectCSV finds one dialect for the samples of one or more files. It always returns a result. Records that don't
// fit the dialect become bad records when they are read.
func DetectCSV(samples []Sample, given Given) *Table {
	d := detector{Given: given, samples: slices.Clone(samples), window: windowBytes / len(samples)}
	d.Format = CSV
	if !d.HasLineEnd {
		d.CarriageReturn = endsInReturns(samples)
	}
	if m := excelDelimiter.FindSubmatch(samples[0].Text); m != nil && !d.HasSkip {
		d.Skip = 1
		d.HasSkip = true
		d.HasDelimiter = true
		if !given.HasDelimiter {
			d.Delimiter = string(m[1])
		}
	}
	// The leader is the sample that decides whether there is a header. Prefer a sample with at least two lines,
	// because one line is weak evidence.
	firstWith := func(lines int) int {
		return slices.IndexFunc(samples, func(s Sample) bool {
			return bytes.Count(bytes.TrimSpace(s.Text), []byte{d.Newline()})+1 >= d.Skip+lines
		})
	}
	leader := firstWith(2)
	if leader < 0 {
		leader = max(firstWith(1), 0)
	}
	d.samples[0], d.samples[leader] = samples[leader], samples[0]
	var trials []*trial
	for _, delimiter := range d.delimiters() {
		trials = append(trials, d.tryQuotes(delimiter))
	}
	best := slices.MaxFunc(trials, d.compare)
	other := d.otherDelimiter(best, trials)
	skip := d.otherSkip(best, trials)
	if d.needsCloserLook(best) {
		d.window = math.MaxInt
		best = d.tryQuotes(best.Delimiter)
	}
	t := d.table(best)
	t.Leader = leader
	t.OtherDelimiter = other
	t.OtherSkip = skip
	return t
}

// detector tries dialects on samples.
type detector struct {
	Given
	samples []Sample
	window  int // how many bytes of each sample are read
}

// trial is the result of reading the samples in one dialect.
type trial struct {
	Dialect
	layouts []*layout // one for each sample
	lost    int       // the number of records that are bad or skipped
	flawed  int       // the number of records with invalid quoting
	quoted  int       // the number of quoted fields in records with valid quoting
	spans   bool      // a record has several lines
	fields  int       // the number of columns, summed over all samples
}

var quotedField = regexp.MustCompile(`(^|[,|;\t\r\n])(?:"[^"]*")+`)

// endsInReturns reports whether lines end in a lone carriage return. That must be true of the first line and of
// most other lines. Line breaks inside quotes don't count.
func endsInReturns(samples []Sample) bool {
	votes := 0
	for _, s := range samples {
		text := s.Text[:min(len(s.Text), windowBytes+max(bytes.IndexByte(s.Text, '\r'), 0))]
		// Fast path: the text has no lone carriage return, so there is no need to look for quotes.
		if bytes.Count(text, []byte("\r")) == bytes.Count(text, []byte("\r\n")) {
			votes -= min(bytes.Count(text, []byte("\n")), 1)
			continue
		}
		text = quotedField.ReplaceAll(text, []byte("${1}x"))
		first, _, _ := bytes.Cut(text, []byte("\n"))
		lines := bytes.Count(text, []byte("\n"))
		alone := 0
		if bytes.IndexByte(TrimLineEnd(first), '\r') >= 0 {
			for line := range bytes.Lines(text) {
				alone += bytes.Count(TrimLineEnd(line), []byte("\r"))
			}
		}
		if lines == 0 {
			alone = bytes.Count(text, []byte("\r"))
		}
		votes += cmp.Compare(alone, lines)
	}
	return votes > 0
}

func (d *detector) contains(s string) bool {
	return slices.ContainsFunc(d.samples, func(sample Sample) bool { return bytes.Contains(sample.Text, []byte(s)) })
}

// delimiters returns the candidate delimiters that occur in the samples. It also adds one candidate that doesn't
// occur, to test the possibility that each line is a single field.
func (d *detector) delimiters() (list []string) {
	if d.HasDelimiter {
		return []string{d.Delimiter}
	}
	absent := false
	for _, delimiter := range delimiters {
		c := delimiter[0]
		occurs := d.contains(delimiter)
		if c != d.Quote && c != d.Comment && (occurs || !absent) && !(d.inNumbers(delimiter) && d.startsWithOneField(c)) {
			list = append(list, delimiter)
			absent = absent || !occurs
		}
	}
	// No candidate is left, because the job's options give each of them another meaning.
	if len(list) == 0 {
		return []string{"\x1f"}
	}
	return list
}

func (d *detector) inNumbers(delimiter string) bool {
	return delimiter[0] == d.DecimalMark || delimiter[0] == d.Thousands
}

// startsWithOneField reports whether the first line looks like a single field: either the whole line is a number,
// or it doesn't contain the delimiter.
func (d *detector) startsWithOneField(delimiter byte) bool {
	text := d.samples[0].Text
	plain := d.Dialect
	plain.Header = false
	start, _ := plain.Head(text, true)
	first := bytes.TrimSpace(text[start:d.lineEnd(text, start, true)])
	types, _ := d.numberTypes(first)
	return types != 0 || bytes.IndexByte(first, delimiter) < 0
}

// tryQuotes tries different quote and escape characters with one delimiter, and returns the best result. It
// defaults to the quotes of RFC 4180, even if the samples contain no quotes.
func (d *detector) tryQuotes(delimiter string) *trial {
	if d.HasQuote {
		return d.tryEscapes(delimiter, d.Quote)
	}
	best := d.tryEscapes(delimiter, '"')
	if d.contains("'") {
		single := d.tryEscapes(delimiter, '\'')
		harmless := single.lost == best.lost && best.quoted == 0 && !single.spans
		if single.quoted > single.flawed && (single.lost < best.lost || harmless) {
			return single
		}
	}
	// Consider turning quoting off only if records with invalid quoting outnumber the quoted fields. One broken
	// record must not turn the quotes of all other records into text.
	if best.flawed > best.quoted && !d.Lenient {
		if none := d.try(delimiter, 0, 0); none.lost < best.lost {
			return none
		}
	}
	return best
}

func (d *detector) tryEscapes(delimiter string, quote byte) *trial {
	best := d.try(delimiter, quote, d.Escape)
	if !d.HasEscape && quote != 0 && best.lost > 0 && d.contains(string([]byte{'\\', quote})) {
		if escaped := d.try(delimiter, quote, '\\'); escaped.lost < best.lost {
			return escaped
		}
	}
	return best
}

func (d *detector) try(delimiter string, quote, escape byte) *trial {
	given := d.Given
	given.Delimiter = delimiter
	given.Quote = quote
	given.Escape = escape
	t := &trial{Dialect: given.Dialect}
	for _, s := range d.samples {
		l := newLayout(&given, s, d.window)
		t.layouts = append(t.layouts, l)
		t.lost += l.lost()
		t.fields += l.width
		for _, r := range l.records {
			if r.flawed {
				t.flawed++
			} else {
				t.quoted += r.quoted
				t.spans = t.spans || r.spans
			}
		}
	}
	return t
}

// compare returns a positive number if trial a has a better delimiter than trial b. A delimiter that gives several
// columns and some bad records beats one that gives a single column and no bad records.
func (d *detector) compare(a, b *trial) int {
	count := func(is bool) int {
		if is {
			return 1
		}
		return 0
	}
	return cmp.Or(
		min(a.layouts[0].width, 2)-min(b.layouts[0].width, 2),
		b.lost-a.lost,
		a.quoted-b.quoted,
		count(d.inNumbers(b.Delimiter))-count(d.inNumbers(a.Delimiter)),
		cmp.Compare(a.typedShare(), b.typedShare()),
		a.fields-b.fields,
		// Prefer tabs and semicolons: values rarely contain them, but often contain commas.
		count(a.Delimiter == "\t" || a.Delimiter == ";" && a.typedShare() > 0),
	)
}

var commaNumber = regexp.MustCompile(`^-?[\d.]+,\d+$`)

// typedShare returns the fraction of fields that are not plain text, such as numbers and times, in the first
// sample's last record. A wrong delimiter gives a low fraction, because it leaves such values joined to other
// text.
func (t *trial) typedShare() float64 {
	l := t.layouts[0]
	if len(l.records) == 0 {
		return 0
	}
	values, _ := l.Fields(l.records[len(l.records)-1].text)
	typed := 0
	for _, value := range values[:min(len(values), headerRecords)] {
		if l.lookOf(value) != looksText || commaNumber.MatchString(value) {
			typed++
		}
	}
	return float64(typed) / float64(max(min(len(values), headerRecords), 1))
}

// needsCloserLook reports whether detection should read more of the samples than the first d.window bytes, because
// the rest may reveal different quoting or comments.
func (d *detector) needsCloserLook(t *trial) bool {
	if !slices.ContainsFunc(d.samples, func(s Sample) bool { return len(s.Text) > d.window }) {
		return false
	}
	var m masks
	irregular := func(s Sample) bool { return !m.index(&t.Dialect, s.Text) }
	return !d.HasComment && d.contains("#") && d.contains(string([]byte{d.Newline(), '#'})) ||
		!d.HasQuote && (t.Quote != '"' || d.contains("'") && d.contains(t.Delimiter+"'")) ||
		!(d.HasQuote && d.HasEscape) && d.contains(`"`) && slices.ContainsFunc(d.samples, irregular)
}

// table builds the detection result from the best trial, and fills in the remaining fields of its dialect.
func (d *detector) table(best *trial) *Table {
	leader := best.layouts[0]
	t := &Table{Dialect: best.Dialect, Quoted: best.quoted > 0, leader: leader, width: leader.width, places: map[string]int{}}
	is, evident := leader.header(leader.body())
	t.Header, t.HeaderInDoubt = is, !(is && best.sameFirstRecords()) && leader.doubtsHeader(is, evident)
	t.Skip += leader.skip()
	if !t.Header && d.NullPadding {
		for _, l := range best.layouts {
			for _, r := range l.body() {
				t.width = max(t.width, r.fields)
			}
		}
	}
	if !d.HasComment && !slices.ContainsFunc(best.layouts, (*layout).hasHashRecord) {
		// If possible, treat comments at the top as a preamble rather than setting Comment, because a later record
		// may begin with #.
		varies := slices.ContainsFunc(best.layouts, func(l *layout) bool { return l.skip() != leader.skip() })
		// Skipping a fixed number of lines is unsafe if there is no header. A file outside the sample could have
		// fewer comment lines, and would silently lose records.
		varies = varies || !t.Header && len(best.layouts) > 1 && leader.skip() > 0
		if varies && !slices.ContainsFunc(best.layouts, (*layout).hasTitle) {
			t.Comment = '#'
			t.Skip = d.Skip
		} else if slices.ContainsFunc(best.layouts, func(l *layout) bool { return l.comments }) {
			t.Comment = '#'
			if !leader.hasTitle() {
				t.Skip = d.Skip
			}
		}
	}
	return t
}
