package infer

import (
	"cmp"
	"context"
	"errors"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job or a stream may read a file in sections, as the file grows. To cut sections between records, it
// needs the dialect before it plans anything, and every section must then be read in that same dialect. DetectDialect
// does the former, and pinListingDialect ensures the latter.

// DetectDialect finds the format and the dialect of files whose last record may be incomplete. It modifies the
// fragments, and returns a plan that contains them. It returns nil unless the files are text that can be cut between
// records. If that is because of NUL bytes in text for parsing, the error matches source.ErrNULInFirstRecord.
func DetectDialect(ctx context.Context, src *pb.Source, fragments []*workpb.Fragment, o source.Options) (*workpb.Plan, error) {
	o.OnNote = nil
	o.SniffEveryObject = true
	request := Request{Source: src, FileOptions: o, LastRunSchema: o.PreviousRunSchema}
	in := &Input{Request: request, plan: &workpb.Plan{Fragments: fragments}}
	hasRecords, err := in.detectDialect(ctx)
	switch {
	case err != nil:
		return nil, err
	case hasRecords:
		return in.plan, nil
	case errors.Is(in.CheckParsable(), source.ErrNULInFirstRecord) && !o.KeepsOwnBytes:
		return nil, in.CheckParsable()
	}
	return nil, nil
}

// detectDialect detects the format and the dialect of the plan's files. It returns false unless they are text that
// can be cut between records.
func (in *Input) detectDialect(ctx context.Context) (bool, error) {
	sniffed, err := source.Sniff(ctx, in.Source, in.plan.GetFragments(), in.FileOptions)
	if err != nil {
		return false, err
	}
	in.sniffResult = sniffed
	in.plan.Format = sniffed.Format
	in.plan.Documents = sniffed.HasJSONDocuments
	hasRecords := formats.Lookup(sniffed.Format).IsText && !sniffed.HasJSONDocuments && sniffed.UnparsableErr == nil
	if !hasRecords || sniffed.Format != pb.Format_FORMAT_CSV {
		return hasRecords, nil
	}

	userOptions, err := in.userCSVOptions()
	if err != nil {
		return false, err
	}

	// Detect from complete lines only, because a line that is still being written could suggest the wrong dialect.
	fileSamples, err := in.readSamples(ctx)
	var samples []textreader.Sample
	for _, start := range fileSamples {
		if lines := source.TrimPartialLine(start.Text); len(lines) > 0 {
			samples = append(samples, textreader.Sample{Text: lines})
		}
	}

	in.plan.Csv = in.csvOptionsWithDialect(userOptions.Dialect)
	if len(samples) > 0 {
		in.plan.Csv = in.csvOptionsWithDialect(in.detectCSV(samples, userOptions).Dialect)
	}
	return true, err
}

// detectCSV detects the dialect of samples. If earlier runs of the job took their columns from lines that look like
// titles, it keeps that reading, because the job's query and its output depend on those columns.
func (in *Input) detectCSV(samples []textreader.Sample, options textreader.UserCSVOptions) *textreader.CSVDetection {
	detected := textreader.DetectCSV(samples, options)
	earlier := cmp.Or(in.LastRunSchema, in.PreviousPlan)
	csv := earlier.GetCsv()
	if csv == nil || options.HasSkip || detected.SkipLines <= int(csv.GetSkip()) {
		return detected
	}

	options.SkipLines = int(csv.GetSkip())
	options.HasSkip = true
	asEarlier := textreader.DetectCSV(samples, options)
	names, _ := asEarlier.ColumnNames(samples[asEarlier.HeaderSampleIndex])
	// The real header was a record in those runs, so it made each column text.
	isOtherColumn := func(name string) bool { return format.FindColumn(earlier.GetColumns(), name).GetType() != "VARCHAR" }
	if len(names) < 2 || asEarlier.Header != csv.GetHeader() || slices.ContainsFunc(names, isOtherColumn) {
		return detected
	}
	return asEarlier
}

// pinListingDialect returns the CSV options for detecting the columns in the new sections of files. The options
// pin the dialect that was found at the start of the file, because the few records of a section could suggest a
// different one. Only an escape or a comment character may still be detected in a section.
func (in *Input) pinListingDialect(options textreader.UserCSVOptions) (textreader.UserCSVOptions, error) {
	csv := in.listing.CSVDialect
	if csv == nil {
		return options, nil
	}
	d, err := format.InputDialect(processor.Input{Format: pb.Format_FORMAT_CSV, Csv: csv, MaxRecordBytes: options.MaxRecordBytes})
	if err != nil {
		return options, err
	}

	options.Dialect = *d
	options.HasDelimiter = true
	options.HasQuote = true
	options.HasLineEnd = true
	options.HasSkip = true
	options.HasHeader = true
	options.HasEscape = options.HasEscape || csv.GetEscape() != csv.GetQuote()
	options.HasComment = options.HasComment || d.Comment != 0
	return options, nil
}
