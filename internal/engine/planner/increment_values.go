package planner

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/doneitems"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If an incremental job starts by running a program for each record, it tells old records from new ones by their
// values, and not by their files. The planner reads all records, and stores the new ones as the job's input. The
// commit then records the positions of the values that were dead-lettered.

// These limits exist because workers hold the new values and the known hashes in memory.
const maxNewValueBytes, maxKnownValues = 256 << 20, 20_000_000

// knowsByValue reports whether the job is incremental and recognizes its records by their values.
func (p *planner) knowsByValue() bool {
	if p.increment == nil || p.source.hasRecords() {
		return false
	}
	first := p.graph.stages[0]
	src := p.spec.GetSource()
	isOnlyReader := p.graph.source.readers == 1 && slices.Contains(first.inputs, p.graph.source)
	hasResultPerFile := p.hasFilePerInput() || jobspec.GivesPaths(p.spec) || src.GetFormat() == pb.Format_FORMAT_FILES
	hasRecords := len(src.GetLists()) > 0 || len(src.GetFiles()) > 0 && !hasResultPerFile
	return isOnlyReader && hasRecords && jobspec.InvocationsOf(p.spec, first.stage) == jobspec.InvocationsPerRecord
}

// readValues makes the values that no earlier run has processed the source of the plan.
func (p *planner) readValues(ctx context.Context) (err error) {
	own := &bookmarkpb.NewValues{}
	if p.bookmark.Repeats() {
		err = p.bookmark.Kept(ctx, protocol.ValuesPart, own)
	} else {
		own, err = p.selectValues(ctx)
	}
	if err != nil {
		return err
	}
	p.newValues = own
	l := &connector.Listing{Format: pb.Format_FORMAT_LINES, Fragments: source.InlineFragment(int64(len(own.GetValues())))}
	for _, name := range own.GetColumns() {
		l.Columns = append(l.Columns, &workpb.Column{Name: name, Type: "VARCHAR"})
	}
	p.source = &input{traits: connector.Traits{Layout: connector.Files}, options: p.source.options, access: p.source.access}
	return p.source.describe(ctx, p.sourceRequest(p.request(p.source)), l, p.plan)
}

// selectValues returns the new values, and adds the updated known values to the bookmark's draft.
func (p *planner) selectValues(ctx context.Context) (*bookmarkpb.NewValues, error) {
	if err := p.readValueSource(ctx); err != nil {
		return nil, err
	}
	known := &bookmarkpb.KnownValues{}
	if err := p.bookmark.Read(ctx, protocol.ValuesPart, known); err != nil {
		return nil, err
	}
	s := doneitems.NewSelection(known.GetHashes(), p.bookmark.FailedItems(), maxNewValueBytes)
	hasSucceeded := s.Count() > 0
	lister := &command.Lister{Visit: s.Add}
	writers := doneitems.NewWriters(known.GetWriters())
	adopts, err := p.visitValues(ctx, s, writers, lister)
	if err != nil {
		return nil, err
	}
	own, failedBefore := s.Selected()
	switch {
	case hasSucceeded && s.Seen > 0 && !slices.Equal(known.GetColumns(), lister.KeyColumns):
		return nil, processor.Refuse(note.ValuesDiffer.New("old", valuesOf(known.GetColumns()), "now", valuesOf(lister.KeyColumns)))
	case s.Count() > maxKnownValues:
		return nil, processor.Fatal("a bookmark can know at most %d values: give the new ones another output or --key", maxKnownValues)
	case s.Left > 0:
		p.plan.LeavesInput = true
		p.addNote(note.MoreFiles.New("files", note.Plural(s.Left, "new value"), "most", fmt.Sprintf("%d MiB of them", maxNewValueBytes>>20)))
	}
	if n := s.FailedUnseen(); n > 0 && s.Left == 0 {
		p.addNote(note.FailedGone.New("items", note.Plural(int64(n), "value")))
	}
	if len(own.GetValues()) > 0 || adopts {
		next := &bookmarkpb.KnownValues{Hashes: s.Hashes(), Columns: lister.KeyColumns, Writers: writers.Encode()}
		p.bookmark.Replace(protocol.ValuesPart, next)
		p.bookmark.TakesFailed = true
	}
	if len(own.GetValues()) == 0 {
		return nil, p.nothingNew("in " + note.Plural(s.Seen, "value"))
	}
	own.Columns = lister.Columns
	p.bookmark.Keep(protocol.ValuesPart, own)
	p.bookmark.HasItems = true
	p.bookmark.FailedBefore = int64(failedBefore)
	return own, nil
}

