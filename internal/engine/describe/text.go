package describe

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// mostSampled limits the number of sampled files if the whole input fits into the sample. For a larger input,
	// the limit is source.SampleFiles.
	mostSampled = 1024
	// maxColumns is the maximum number of columns in a CSV that can be queried. DuckDB would take minutes to plan
	// a wider one.
	maxColumns = 100_000
	// shownBytes is how much of a line or a value a message shows.
	shownBytes = 60
)

// fileStart is the start of a fragment's text.
type fileStart struct {
	fragment int
	reader.Sample
}

// starts reads the sample. It returns the first bytes of some files, in the order of the files. Blank files are
// left out.
func (in *Input) starts(ctx context.Context) ([]fileStart, error) {
	if in.samplesMessages() {
		if in.HasNoMessage() {
			return nil, nil
		}
		return []fileStart{{Sample: reader.Sample{Text: in.listing.Messages.Text, Whole: true}}}, nil
	}
	fragments := in.plan.GetFragments()
	most := source.SampleFiles
	if source.TotalBytes(fragments) <= source.SampleBytes && !in.assumesObjects() {
		most = mostSampled
	}
	picked := source.Spread(fragments, most)
	in.seen = len(picked) == len(fragments)
	read := source.ReadStart
	if in.plan.GetDocuments() {
		read = source.ReadDocuments
	}
	starts := make([]fileStart, len(picked))
	sampled := make([]*workpb.Fragment, len(picked))
	for k, i := range picked {
		starts[k].fragment = i
		sampled[k] = fragments[i]
	}
	err := in.Files.ForEach(ctx, sampled, func(k int) (err error) {
		starts[k].Sample, err = read(ctx, in.Source, sampled[k], cmp.Or(in.SampleBytes, source.SampleBytes)/int64(len(picked)), in.Files)
		return err
	})
	in.seen = in.seen && !slices.ContainsFunc(starts, func(s fileStart) bool { return !s.Whole })
	return slices.DeleteFunc(starts, func(s fileStart) bool { return len(bytes.TrimSpace(s.Text)) == 0 }), err
}

// readCSV finds the dialect and the columns of CSV files.
func (in *Input) readCSV(ctx context.Context) error {
	given, err := in.givenCSV()
	if err != nil {
		return err
	}
	starts, err := in.starts(ctx)
	if err != nil {
		return err
	}
	if len(starts) == 0 {
		d := given.Dialect
		// All files are blank. If they have any empty lines, turn the header on, because the search for a header
		// skips such lines.
		d.Header = source.TotalBytes(in.plan.GetFragments()) > 0
		in.plan.Csv = in.csvOf(d)
		in.emptyTable()
		return nil
	}
	samples := make([]reader.Sample, len(starts))
	for i, s := range starts {
		samples[i] = s.Sample
	}
	settled, err := in.withSectionsDialect(given)
	if err != nil {
		return err
	}
	files := &csvFiles{Input: in, given: given, starts: starts, table: reader.DetectCSV(samples, settled)}
	files.keepDoubtfulHeader(samples, settled)
	// If no header was found, open all objects, because a batch can't tell a header from a record.
	if !files.table.Header && !files.given.HasHeader && in.assumesObjects() {
		in.Files.OpenAll = true
		return in.sniff(ctx)
	}
	in.plan.Csv = in.csvOf(files.table.Dialect)
	if err := cmp.Or(files.checkQuotes(), files.checkNoHeader(), files.unite(ctx)); err != nil {
		return err
	}
	in.adopt(files.table.Columns())
	if len(in.plan.Columns) == 0 {
		in.emptyTable()
	}
	in.textFault = cmp.Or(in.textFault, files.checkEarlierHeader())
	files.noteSkipped()
	files.noteDialect()
	return nil
}

func (in *Input) emptyTable() {
	in.plan.Columns = []*workpb.Column{{Name: "column0", Type: "VARCHAR"}}
	in.Files.Note(note.Detail("no file has a line: the input is an empty table with the column column0"))
}

