package planner

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/values"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// If an incremental job starts by running a program for each record, it tells old records from new ones by their
// values, and not by their files. The planner reads all records, and stores the new ones as the job's input. The
// commit then records the positions of the values that were set aside.

// These limits exist because workers hold the new values and the known hashes in memory.
const maxNewValueBytes, maxKnownValues = 256 << 20, 20_000_000

// knowsByValue reports whether the job is incremental and recognizes its records by their values.
func (p *planner) knowsByValue() bool {
	if p.bookmark == nil || !p.spec.GetIncremental() || jobspec.ReadsPostgres(p.spec.GetSource()) {
		return false
	}
	first := p.graph.stages[0]
	src := p.spec.GetSource()
	isOnlyReader := p.graph.source.readers == 1 && slices.Contains(first.inputs, p.graph.source)
	hasRecords := len(src.GetLists()) > 0 || len(src.GetFiles()) > 0 && !p.hasResultPerFile()
	return isOnlyReader && hasRecords && jobspec.RunsOf(p.spec, first.stage) == jobspec.RunsPerRecord
}

// readInput is like readSource, but also handles an incremental job that recognizes its records by their values.
func (p *planner) readInput(ctx context.Context) error {
	l, err := p.lakes.find(ctx, p.spec.GetSource(), p.source)
	switch byValue := p.knowsByValue(); {
	case err != nil:
		return err
	case !p.spec.GetIncremental():
	case byValue && len(p.bookmark.Objects(filesPart)) > 0:
		return refusal(note.ValuesDiffer.New("old", "its files", "now", "its values"))
	case byValue:
		return p.readValues(ctx)
	case len(p.bookmark.Objects(bookmark.Values)) > 0:
		return refusal(note.ValuesDiffer.New("old", "its values", "now", "its files"))
	case p.changesKindOfInput(l != nil) && !p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP):
		return processor.Fatal("the input has changed between files, a table and a topic since the earlier runs: name the same input, " +
			"or add --if-changed keep once if all records of this one are new")
	case len(p.spec.GetSource().GetLists()) > 0:
		return processor.Fatal("with --incremental, only the first stage can read the lists, and it must be a program: make a job for each program, or put the values in a file")
	}
	return p.readSource(ctx)
}

// changesKindOfInput reports whether the job reads a different kind of input than the earlier jobs of its
// bookmark. The kinds are files, a topic, a PostgreSQL table and a lake table.
func (p *planner) changesKindOfInput(isLake bool) bool {
	own := filesPart
	if p.spec.GetSource().GetKafka() != nil {
		own = offsetsPart
	} else if jobspec.ReadsPostgres(p.spec.GetSource()) {
		own = cursorPart
	} else if isLake {
		own = snapshotPart
	}
	has := func(part string) bool { return len(p.bookmark.Objects(part)) > 0 }
	return !has(own) && slices.ContainsFunc([]string{filesPart, offsetsPart, snapshotPart, cursorPart}, has)
}

// readValues makes the values that no earlier run has processed the source of the plan.
func (p *planner) readValues(ctx context.Context) (err error) {
	// Restore p.increment afterwards, because later stages may carry totals from run to run.
	defer func(n *increment) { p.increment = n }(p.increment)
	// Unset it for now, so that the bookmark records no files or column types.
	p.increment = nil
	own := &bookmarkpb.NewValues{}
	if p.bookmark.Repeats() {
		err = p.bookmark.Kept(ctx, bookmark.Values, own)
	} else {
		own, err = p.selectValues(ctx)
	}
	if err != nil {
		return err
	}
	p.sniffed = &source.Sniffed{Format: pb.Format_FORMAT_LINES}
	p.columns = nil
	p.newValues = own
	for _, name := range own.GetColumns() {
		p.columns = append(p.columns, &workpb.Column{Name: name, Type: "VARCHAR"})
	}
	p.plan.Format = p.sniffed.Format
	p.plan.Columns = p.columns
	p.plan.Fragments = source.InlineFragment(int64(len(own.GetValues())))
	p.plan.Csv = nil
	p.plan.Headers = nil
	p.plan.AssumedHeader = nil
	p.plan.Documents = false
	p.plan.Mixed = false
	p.plan.LakeSchema = nil
	p.lake = nil
	return nil
}