// visitValues passes the source's records to a selection. If the invocations have named outputs, it compares each record with
// its output as Make does. It reports whether it has adopted an output.
func (p *planner) visitValues(
	ctx context.Context, s *doneitems.Selection, writers *doneitems.Writers, lister *command.Lister,
) (adopts bool, _ error) {
	stage := p.graph.stages[0].stage
	if !p.namesOutputs(stage) {
		return false, p.listValues(ctx, stage, lister)
	}
	written, err := p.invocationOutputTimes(ctx, stage)
	if err != nil {
		return false, err
	}
	lists := map[string]*workpb.Fragment{}
	for _, f := range p.plan.GetFragments() {
		lists[f.GetPath()] = f
	}
	var adopted, stale []sink.Named
	lister.Visit = func(key []string, value func() processor.Value) error {
		v := value()
		output := p.outputOfInvocation(lister.Columns, v)
		at, exists := written[output.Name]
		s.Match(key)
		// An invocation that has failed has not written this output.
		if exists && s.MatchFailed(key) {
			writers.Forget(output.Name)
		}
		switch isKnown, isOwn := writers.Find(output.Name, key); {
		case v.Fault != "":
			return s.Select(key, value)
		case !exists:
			writers.Set(output.Name, key)
			return s.Select(key, value)
		case isOwn:
		case (isKnown || sink.IsOlder(at, lists[v.File])) && !p.ifChanged(pb.IfChanged_IF_CHANGED_SKIP):
			stale = append(stale, output)
		default:
			writers.Set(output.Name, key)
			adopted = append(adopted, output)
		}
		return nil
	}
	err = p.listValues(ctx, stage, lister)
	if n := len(adopted); n > 0 {
		p.addNote(note.AdoptedOutputs.New("outputs", note.SuchAs(n, "existing output", "existing outputs"), "name", adopted[0].Name))
	}
	if n := len(stale); n > 0 {
		p.plan.LeavesInput = true
		p.addNote(note.OlderOutputs.New("items", note.SuchAs(n, "value", "values"), "item", stale[0].Item, "name", stale[0].Name))
	}
	return len(adopted) > 0, err
}

// invocationOutputTimes checks the output names of all of the source's records, and returns each existing output's time.
// No output counts if the job overwrites its folder.
func (p *planner) invocationOutputTimes(ctx context.Context, stage *pb.Stage) (map[string]time.Time, error) {
	outputs, err := p.outputsOfInvocations(ctx, stage)
	if err == nil {
		err = sink.CheckNames(outputs)
	}
	if err != nil || !jobspec.PublishesOutputs(p.realSpec()) {
		return nil, err
	}
	names := make([]string, len(outputs))
	for i, o := range outputs {
		names[i] = o.Name
	}
	return p.realFolder().Times(ctx, names)
}

func valuesOf(columns []string) string {
	return fmt.Sprintf("the values of {%.300s}", strings.Join(columns, "}, {"))
}

// readValueSource lists and describes all of the source's records, old and new.
func (p *planner) readValueSource(ctx context.Context) error {
	src := p.source.options
	if p.source.traits.Layout != connector.Files || len(src.GetLists()) > 0 {
		if err := p.readNew(ctx, p.request(p.source)); err != nil {
			return err
		}
		return p.countRows(ctx, p.plan)
	}
	r := p.incrementRequest(ctx, p.source)
	r.Increment.ForFiles.ByValue = true
	r.Files.OpenAll = true
	if err := p.readNew(ctx, r); err != nil {
		return err
	}
	return p.checkFormatOptions(src, p.plan.GetFormat())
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
	return chain.Run(ctx, a, append(links, chain.Link{Step: processor.StepFunc(lister.Run)}), p.source.reader().Input(splits), nil)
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

// checkValueStage refuses a plan in which a failed value could not be traced back to its position in the input.
// Such a value would wrongly count as done.
func (p *planner) checkValueStage() error {
	first := p.plan.GetStages()[0]
	if !p.knowsByValue() || first.GetCalls().GetMayStop() && first.GetSteps()[0].GetCommand().GetEach() {
		return nil
	}
	return processor.Fatal("--incremental can't tell which values of the first stage succeed: leave out its exchange, or move the later stages to another job")
}
