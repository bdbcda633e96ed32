package infer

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
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file infers one table from any number of CSV files:
//
//  1. readSamples reads the start of some files.
//  2. textreader.DetectCSV guesses one dialect for all of them, within the limits of the user's options. It detects the
//     preamble and the header from a single sample, which we call the reference file.
//  3. csvSchemaInferrer checks that the other files agree with that guess, because a file that is read in the wrong
//     dialect could lose records without any error.
//  4. unifyHeaders collects the columns of all files, which may differ if the job has --union-by-name.

const (
	// maxSampledFiles limits the number of sampled files if the whole input fits into the sample. For a larger input,
	// the limit is source.MaxSampledFiles.
	maxSampledFiles = 1024
	// maxCSVColumns is the maximum number of columns in a CSV that can be queried. DuckDB would take minutes to plan
	// a wider one.
	maxCSVColumns = 100_000
	// maxExcerptBytes is how much of a line or a value a message shows.
	maxExcerptBytes = 60
)

// fileSample is the start of a fragment's text.
type fileSample struct {
	fragmentIndex int
	textreader.Sample
}

// readSamples reads the sample. It returns the first bytes of some files, in the order of the files. Blank files are
// left out.
func (in *Input) readSamples(ctx context.Context) ([]fileSample, error) {
	if in.isSampleInListing() {
		if in.LacksMessageSample() {
			return nil, nil
		}
		return []fileSample{{Sample: textreader.Sample{Text: in.listing.MessageSample.Text, IsWholeFile: true}}}, nil
	}

	fragments := in.plan.GetFragments()
	if in.hasNoFiles {
		in.isFullySampled = true
		return nil, nil
	}

	maxFiles := source.MaxSampledFiles
	if source.TotalBytes(fragments) <= source.TypeInferenceBytes && !in.hasUnopenedObjects() {
		maxFiles = maxSampledFiles
	}
	picked := source.PickSampleIndexes(fragments, maxFiles)
	emptyFiles := 0
	for i, f := range fragments {
		if f.GetUnit() == workpb.Unit_UNIT_BYTES && f.GetSizeBytes() == 0 && !slices.Contains(picked, i) {
			emptyFiles++
		}
	}
	in.isFullySampled = len(picked)+emptyFiles == len(fragments)

	read := source.ReadTextSample
	if in.plan.GetDocuments() {
		read = source.ReadJSONDocumentSample
	}
	samples := make([]fileSample, len(picked))
	sampled := make([]*workpb.Fragment, len(picked))
	for k, i := range picked {
		samples[k].fragmentIndex = i
		sampled[k] = fragments[i]
	}
	err := in.FileOptions.ForEachFragment(ctx, sampled, func(k int) (err error) {
		bytesPerFile := cmp.Or(in.SampleBytes, source.TypeInferenceBytes) / int64(len(picked))
		samples[k].Sample, err = read(ctx, in.Source, sampled[k], bytesPerFile, in.FileOptions)
		if sampled[k].GetNumbered() && in.plan.GetFormat() != pb.Format_FORMAT_CSV {
			samples[k].Text = textreader.WithLineFeeds(samples[k].Text)
		}
		return err
	})

	in.isFullySampled = in.isFullySampled && !slices.ContainsFunc(samples, func(s fileSample) bool { return !s.IsWholeFile })
	return slices.DeleteFunc(samples, func(s fileSample) bool { return len(bytes.TrimSpace(s.Text)) == 0 }), err
}