// selectValues returns the new values, and adds the updated known values to the bookmark's draft.
func (p *planner) selectValues(ctx context.Context) (*bookmarkpb.NewValues, error) {
	inputs, err := p.readValueSource(ctx)
	if err != nil {
		return nil, err
	}
	known := &bookmarkpb.KnownValues{}
	if err := p.bookmark.Read(ctx, bookmark.Values, known); err != nil {
		return nil, err
	}
	s := values.NewSelection(known.GetHashes(), p.bookmark.FailedValues(), maxNewValueBytes)
	hasSucceeded := s.Count() > 0
	lister := &command.Lister{Visit: s.Add}
	switch err := p.listValues(ctx, p.graph.stages[0].stage, lister); {
	case err != nil:
		return nil, err
	case hasSucceeded && s.Seen > 0 && !slices.Equal(known.GetColumns(), lister.KeyColumns):
		return nil, refusal(note.ValuesDiffer.New("old", valuesOf(known.GetColumns()), "now", valuesOf(lister.KeyColumns)))
	case len(s.New.GetValues()) == 0:
		return nil, p.nothingNew("in " + plural(s.Seen, "value"))
	case s.Count() > maxKnownValues:
		return nil, processor.Fatal("a bookmark can know at most %d values: give the new ones another output or --key", maxKnownValues)
	case s.Left > 0:
		p.leaveInput(note.MoreFiles.New("files", plural(s.Left, "new value"), "most", fmt.Sprintf("%d MiB of them", maxNewValueBytes>>20)))
	}
	s.New.Columns = lister.Columns
	p.bookmark.Keep(bookmark.Values, s.New)
	p.bookmark.Replace(bookmark.Values, &bookmarkpb.KnownValues{Hashes: s.Hashes(), Columns: lister.KeyColumns})
	return s.New, p.keepValueFiles(ctx, inputs)
}

func valuesOf(columns []string) string {
	return fmt.Sprintf("the values of {%.300s}", strings.Join(columns, "}, {"))
}

// readValueSource lists all of the source's files, and detects their format. It returns nil if the source is lists
// of values, or a table.
func (p *planner) readValueSource(ctx context.Context) (*source.Inputs, error) {
	src := p.spec.GetSource()
	// Ignore the error, which readInput has already checked.
	if l, _ := p.lakes.find(ctx, src, p.source); l != nil || len(src.GetLists()) > 0 {
		return nil, cmp.Or(p.readSource(ctx), p.countLakeRows(ctx))
	}
	p.source.NoMembers = "--incremental with --each-line"
	listing, err := p.listGrowing(ctx, src, p.source)
	if err == nil {
		err = p.checkInputsExist(listing, nil)
	}
	if err != nil {
		return nil, err
	}
	p.plan.Fragments, err = p.finishedRecords(ctx, p.withoutUnfinishedArchives(ctx, listing))
	if err != nil {
		return nil, err
	}
	if len(p.plan.Fragments) == 0 {
		return nil, p.nothingNew("in an input that has no values yet")
	}
	p.source.OpenAll = true
	if err := p.readSource(ctx); err != nil {
		return nil, err
	}
	return listing.Inputs, p.checkFormatOptions(src, p.plan.GetFormat())
}

