package planner

import (
	"cmp"
	"context"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// addRuns adds a program that runs once for each record or file.
func (b *builder) addRuns(ctx context.Context, s *pb.Stage) error {
	if jobspec.RunsOf(b.spec, s) == jobspec.RunsPerFile && !b.flow.source {
		return processor.Fatal("stage %s gets no files: the stage before it needs an {out} that is no column, and no other reader", b.name)
	}
	readsSource := b.flow.source
	if err := b.findValues(ctx, s); err != nil {
		return err
	}
	namesOutputs := b.namesOutputs(s)
	if namesOutputs {
		if err := b.checkRunNames(ctx, s, readsSource); err != nil {
			return err
		}
	}
	how := caller{timed: true, program: true}
	how.numbered = slices.Contains(placeholder.In(b.placeholdersOf(s)), "{#}")
	if err := b.prepareCalls(how); err != nil {
		return err
	}
	calls := b.current.GetCalls()
	hasPositions := calls.GetMayStop() && int(calls.GetStep()) == len(b.current.GetSteps())
	if how.numbered && !hasPositions && !b.isOneBatch() {
		return processor.Fatal("stage %s: {#} can't number these records: leave out {#}, the stage's exchange or the job's sink.files.name", b.name)
	}
	if err := b.addProgram(ctx, s, commandOptions(s.GetCommandOptions(), b.flow.format)); err != nil {
		return err
	}
	if namesOutputs && b.deps.DryRunOf == nil {
		b.hasOutputNames = true
		b.namedStage = len(b.stages) - 1
	}
	if b.keepsItems() {
		return cmp.Or(b.cutByItem(hasPositions), b.addSideTables(ctx, false))
	}
	// Hide the batch boundaries from later programs, because the boundaries depend on timing.
	b.spreadAnswer = jobspec.RunsOf(b.spec, s) == jobspec.RunsPerRecord && b.spec.GetFollow() == nil
	return b.addSideTables(ctx, false)
}

// findValues finds the columns whose values fill a program's placeholders. For a text source, the program's step
// reads the text itself, so that the values keep their spelling.
func (b *builder) findValues(ctx context.Context, s *pb.Stage) error {
	switch {
	case b.flow.source && b.plan.GetFormat() == pb.Format_FORMAT_FILES:
		if b.graph.source.readers > 1 && b.spec.GetSource().GetFormat() != pb.Format_FORMAT_FILES {
			return processor.Fatal("stage %s gets the paths of the source's files, but another stage reads their records: give that stage a table", b.name)
		}
		return nil
	// Convert JSON documents to records first, because they get positions only once they are stored as records.
	case b.flow.source && b.plan.GetDocuments():
		return b.table(ctx, func(*workpb.Column) string { return "VARCHAR" })
	case b.flow.source && b.flow.isText():
		return b.queryable(ctx)
	case b.flow.printed.suitsRuns(b.placeholdersOf(s)):
		return b.printedTable(ctx, true)
	}
	b.flow.printed = nil
	b.flow.undeclared = false
	return b.table(ctx, nil)
}

// sourceToSniff returns the job's source, for format detection. It sets the format to "files" if a program gets
// the files' paths, or if the input is media files.
func (p *planner) sourceToSniff() *pb.Source {
	if jobspec.GivesPaths(p.spec) || p.readsMedia {
		return &pb.Source{Format: pb.Format_FORMAT_FILES}
	}
	return p.spec.GetSource()
}

// unpackArchives replaces archives by their members, if all listed files are archives and the job reads records
// from them. Otherwise it returns the files unchanged.
func (p *planner) unpackArchives(ctx context.Context, files []*workpb.Fragment) ([]*workpb.Fragment, error) {
	src := p.sourceToSniff()
	options := p.source
	takesArchives := src.GetFormat() == pb.Format_FORMAT_FILES ||
		src.GetFormat() == pb.Format_FORMAT_WEBDATASET || jobspec.HasProgramOnSource(p.spec)
	isOther := func(f *workpb.Fragment) bool { return f.GetMember() != nil || !source.IsArchive(f.GetPath()) }
	members, isNamed := source.MembersIn(src, files)
	// Select named members here only for an incremental job, whose listing has whole archives (see
	// listArchivesWhole).
	isNamed = isNamed && p.increment != nil
	if !isNamed {
		members = ""
	}
	wantsWholeArchives := takesArchives && !isNamed
	if wantsWholeArchives || len(files) == 0 || slices.ContainsFunc(files, isOther) {
		return files, nil
	}
	if p.increment != nil && p.hasFilePerInput() {
		options.NoMembers = "--incremental with --output-name"
	}
	return source.Members(ctx, src, files, members, options)
}

// detectMedia sets p.readsMedia, given all listed files. It does nothing if a program reads the source, because
// the program gets the files' bytes unchanged.
func (p *planner) detectMedia(files []*workpb.Fragment) {
	src := p.spec.GetSource()
	isChosen := src.GetFormat() != pb.Format_FORMAT_UNSPECIFIED || src.GetRecordStart() != "" || p.spec.GetFollow() != nil
	if isChosen || len(files) == 0 || jobspec.HasProgramOnSource(p.spec) {
		return
	}
	p.readsMedia = !slices.ContainsFunc(files, func(f *workpb.Fragment) bool { return !formats.IsMedia(location.Ext(f.GetPath())) })
}

// readLists sets up the plan for a source that consists of lists of values. The source is read as CSV without a
// header, with one numbered column for each list.
func (p *planner) readLists(fragments []*workpb.Fragment) {
	for i, list := range p.spec.GetSource().GetLists() {
		name := strconv.Itoa(i + 1)
		p.columns = append(p.columns, &workpb.Column{Name: name, Type: p.listType(name, list)})
	}
	p.sniffed = &source.Sniffed{Format: pb.Format_FORMAT_CSV}
	p.plan.Fragments = fragments
	p.plan.Format = pb.Format_FORMAT_CSV
	p.plan.Columns = p.columns
	p.plan.Csv = &pb.Csv{Delimiter: proto.String(","), Quote: proto.String(`"`), Header: proto.Bool(false)}
}

// listType returns the type of a list's column. Programs and functions get text.
func (p *planner) listType(column string, list *pb.ValueList) string {
	var values reader.Union
	for _, value := range list.GetValues() {
		if value != "" && p.spec.GetStages()[0].GetSql() != "" {
			values.AddField(value)
		}
	}
	if has := values.Ambiguity().Has; has != "" && values.Type() == "DOUBLE" {
		p.addNote(note.ChangedOnRead.New("column", column, "change", "has "+has+", and is read as DOUBLE: to keep the text, use a CSV file with --all-text"))
	}
	return values.Type()
}