// inferCSVSchema finds the dialect and the columns of CSV files.
func (in *Input) inferCSVSchema(ctx context.Context) error {
	userOptions, err := in.userCSVOptions()
	if err != nil {
		return err
	}
	fileSamples, err := in.readSamples(ctx)
	if err != nil {
		return err
	}

	if len(fileSamples) == 0 {
		d := userOptions.Dialect
		// All files are blank. If they have any empty lines, turn the header on, because the search for a header
		// skips such lines.
		d.Header = source.TotalBytes(in.plan.GetFragments()) > 0
		in.plan.Csv = in.csvOptionsWithDialect(d)
		in.setPlaceholderColumn()
		return nil
	}

	samples := make([]textreader.Sample, len(fileSamples))
	for i, s := range fileSamples {
		samples[i] = s.Sample
	}
	pinned, err := in.pinListingDialect(userOptions)
	if err != nil {
		return err
	}
	inferrer := &csvSchemaInferrer{
		Input: in, userOptions: userOptions, samples: fileSamples, detectedTable: in.detectCSV(samples, pinned),
	}
	inferrer.keepAmbiguousHeaderAsRecord(samples, pinned)

	// If no header was found, start over and open every remote object, because one of them may have a header, which a
	// batch couldn't tell from a record.
	if !inferrer.detectedTable.Header && !inferrer.userOptions.HasHeader && in.hasUnopenedObjects() {
		in.FileOptions.SniffEveryObject = true
		return in.detectFormat(ctx)
	}

	in.plan.Csv = in.csvOptionsWithDialect(inferrer.detectedTable.Dialect)
	in.plan.HeaderProven = inferrer.detectedTable.IsHeaderProven
	quoteErr := inferrer.checkConsistentQuotes()
	headerErr := inferrer.checkNoFileHasHeader()
	unifyErr := inferrer.unifyHeaders(ctx)
	if err := cmp.Or(quoteErr, headerErr, unifyErr); err != nil {
		return err
	}

	in.setDetectedColumns(inferrer.detectedTable.Columns())
	if len(in.plan.Columns) == 0 {
		in.setPlaceholderColumn()
	}
	in.csvHeaderErr = cmp.Or(in.csvHeaderErr, inferrer.checkHeaderMatchesLastRun())
	inferrer.warnSkippedLines()
	inferrer.warnAmbiguousDialect()
	return nil
}

// setPlaceholderColumn gives an input without any line a single column, because a SQL table needs at least one.
func (in *Input) setPlaceholderColumn() {
	in.plan.Columns = []*workpb.Column{{Name: "column0", Type: "VARCHAR"}}
	in.markPlaceholderColumn()
	in.FileOptions.OnNote(note.NewPlanDetail("no file has a line: the input is an empty table"))
}

// markPlaceholderColumn records that the only column is made up, unless the sample leaves out records that may exist.
func (in *Input) markPlaceholderColumn() {
	if in.isFullySampled && in.listing.MessageSample == nil {
		in.placeholderColumn = in.plan.Columns[0]
	}
}

// userCSVOptions returns the job's CSV options.
func (in *Input) userCSVOptions() (textreader.UserCSVOptions, error) {
	csv := cmp.Or(in.Source.GetCsv(), &pb.Csv{})
	for field, layout := range map[string]string{"date_format": csv.GetDateFormat(), "timestamp_format": csv.GetTimestampFormat()} {
		if err := textreader.CheckTimeFormat(layout); err != nil {
			return textreader.UserCSVOptions{}, processor.Fatal("source.csv.%s: %v", field, err)
		}
	}

	d, err := format.InputDialect(processor.Input{
		Format:         pb.Format_FORMAT_CSV,
		Csv:            csv,
		MaxRecordBytes: source.MaxRecordBytes(in.Source),
	})
	if err != nil {
		return textreader.UserCSVOptions{}, err
	}
	return textreader.UserCSVOptions{
		Dialect: *d, DateFormat: csv.GetDateFormat(), TimestampFormat: csv.GetTimestampFormat(),
		HasDelimiter: csv.GetDelimiter() != "", HasQuote: csv.Quote != nil, HasEscape: csv.Escape != nil, HasComment: csv.Comment != nil,
		HasLineEnd: csv.NewLine != nil, HasSkip: csv.Skip != nil, HasHeader: csv.Header != nil,
	}, nil
}