// finishedRecords returns the files that have records. It cuts off a file's last record if that may still be
// incomplete, so that the program never runs with half a value.
func (p *planner) finishedRecords(ctx context.Context, files []*workpb.Fragment) (finished []*workpb.Fragment, _ error) {
	s := &selector{planner: p}
	for _, f := range files {
		if size := f.GetSizeBytes(); size > 0 {
			s.files = append(s.files, &candidate{File: fileid.File{Path: f.GetPath(), Size: size}, fragment: f, action: reads, end: size})
		}
	}
	if err := s.cutSections(ctx); err != nil {
		return nil, err
	}
	if some := s.where((*candidate).waits); len(some) > 0 {
		p.addNote(note.WaitingValue.New("file", some[0].name()))
	}
	for _, c := range s.where((*candidate).isRead) {
		finished = append(finished, c.fragment)
	}
	return finished, nil
}

// listValues runs the lister over the source's records. The records first pass through the same steps that would
// precede the program in an ordinary job.
func (p *planner) listValues(ctx context.Context, stage *pb.Stage, lister *command.Lister) error {
	b := p.newBuilder()
	step, err := commandStep(p.spec, stage, false)
	if err == nil {
		err = b.findValues(ctx, stage)
	}
	if err != nil {
		return err
	}
	step.Options = stage.GetCommandOptions()
	lister.Step = step
	lister.Others = p.placeholdersOf(stage)
	var links []chain.Link
	for _, step := range b.current.GetSteps() {
		links = append(links, chain.Link{Step: p.readerOf(step), Format: pb.Format_FORMAT_ARROW})
	}
	var splits []*workpb.Split
	for i, f := range p.plan.GetFragments() {
		splits = append(splits, &workpb.Split{Fragment: uint32(i), To: f.GetExtent(), Source: f})
	}
	a := &processor.Attempt{TimeZone: p.spec.GetTimeZone(), Threads: 1, Read: func(int64, int64) {},
		Skip: func(bad *processor.BadRecord) error {
			return processor.Fatal("%s has a record that can't be read, so correct or remove it: %s", bad.File, bad.Reason)
		}}
	return chain.Run(ctx, a, append(links, chain.Link{Step: processor.StepFunc(lister.Run)}), p.reader().Input(splits), nil)
}

// readerOf returns the processor of a step that converts the source to records.
func (p *planner) readerOf(step *workpb.Step) processor.Step {
	if step.GetRead() != nil {
		return format.NewReadStep(step.GetRead())
	}
	return processor.StepFunc(func(ctx context.Context, _ *processor.Attempt, in processor.Input, out processor.Output) error {
		return p.deps.Try(ctx, step.GetSql(), in, out)
	})
}

// keepValueFiles stores fingerprints of the source's files, for CheckFiles. If the job is continued later, it must
// not run values that the user has removed in the meantime.
func (p *planner) keepValueFiles(ctx context.Context, inputs *source.Inputs) error {
	if inputs == nil {
		return nil
	}
	fragments := p.plan.GetFragments()
	listing := inputs.Identify(ctx, fragments)
	files := make([]*bookmarkpb.KnownFile, len(fragments))
	p.bookmark.Keep(filesPart, &bookmarkpb.FileSelection{Fragments: fragments, Files: files})
	return listing.Each(len(files), func(i int) error {
		content, err := listing.Open(i)
		if err != nil {
			return err
		}
		defer content.Close()
		files[i] = &bookmarkpb.KnownFile{Version: listing.Files[i].Version}
		files[i].Read, err = fileid.Take(content, listing.Files[i].Size, true)
		if err == io.EOF {
			return source.Changed(fragments[i])
		}
		return err
	})
}

// checkValueStage refuses a plan in which a failed value could not be traced back to its position in the input.
// Such a value would wrongly count as done.
func (p *planner) checkValueStage() error {
	first := p.plan.GetStages()[0]
	if !p.knowsByValue() || first.GetCalls().GetMayStop() && first.GetSteps()[0].GetCommand().GetEach() {
		return nil
	}
	return processor.Fatal("--incremental can't tell which values of the first stage succeed: leave out its exchange, or move the later stages to another job")
}
