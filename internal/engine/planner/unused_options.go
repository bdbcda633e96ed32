package planner

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file detects options that have no effect. jobspec.Check can't detect these, because it has neither the
// parsed queries nor the detected formats.

// checkUnusedOptions fails if a format option applies to none of the files. It also adds notes about unused tables.
// Call it after all stages have been added.
func (p *planner) checkUnusedOptions() error {
	userSpec := p.job.GetSpec()
	var shared []pb.Format // the formats of the files that get the source's options
	if !p.hasEmptySource() {
		shared = append(shared, p.plan.GetFormat())
	}

	for _, t := range p.catalog.Tables {
		f, isRead := p.tableFormat(t)
		if !isRead {
			p.warnOfUnusedTable(t)
			continue
		}
		if err := p.checkFormatOptions(userSpec.GetTableOptions()[t.GetName()], f); err != nil {
			return wrapTableError(t, err)
		}
		if !p.catalog.HasInput {
			shared = append(shared, f)
		}
	}

	// In this case, prepareValueSource has already checked the source's options.
	if p.tracksInputByValue() {
		return nil
	}
	return p.checkFormatOptions(userSpec.GetSource(), shared...)
}

// tableFormat returns a table's format, which is unspecified if the table is only passed to programs.
func (p *planner) tableFormat(t *workpb.Table) (f pb.Format, isRead bool) {
	if t.GetName() == p.plan.GetTable().GetName() {
		return p.plan.GetFormat(), true
	}
	return t.GetFiles().GetFormat(), t.GetFiles() != nil
}

// warnOfUnusedTable warns that a table is unused. It stays silent if a query reads the same files through a call such
// as read_csv.
func (p *planner) warnOfUnusedTable(t *workpb.Table) {
	hasItsFiles := func(other *workpb.Table) bool {
		return slices.Contains(other.GetSource().GetFiles(), t.GetSource().GetFiles()[0])
	}
	if !slices.ContainsFunc(p.catalog.Tables[len(p.declaredTables):], hasItsFiles) {
		p.addNote(note.UnusedTable.New("name", t.GetName()))
	}
}

// checkFormatOptions refuses an option that applies to none of the given formats.
func (p *planner) checkFormatOptions(options *pb.Source, read ...pb.Format) error {
	hasText := slices.ContainsFunc(read, func(f pb.Format) bool { return formats.Lookup(f).SchemaSource != formats.StoredSchema })
	hasLines := slices.ContainsFunc(read, func(f pb.Format) bool { return !formats.Lookup(f).HasColumns() })
	runsCode := slices.ContainsFunc(jobspec.FlattenedStages(p.spec), func(s *pb.Stage) bool { return s.GetSql() == "" && s.GetRepeat() == nil })

	for _, o := range []struct {
		field, needs string
		set, applies bool
	}{
		{"encoding", "text", options.GetEncoding() != "", hasText},
		{"ignore_errors", "text", options.GetIgnoreErrors(), hasText},
		{"all_text", "text", options.GetAllText(), hasText},
		// max_record_bytes also limits the output of the user's code, so it applies even without text input.
		{"max_record_bytes", "text", options.GetMaxRecordBytes() > 0, hasText || runsCode},
		{"record_start", "lines", options.GetRecordStart() != "", hasLines},
		{"csv", "CSV", options.GetCsv() != nil, hasLines || slices.Contains(read, pb.Format_FORMAT_CSV)},
	} {
		if o.set && !o.applies {
			return processor.Fatal("the job's source.%s can only be used with %s, and the input has none: leave it out", o.field, o.needs)
		}
	}
	return nil
}