// csvOptionsWithDialect returns the job's CSV options, with the unset ones filled in from a detected dialect.
func (in *Input) csvOptionsWithDialect(d textreader.Dialect) *pb.Csv {
	// A dialect represents an absent character as 0, and the options represent it as "".
	text := func(c byte) *string { return new(strings.TrimPrefix(string([]byte{c}), "\x00")) }
	csv := proto.CloneOf(cmp.Or(in.Source.GetCsv(), &pb.Csv{}))
	if d.Comment != 0 && csv.Comment == nil && csv.CheckComments == nil {
		csv.CheckComments = new(true)
	}

	csv.Delimiter = &d.Delimiter
	csv.Quote = text(d.Quote)
	csv.Escape = text(cmp.Or(d.Escape, d.Quote))
	csv.Comment = text(d.Comment)
	csv.Skip = new(uint32(d.SkipLines))
	csv.Header = &d.Header
	csv.Strict = new(!d.Lenient)
	if d.LinesEndInCR {
		csv.NewLine = new("\r")
	}
	return csv
}

// csvSchemaInferrer compares the files of a CSV source with the detected table.
type csvSchemaInferrer struct {
	*Input
	userOptions   textreader.UserCSVOptions
	samples       []fileSample
	detectedTable *textreader.CSVDetection
}

// keepAmbiguousHeaderAsRecord treats an ambiguous header as a record if a program runs for each record. The user will
// notice an extra invocation, but not a missing one.
func (ci *csvSchemaInferrer) keepAmbiguousHeaderAsRecord(samples []textreader.Sample, pinned textreader.UserCSVOptions) {
	isAmbiguous := ci.detectedTable.Header && ci.detectedTable.IsHeaderUncertain
	if isAmbiguous && ci.RunsProgramPerRecord && !ci.NeedsColumnNames {
		pinned.Header = false
		pinned.HasHeader = true
		ci.userOptions.Header = false
		ci.userOptions.HasHeader = true
		ci.detectedTable = textreader.DetectCSV(samples, pinned)
		ci.detectedTable.IsHeaderUncertain = true
	}
}

// fragmentName returns a fragment's name for messages.
func (in *Input) fragmentName(fragment int) string {
	return cmp.Or(in.plan.GetFragments()[fragment].GetName(), "the input")
}

// fileConflictError returns an error about two fragments. The message begins with the path of the first. The path of
// the second is the first argument of the format text, followed by args.
func (ci *csvSchemaInferrer) fileConflictError(first, second int, text string, args ...any) error {
	a := ci.plan.GetFragments()[first].GetPath()
	b := ci.plan.GetFragments()[second].GetPath()
	return source.InputErrorf("%s: %s", a, fmt.Sprintf(text, append([]any{b}, args...)...))
}

// checkConsistentQuotes refuses an input in which one file uses single quotes and another uses double quotes.
func (ci *csvSchemaInferrer) checkConsistentQuotes() error {
	options := ci.userOptions
	options.Delimiter = ci.detectedTable.Delimiter
	options.HasDelimiter = true
	findSampleQuotedWith := func(quote byte) int {
		return slices.IndexFunc(ci.samples, func(s fileSample) bool {
			if bytes.IndexByte(s.Text, quote) < 0 {
				return false
			}
			own := textreader.DetectCSV([]textreader.Sample{s.Sample}, options)
			return own.HasQuotedFields && own.Quote == quote
		})
	}

	if options.HasQuote || len(ci.samples) == 1 || !ci.detectedTable.HasQuotedFields {
		return nil
	}
	if single := findSampleQuotedWith('\''); single >= 0 {
		if double := findSampleQuotedWith('"'); double >= 0 {
			return ci.fileConflictError(ci.samples[single].fragmentIndex, ci.samples[double].fragmentIndex,
				"has its fields in single quotes, but %s in double quotes: name the quote with --csv-quote, or read them in separate jobs")
		}
	}
	return nil
}