// givenCSV returns the job's CSV options.
func (in *Input) givenCSV() (reader.Given, error) {
	csv := cmp.Or(in.Source.GetCsv(), &pb.Csv{})
	for field, layout := range map[string]string{"date_format": csv.GetDateFormat(), "timestamp_format": csv.GetTimestampFormat()} {
		if err := reader.CheckTimeFormat(layout); err != nil {
			return reader.Given{}, processor.Fatal("source.csv.%s: %v", field, err)
		}
	}
	d, err := format.DialectOf(processor.Input{
		Format:         pb.Format_FORMAT_CSV,
		Csv:            csv,
		MaxRecordBytes: source.MaxRecordBytes(in.Source),
	})
	if err != nil {
		return reader.Given{}, err
	}
	return reader.Given{
		Dialect: *d, DateFormat: csv.GetDateFormat(), TimestampFormat: csv.GetTimestampFormat(),
		HasDelimiter: csv.GetDelimiter() != "", HasQuote: csv.Quote != nil, HasEscape: csv.Escape != nil, HasComment: csv.Comment != nil,
		HasLineEnd: csv.NewLine != nil, HasSkip: csv.Skip != nil, HasHeader: csv.Header != nil,
	}, nil
}

// csvOf returns the job's CSV options, with the unset ones filled in from a detected dialect.
func (in *Input) csvOf(d reader.Dialect) *pb.Csv {
	text := func(c byte) *string { return new(strings.TrimPrefix(string([]byte{c}), "\x00")) }
	csv := proto.CloneOf(cmp.Or(in.Source.GetCsv(), &pb.Csv{}))
	if d.Comment != 0 && csv.Comment == nil && csv.CheckComments == nil {
		csv.CheckComments = new(true)
	}
	csv.Delimiter = &d.Delimiter
	csv.Quote = text(d.Quote)
	csv.Escape = text(cmp.Or(d.Escape, d.Quote))
	csv.Comment = text(d.Comment)
	csv.Skip = new(uint32(d.Skip))
	csv.Header = &d.Header
	csv.Strict = new(!d.Lenient)
	if d.CarriageReturn {
		csv.NewLine = new("\r")
	}
	return csv
}

// csvFiles compares the files of a CSV source with the detected table.
type csvFiles struct {
	*Input
	given  reader.Given
	starts []fileStart
	table  *reader.Table
}

// keepDoubtfulHeader makes a doubtful header a record if a program runs for each line. An invocation too many is easy to
// see, but a missing invocation is not.
func (f *csvFiles) keepDoubtfulHeader(samples []reader.Sample, settled reader.Given) {
	isDoubtful := f.table.Header && f.table.HeaderInDoubt
	if isDoubtful && f.EachLine && !f.NeedsHeader {
		settled.Header = false
		settled.HasHeader = true
		f.given.Header = false
		f.given.HasHeader = true
		f.table = reader.DetectCSV(samples, settled)
		f.table.HeaderInDoubt = true
	}
}

// nameOf returns a fragment's name for messages.
func (in *Input) nameOf(fragment int) string {
	return cmp.Or(in.plan.GetFragments()[fragment].GetName(), "the input")
}

func (f *csvFiles) conflict(first, second int, text string, args ...any) error {
	a := f.plan.GetFragments()[first].GetPath()
	b := f.plan.GetFragments()[second].GetPath()
	return source.Problemf("%s: %s", a, fmt.Sprintf(text, append([]any{b}, args...)...))
}

// checkQuotes refuses an input in which one file uses single quotes and another uses double quotes.
func (f *csvFiles) checkQuotes() error {
	given := f.given
	given.Delimiter = f.table.Delimiter
	given.HasDelimiter = true
	quotedBy := func(quote byte) int {
		return slices.IndexFunc(f.starts, func(s fileStart) bool {
			if bytes.IndexByte(s.Text, quote) < 0 {
				return false
			}
			own := reader.DetectCSV([]reader.Sample{s.Sample}, given)
			return own.Quoted && own.Quote == quote
		})
	}
	if given.HasQuote || len(f.starts) == 1 || !f.table.Quoted {
		return nil
	}
	if single := quotedBy('\''); single >= 0 {
		if double := quotedBy('"'); double >= 0 {
			return f.conflict(f.starts[single].fragment, f.starts[double].fragment,
				"has its fields in single quotes, but %s in double quotes: name the quote with --csv-quote, or read them in separate jobs")
		}
	}
	return nil
}

