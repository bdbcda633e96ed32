package planner

import (
	"context"
	"errors"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// cutSections restricts each text file to the section that has its new, complete records. It applies only to files
// that are read record by record. To find the records, it first detects the dialect. The column types are detected
// later, from the sections alone, because a half-written record would distort them.
func (s *selector) cutSections(ctx context.Context) error {
	if s.hasResultPerFile() || s.programGetsFiles() {
		return nil
	}
	text := &planner{spec: s.spec, plan: &workpb.Plan{}, source: s.sniffOptions()}
	text.source.Note = nil
	text.source.OpenAll = true
	var cut []*candidate
	for _, c := range s.where(func(c *candidate) bool { return c.isRead() || c.isSkipped() || c.Kind == fileid.Grown }) {
		if formats.Of(source.FormatCalled(c.Path)).Binary() {
			continue
		}
		c.fragment.Section = &workpb.Section{}
		if c.Kind == fileid.Grown || !isFinished(c.fragment) {
			cut = append(cut, c)
			text.plan.Fragments = append(text.plan.Fragments, source.MayGrow(c.fragment))
		}
	}
	if len(cut) == 0 {
		return nil
	}
	if hasRecords, err := text.findDialect(ctx); err != nil || !hasRecords {
		return err
	}
	r := text.reader()
	sniffed := text.plan.GetFragments()
	err := s.source.ForEach(ctx, sniffed, func(i int) error { return cut[i].cutSection(ctx, r, sniffed[i]) })
	if len(s.where((*candidate).continues)) > 0 {
		s.increment.selection.Csv = text.plan.GetCsv()
	}
	return err
}

// findDialect detects the format and the dialect of the plan's files. It returns false unless they are text that
// can be cut between records.
func (p *planner) findDialect(ctx context.Context) (bool, error) {
	sniffed, err := source.Sniff(ctx, p.spec.GetSource(), p.plan.GetFragments(), p.source)
	if err != nil {
		return false, err
	}
	p.plan.Format = sniffed.Format
	if hasRecords := formats.Of(sniffed.Format).Text && !sniffed.Documents &&
		sniffed.Packed == nil; !hasRecords || sniffed.Format != pb.Format_FORMAT_CSV {
		return hasRecords, nil
	}
	given, err := p.givenCSV()
	if err != nil {
		return false, err
	}
	starts, err := p.starts(ctx)
	var samples []reader.Sample
	for _, start := range starts {
		if lines := source.WholeLines(start.Text); len(lines) > 0 {
			samples = append(samples, reader.Sample{Text: lines})
		}
	}
	p.plan.Csv = p.csvOf(given.Dialect)
	if len(samples) > 0 {
		p.plan.Csv = p.csvOf(reader.DetectCSV(samples, given).Dialect)
	}
	return true, err
}

// cutSection restricts the file's fragment to its new, complete records, unless the file can only be read whole.
func (c *candidate) cutSection(ctx context.Context, r *source.Reader, sniffed *workpb.Fragment) error {
	if sniffed.GetWhole() && (!c.Unpacked || r.Decodes()) {
		return nil
	}
	var done int64
	if c.Kind == fileid.Grown {
		done = c.Known.GetRead().GetBytes()
	}
	unread, err := r.Unread(ctx, sniffed, done, c.Unpacked || isFinished(sniffed))
	if errors.Is(err, source.ErrRecordGrown) {
		c.Kind = fileid.Changed
		c.Unpacked = false
		if c.action == leaves {
			return nil
		}
		return c.cutSection(ctx, r, sniffed)
	} else if err != nil {
		return err
	}
	// Skip the changed file only up to the end of its last complete record, so that a later run can read what is
	// appended.
	if c.isSkipped() {
		c.end = unread.To
		return nil
	}
	f := c.fragment
	if unread.From > unread.Head {
		f.Compression = sniffed.GetCompression()
		f.Section = &workpb.Section{Head: unread.Head, Skipped: unread.From - unread.Head}
	}
	if !c.Unpacked {
		c.end = unread.To
		f.SizeBytes = unread.To - f.GetSection().GetSkipped()
		f.Extent = max(f.SizeBytes, 1)
	}
	switch {
	case unread.To > unread.From:
		c.action = reads
	case c.waits():
		c.action = leaves
	// The file has grown by just a line end, so it has no new record.
	case done > 0:
		c.Kind = fileid.Unchanged
		c.action = passes
	}
	return nil
}

// withSectionsDialect returns the CSV options for detecting the columns in the new sections of files. The options
// pin the dialect that was found at the start of the file, because the few records of a section could suggest a
// different one. Only an escape or a comment character may still be detected in a section.
func (p *planner) withSectionsDialect(given reader.Given) (reader.Given, error) {
	csv := p.increment.selected().GetCsv()
	if csv == nil {
		return given, nil
	}
	d, err := format.DialectOf(processor.Input{Format: pb.Format_FORMAT_CSV, Csv: csv, MaxRecordBytes: given.MaxRecord})
	if err != nil {
		return given, err
	}
	given.Dialect = *d
	given.HasDelimiter = true
	given.HasQuote = true
	given.HasLineEnd = true
	given.HasSkip = true
	given.HasHeader = true
	given.HasEscape = given.HasEscape || csv.GetEscape() != csv.GetQuote()
	given.HasComment = given.HasComment || d.Comment != 0
	return given, nil
}