// checkNoFileHasHeader refuses a file that has a header, if detection has concluded that the files have none.
func (ci *csvSchemaInferrer) checkNoFileHasHeader() error {
	if ci.detectedTable.Header || ci.userOptions.HasHeader {
		return nil
	}

	referenceFile := ci.samples[ci.detectedTable.HeaderSampleIndex].fragmentIndex
	sampled := ci.samples
	for i, line := range ci.sniffResult.CSVFirstLines {
		// Use the file's sample if it has one, and otherwise just its first line.
		start := textreader.Sample{Text: []byte(line), IsWholeFile: true}
		if len(sampled) > 0 && sampled[0].fragmentIndex == i {
			start = sampled[0].Sample
			sampled = sampled[1:]
		}
		if i != referenceFile && ci.detectedTable.StartsWithHeader(start) {
			return ci.fileConflictError(i, referenceFile, "begins with a header, but %s with a record: read them in separate jobs, or use --csv-header=false if both are records")
		}
	}
	return nil
}

// unifyHeaders merges the columns of all files into the detected table. It adds each sampled file, and among the other
// files only the first one with each new header.
//
// Distinct headers are numbered from 1. If there are several, the plan lists them, and each fragment's Header holds its
// number. If all files have the same header, the numbers are reset to 0, because no mapping is needed.
func (ci *csvSchemaInferrer) unifyHeaders(ctx context.Context) error {
	var headers []*workpb.Header
	numberByNames := map[string]uint32{} // keyed by the joined column names
	numberByLine := map[string]uint32{}  // keyed by the raw header line, which saves reading further files
	firstFile := -1
	sampled := ci.samples

	for i, fragment := range ci.plan.GetFragments() {
		s := fileSample{fragmentIndex: i}
		line := ci.cachedHeaderLine(i)
		if len(sampled) > 0 && sampled[0].fragmentIndex == i {
			s = sampled[0]
			sampled = sampled[1:]
		} else if fragment.GetAssumed() {
			continue // an unopened object is assumed to be like the others
		} else {
			fragment.Header = numberByLine[line]
			// If the sample covers the whole input, any file that it omits is blank.
			hasNoHeader := ci.isFullySampled || !ci.detectedTable.Header || fragment.GetSizeBytes() == 0
			if fragment.Header > 0 || hasNoHeader {
				continue
			}
		}

		inSample := s.Text != nil
		names, err := ci.readColumnNames(ctx, &s)
		if err != nil {
			return err
		}
		if names == nil {
			if err := ci.checkSkippedFileIsNoTable(s); err != nil {
				return err
			}
			continue
		}

		key := strings.Join(names, "\x00")
		isNew := numberByNames[key] == 0
		if isNew {
			if firstFile < 0 {
				firstFile = i
			} else if err := ci.checkUnionByName(firstFile, headers[0].GetNames(), s, names); err != nil {
				return err
			}
			headers = append(headers, &workpb.Header{Names: names})
			numberByNames[key] = uint32(len(headers))
		}
		if isNew || inSample {
			ci.detectedTable.AddSample(s.Sample, names)
		}
		fragment.Header = numberByNames[key]
		if line != "" {
			numberByLine[line] = fragment.Header
		}
	}

	if len(headers) > 1 || ci.unionsByNameWithLastRun() {
		ci.plan.Headers = headers
		return nil
	}
	if len(headers) == 1 && ci.detectedTable.Header && ci.hasUnopenedObjects() {
		ci.plan.AssumedHeader = headers[0]
	}
	for _, fragment := range ci.plan.GetFragments() {
		fragment.Header = 0
	}
	return nil
}