// checkNoHeader refuses a file that has a header, if detection has concluded that the files have none.
func (f *csvFiles) checkNoHeader() error {
	if f.table.Header || f.given.HasHeader {
		return nil
	}
	leader := f.starts[f.table.Leader].fragment
	sampled := f.starts
	for i, line := range f.sniffed.FirstLines {
		start := reader.Sample{Text: []byte(line), Whole: true}
		if len(sampled) > 0 && sampled[0].fragment == i {
			start = sampled[0].Sample
			sampled = sampled[1:]
		}
		if i != leader && f.table.StartsWithHeader(start) {
			return f.conflict(i, leader, "begins with a header, but %s with a record: read them in separate jobs, or use --csv-header=false if both are records")
		}
	}
	return nil
}

// unite merges the columns of all files into the detected table. It adds each sampled file. Among the other files,
// it adds only the first one with each new header. If there are several distinct headers, it numbers them in the
// plan.
func (f *csvFiles) unite(ctx context.Context) error {
	var headers []*workpb.Header
	numbers := map[string]uint32{} // the number of each header, by its column names
	byLine := map[string]uint32{}  // the number of each header, by the first line of its files
	first := -1
	sampled := f.starts
	for i, fragment := range f.plan.GetFragments() {
		s := fileStart{fragment: i}
		line := f.headerLine(i)
		if len(sampled) > 0 && sampled[0].fragment == i {
			s = sampled[0]
			sampled = sampled[1:]
		} else if fragment.GetAssumed() {
			continue
		} else {
			fragment.Header = byLine[line]
			if fragment.Header > 0 || f.seen || !f.table.Header || fragment.GetSizeBytes() == 0 {
				continue
			}
		}
		inSample := s.Text != nil
		names, err := f.names(ctx, &s)
		if err != nil {
			return err
		} else if names == nil {
			continue
		}
		key := strings.Join(names, "\x00")
		isNew := numbers[key] == 0
		if isNew {
			if first < 0 {
				first = i
			} else if err := f.checkUnion(first, headers[0].GetNames(), s, names); err != nil {
				return err
			}
			headers = append(headers, &workpb.Header{Names: names})
			numbers[key] = uint32(len(headers))
		}
		if isNew || inSample {
			f.table.Add(s.Sample, names)
		}
		fragment.Header = numbers[key]
		if line != "" {
			byLine[line] = fragment.Header
		}
	}
	if len(headers) > 1 || f.unitesWithEarlier() {
		f.plan.Headers = headers
		return nil
	}
	if len(headers) == 1 && f.table.Header && f.assumesObjects() {
		f.plan.AssumedHeader = headers[0]
	}
	for _, fragment := range f.plan.GetFragments() {
		fragment.Header = 0
	}
	return nil
}

// headerLine returns a file's header line without reading the file. That works only if the header is the file's
// first line, which format detection has saved. Otherwise it returns "".
func (f *csvFiles) headerLine(fragment int) string {
	line := f.sniffed.FirstLines[fragment]
	if _, header := f.table.Head([]byte(line+"\n"), false); f.table.CarriageReturn || len(header) != len(line)+1 {
		return ""
	}
	return line
}

// names returns the column names of a file, and reads as much of the file as necessary. Names that are invalid in
// SQL are replaced rather than refused, because programs can still read such a file.
func (f *csvFiles) names(ctx context.Context, s *fileStart) (names []string, err error) {
	names, ok := f.table.Names(s.Sample)
	for size := int64(source.SampleBytes / source.SampleFiles); !ok; size *= 4 {
		if size/4 > f.table.MaxRecord+source.SampleBytes {
			return nil, processor.Fatal("%s: its header has no end: is --csv-quote or --csv-skip right?", f.nameOf(s.fragment))
		}
		s.Sample, err = source.ReadStart(ctx, f.Source, f.plan.GetFragments()[s.fragment], size, f.Files)
		if err != nil {
			return nil, err
		}
		names, ok = f.table.Names(s.Sample)
	}
	names = source.Renamed(names, f.Source)
	for i, name := range names {
		switch {
		case f.textFault != nil:
		case i == maxColumns:
			f.textFault = processor.Fatal("%s has %d columns, but the limit is %d: check --csv-delimiter, or use --format lines", f.nameOf(s.fragment), len(names), maxColumns)
		case !utf8.ValidString(name):
			f.textFault = processor.Fatal("%s: its header (%s) is not UTF-8: name the encoding, as in --encoding latin-1", f.nameOf(s.fragment), format.Excerpt([]byte(name), shownBytes))
		case strings.ContainsRune(name, 0):
			f.textFault = processor.Fatal("%s: the name of the column %.60q holds a NUL byte: is the format right?", f.nameOf(s.fragment), name)
		}
		names[i] = strings.ToValidUTF8(name, "\ufffd")
	}
	return names, nil
}