// checkSkippedFileIsNoTable checks a file that ends before its header. If the file is a table with fewer lines than
// the preamble of the other files, its records would be lost.
func (ci *csvSchemaInferrer) checkSkippedFileIsNoTable(s fileSample) error {
	if ci.detectedTable.SkipLines == ci.userOptions.SkipLines {
		return nil
	}
	own := textreader.DetectCSV([]textreader.Sample{s.Sample}, ci.userOptions)
	if difference := ci.explainDialectDifference(own, s); difference != "" && len(bytes.TrimSpace(own.SampleRecords(s.Sample).Text)) > 0 {
		referenceFile := ci.samples[ci.detectedTable.HeaderSampleIndex].fragmentIndex
		return ci.fileConflictError(s.fragmentIndex, referenceFile, writtenDifferentlyFormat, difference)
	}
	return nil
}

const writtenDifferentlyFormat = "is written differently from %s: %s, or read them in separate jobs"

// cachedHeaderLine returns a file's header line without reading the file. That works only if the header is the file's
// first line, which format detection has saved. Otherwise it returns "".
func (ci *csvSchemaInferrer) cachedHeaderLine(fragment int) string {
	line := ci.sniffResult.CSVFirstLines[fragment]
	_, header := ci.detectedTable.ScanHeader([]byte(line+"\n"), false)
	isWholeHeader := len(header) == len(line)+len("\n")
	if ci.detectedTable.LinesEndInCR || !isWholeHeader {
		return ""
	}
	return line
}

// readColumnNames returns the column names of a file, and reads as much of the file as necessary. Names that are
// invalid in SQL are replaced rather than refused, because programs can still read such a file.
func (ci *csvSchemaInferrer) readColumnNames(ctx context.Context, s *fileSample) (names []string, err error) {
	// Quadruple the sample until it contains the whole header. Give up once the previous read, of size/4 bytes, was
	// long enough for a preamble and the largest allowed record.
	names, ok := ci.detectedTable.ColumnNames(s.Sample)
	for size := int64(source.TypeInferenceBytes / source.MaxSampledFiles); !ok; size *= 4 {
		if size/4 > ci.detectedTable.MaxRecordBytes+source.TypeInferenceBytes {
			return nil, processor.Fatal("%s: cannot find the end of its header: check --csv-quote and --csv-skip", ci.fragmentName(s.fragmentIndex))
		}
		s.Sample, err = source.ReadTextSample(ctx, ci.Source, ci.plan.GetFragments()[s.fragmentIndex], size, ci.FileOptions)
		if err != nil {
			return nil, err
		}
		names, ok = ci.detectedTable.ColumnNames(s.Sample)
	}

	// Record the first invalid name in csvHeaderErr, which fails the job only if a step needs the columns.
	names = source.OverrideColumnNames(names, ci.Source)
	for i, name := range names {
		switch {
		case ci.csvHeaderErr != nil:
		case i == maxCSVColumns:
			ci.csvHeaderErr = processor.Fatal("%s has %d columns, but the limit is %d: check --csv-delimiter, or use --format lines",
				ci.fragmentName(s.fragmentIndex), len(names), maxCSVColumns)
		case !utf8.ValidString(name):
			ci.csvHeaderErr = processor.Fatal("%s: its header (%s) is not UTF-8: name the encoding, as in --encoding latin-1",
				ci.fragmentName(s.fragmentIndex), format.RecordExcerpt([]byte(name), maxExcerptBytes))
		case strings.ContainsRune(name, 0):
			ci.csvHeaderErr = processor.Fatal("%s: the name of the column %.60q holds a NUL byte: is the format right?", ci.fragmentName(s.fragmentIndex), name)
		}
		names[i] = strings.ToValidUTF8(name, "\ufffd")
	}
	return names, nil
}

// checkUnionByName checks a file whose columns differ from those of the first file. That is allowed only with
// --union-by-name, and only if the difference isn't merely the result of reading a file in the wrong dialect.
func (ci *csvSchemaInferrer) checkUnionByName(first int, known []string, s fileSample, names []string) error {
	referenceFile := ci.samples[ci.detectedTable.HeaderSampleIndex].fragmentIndex
	for _, other := range []fileSample{s, ci.samples[0]} { // either of the two files may be the one with a different dialect
		own := textreader.DetectCSV([]textreader.Sample{other.Sample}, ci.userOptions)
		if difference := ci.explainDialectDifference(own, other); difference != "" && other.fragmentIndex != referenceFile {
			return ci.fileConflictError(other.fragmentIndex, referenceFile, writtenDifferentlyFormat, difference)
		}
	}

	if !ci.Source.GetUnionByName() {
		return ci.fileConflictError(first, s.fragmentIndex, "has other columns than %s: %s (--union-by-name unites them; --csv-header=false if their first lines are records)",
			explainHeaderDifference(known, names))
	}
	return nil
}

// explainDialectDifference describes how a file's own dialect differs from the dialect that was detected for all files.
// It returns "" if they are the same.
func (ci *csvSchemaInferrer) explainDialectDifference(own *textreader.CSVDetection, s fileSample) string {
	ownNames, _ := own.ColumnNames(s.Sample)
	names, _ := ci.detectedTable.ColumnNames(s.Sample)
	switch t := ci.detectedTable; {
	case slices.Equal(names, ownNames):
	case own.LinesEndInCR != t.LinesEndInCR:
		return "the lines of only one end in a carriage return alone. Convert the line ends"
	case own.Delimiter != t.Delimiter && len(ownNames) > 1:
		return fmt.Sprintf("its delimiter is %q, not %q. Name the right one with --csv-delimiter", own.Delimiter, t.Delimiter)
	case own.SkipLines != t.SkipLines && len(ownNames) > 1 && own.Header:
		return fmt.Sprintf("its header comes after %s, not %d. Use --csv-skip or --csv-comment", note.FormatCount(int64(own.SkipLines), "line"), t.SkipLines)
	}
	return ""
}

// warnSkippedLines warns about lines that detection has decided to skip: a preamble, comments, and a header for which
// the job's program won't run.
func (ci *csvSchemaInferrer) warnSkippedLines() {
	t := ci.detectedTable
	reference := ci.samples[ci.detectedTable.HeaderSampleIndex]
	if t.SkipLines > ci.userOptions.SkipLines {
		first, _, _ := bytes.Cut(bytes.TrimSpace(reference.Text), []byte{t.Newline()})
		ci.FileOptions.OnNote(note.SkippedPreamble.New("lines", note.FormatCount(int64(t.SkipLines), "line"),
			"first", strconv.Quote(format.RecordExcerpt(textreader.TrimLineEnd(first), maxExcerptBytes)), "file", ci.fragmentName(reference.fragmentIndex)))
	}
	if t.Header && !ci.userOptions.HasHeader && ci.RunsProgramPerRecord {
		ci.warnGuess(note.SkippedHeader, "file", ci.fragmentName(reference.fragmentIndex))
	}
	if t.Comment != ci.userOptions.Comment {
		ci.FileOptions.OnNote(note.SkippedComments.New("mark", string(rune(t.Comment))))
	}
}

// explainHeaderDifference describes the first difference between two headers.
func explainHeaderDifference(a, b []string) string {
	for i := range a {
		if len(a) == len(b) && a[i] != b[i] {
			return fmt.Sprintf("column %d is called %q in one and %q in the other", i+1, a[i], b[i])
		}
	}

	counts := note.FormatCount(int64(len(a)), "column") + " and " + note.FormatCount(int64(len(b)), "column")
	if len(a) > len(b) {
		a, b = b, a
	}
	extra := slices.IndexFunc(b, func(name string) bool { return !slices.Contains(a, name) })
	return fmt.Sprintf("%s (%q is in one only)", counts, b[max(extra, 0)])
}