// checkUnion checks a file whose columns differ from those of the first file.
func (f *csvFiles) checkUnion(first int, known []string, s fileStart, names []string) error {
	leader := f.starts[f.table.Leader].fragment
	for _, other := range []fileStart{s, f.starts[0]} { // either of the two files may be the one with a different dialect
		own := reader.DetectCSV([]reader.Sample{other.Sample}, f.given)
		if what := f.difference(own, other); what != "" && other.fragment != leader {
			return f.conflict(other.fragment, leader, "is written differently from %s: %s, or read them in separate jobs", what)
		}
	}
	if !f.Source.GetUnionByName() {
		return f.conflict(first, s.fragment, "has other columns than %s: %s (--union-by-name unites them; --csv-header=false if their first lines are records)",
			namesDiffer(known, names))
	}
	return nil
}

// difference describes how a file's own dialect differs from the dialect that was detected for all files. It
// returns "" if they are the same.
func (f *csvFiles) difference(own *reader.Table, s fileStart) string {
	ownNames, _ := own.Names(s.Sample)
	names, _ := f.table.Names(s.Sample)
	switch t := f.table; {
	case slices.Equal(names, ownNames):
	case own.CarriageReturn != t.CarriageReturn:
		return "the lines of only one end in a carriage return alone. Convert the line ends"
	case own.Delimiter != t.Delimiter && len(ownNames) > 1:
		return fmt.Sprintf("its delimiter is %q, not %q. Name the right one with --csv-delimiter", own.Delimiter, t.Delimiter)
	case own.Skip != t.Skip && len(ownNames) > 1 && own.Header:
		return fmt.Sprintf("its header comes after %s, not %d. Use --csv-skip or --csv-comment", note.Plural(int64(own.Skip), "line"), t.Skip)
	}
	return ""
}

// noteSkipped tells the user about a detected preamble, detected comments, and a header that gets no invocation.
func (f *csvFiles) noteSkipped() {
	t := f.table
	leader := f.starts[f.table.Leader]
	if t.Skip > f.given.Skip {
		first, _, _ := bytes.Cut(bytes.TrimSpace(leader.Text), []byte{t.Newline()})
		f.Files.Note(note.SkippedPreamble.New("lines", note.Plural(int64(t.Skip), "line"),
			"first", strconv.Quote(format.Excerpt(reader.TrimLineEnd(first), shownBytes)), "file", f.nameOf(leader.fragment)))
	}
	if t.Header && !f.given.HasHeader && f.EachLine {
		f.noteGuess(note.SkippedHeader, "file", f.nameOf(leader.fragment))
	}
	if t.Comment != f.given.Comment {
		f.Files.Note(note.SkippedComments.New("mark", string(rune(t.Comment))))
	}
}

// namesDiffer describes the first difference between two headers.
func namesDiffer(a, b []string) string {
	for i := range a {
		if len(a) == len(b) && a[i] != b[i] {
			return fmt.Sprintf("column %d is called %q in one and %q in the other", i+1, a[i], b[i])
		}
	}
	counts := note.Plural(int64(len(a)), "column") + " and " + note.Plural(int64(len(b)), "column")
	if len(a) > len(b) {
		a, b = b, a
	}
	extra := slices.IndexFunc(b, func(name string) bool { return !slices.Contains(a, name) })
	return fmt.Sprintf("%s (%q is in one only)", counts, b[max(extra, 0)])
}
