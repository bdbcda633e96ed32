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
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/command/doneitems"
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

// tracksInputByValue reports whether the job is incremental and recognizes its records by their values.
func (p *planner) tracksInputByValue() bool {
	if p.incremental == nil || p.source.isConnectorOnly() {
		return false
	}
	first := p.graph.stages[0]
	src := p.spec.GetSource()
	isOnlyReader := p.graph.source.readerCount == 1 && slices.Contains(first.inputCandidates, p.graph.source)
	hasResultPerFile := p.hasFilePerInput() || jobspec.PassesPathsToProgram(p.spec) || src.GetFormat() == pb.Format_FORMAT_FILES
	hasRecords := len(src.GetLists()) > 0 || len(src.GetFiles()) > 0 && !hasResultPerFile
	return isOnlyReader && hasRecords && jobspec.StageInvocationMode(p.spec, first.stage) == jobspec.InvokePerRecord
}

// useNewValuesAsSource makes the values that no earlier run has processed the source of the plan.
func (p *planner) useNewValuesAsSource(ctx context.Context) (err error) {
	newValues := &bookmarkpb.NewValues{}
	if p.bookmark.IsReplanned() {
		err = p.bookmark.ReadKeptForReplan(ctx, protocol.BookmarkValuesKey, newValues)
	} else {
		newValues, err = p.selectNewValues(ctx)
	}
	if err != nil {
		return err
	}

	p.newValues = newValues
	listing := &connector.Listing{Format: pb.Format_FORMAT_LINES, Fragments: source.InlineFragment(int64(len(newValues.GetValues())))}
	for _, name := range newValues.GetColumns() {
		listing.Columns = append(listing.Columns, &workpb.Column{Name: name, Type: "VARCHAR"})
	}
	p.source = &input{traits: connector.Traits{Layout: connector.LayoutFiles}, options: p.source.options, fileAccess: p.source.fileAccess}
	return p.source.inferSchema(ctx, p.sourceInferenceRequest(p.listRequest(p.source)), listing, p.plan)
}

// selectNewValues returns the new values, and adds the updated known values to the bookmark's draft.
func (p *planner) selectNewValues(ctx context.Context) (*bookmarkpb.NewValues, error) {
	if err := p.prepareValueSource(ctx); err != nil {
		return nil, err
	}

	known := &bookmarkpb.KnownValues{}
	if err := p.bookmark.ReadPart(ctx, protocol.BookmarkValuesKey, known); err != nil {
		return nil, err
	}
	selection := doneitems.NewSelection(known.GetHashes(), p.bookmark.FailedItemRanges(), maxNewValueBytes)
	hasSucceeded := selection.HashCount() > 0
	lister := &command.ItemLister{Visit: selection.SelectUnlessDone}
	writers := doneitems.DecodeOutputOwners(known.GetWriters())
	adopts, err := p.addValuesToSelection(ctx, selection, writers, lister)
	if err != nil {
		return nil, err
	}

	newValues, failedBefore := selection.SelectedValues()
	switch {
	case hasSucceeded && selection.SeenRecords > 0 && !slices.Equal(known.GetColumns(), lister.KeyColumns):
		return nil, processor.FatalWithNote(note.ValuesDiffer.New("old", formatValueColumns(known.GetColumns()), "now", formatValueColumns(lister.KeyColumns)))
	case selection.HashCount() > maxKnownValues:
		return nil, processor.Fatal("an incremental job can track at most %d values: use another output or --key for the new ones", maxKnownValues)
	case selection.DeferredRecords > 0:
		p.addNote(note.MoreFiles.New("files", note.FormatCount(selection.DeferredRecords, "new value"), "most", fmt.Sprintf("%d MiB of them", maxNewValueBytes>>20)))
	}

	if n := selection.UnmatchedFailureCount(); n > 0 && selection.DeferredRecords == 0 {
		p.addNote(note.FailedGone.New("items", note.FormatCount(int64(n), "value")))
	}
	if len(newValues.GetValues()) > 0 || adopts {
		next := &bookmarkpb.KnownValues{Hashes: selection.BookmarkHashes(), Columns: lister.KeyColumns, Writers: writers.Encode()}
		p.bookmark.ReplacePart(protocol.BookmarkValuesKey, next)
		p.bookmark.TakesFailed = true
	}

	if len(newValues.GetValues()) == 0 {
		return nil, p.reportNoNewInput("in " + note.FormatCount(selection.SeenRecords, "value"))
	}
	newValues.Columns = lister.Columns
	p.bookmark.KeepForReplan(protocol.BookmarkValuesKey, newValues)
	p.bookmark.HasItems = true
	p.bookmark.FailedBefore = int64(failedBefore)
	return newValues, nil
}

// addValuesToSelection passes the source's records to a selection. If the invocations have named outputs, it compares
// each record with its output as Make does. An existing, up-to-date output that the bookmark doesn't attribute to any
// record is adopted, which means that its record counts as done. The result reports whether that has happened.
func (p *planner) addValuesToSelection(
	ctx context.Context, s *doneitems.Selection, writers *doneitems.OutputOwners, lister *command.ItemLister,
) (adopts bool, _ error) {
	stage := p.graph.stages[0].stage
	if !p.determinesOutputNames(stage) {
		return false, p.scanSourceValues(ctx, stage, lister)
	}

	written, err := p.invocationOutputTimes(ctx, stage)
	if err != nil {
		return false, err
	}

	lists := map[string]*workpb.Fragment{}
	for _, f := range p.plan.GetFragments() {
		lists[f.GetPath()] = f
	}

	var adopted, stale []sink.ItemOutput
	lister.Visit = func(key []string, value func() processor.InvocationInput) error {
		v := value()
		output := p.invocationOutputName(lister.Columns, v)
		at, exists := written[output.Name]
		s.ConsumeSuccess(key)
		// An invocation that has failed has not written this output.
		if exists && s.ConsumeFailure(key) {
			writers.RemoveOwner(output.Name)
		}
		switch isKnown, isOwn := writers.LookupOwner(output.Name, key); {
		case v.InvalidReason != "":
			return s.Select(key, value)
		case !exists:
			writers.SetOwner(output.Name, key)
			return s.Select(key, value)
		case isOwn: // this record has already written the output
		case (isKnown || sink.IsOlderThanInput(at, lists[v.File])) && !p.hasIfChangedPolicy(pb.IfChanged_IF_CHANGED_SKIP):
			stale = append(stale, output)
		default:
			writers.SetOwner(output.Name, key)
			adopted = append(adopted, output)
		}
		return nil
	}

	err = p.scanSourceValues(ctx, stage, lister)
	if n := len(adopted); n > 0 {
		p.addNote(note.AdoptedOutputs.New("outputs", note.FormatCountSuchAs(n, "existing output", "existing outputs"), "name", adopted[0].Name))
	}
	if n := len(stale); n > 0 {
		p.addNote(note.OlderOutputs.New("items", note.FormatCountSuchAs(n, "value", "values"), "item", stale[0].ItemDescription, "name", stale[0].Name))
	}
	return len(adopted) > 0, err
}

// invocationOutputTimes checks the output names of all of the source's records, and returns each existing output's
// time. No output counts if the job overwrites its folder.
func (p *planner) invocationOutputTimes(ctx context.Context, stage *pb.Stage) (map[string]time.Time, error) {
	outputs, err := p.listInvocationOutputs(ctx, stage)
	if err != nil {
		return nil, err
	}
	if err := sink.CheckOutputNames(outputs); err != nil {
		return nil, err
	}
	if !jobspec.PublishesOutputsPerItem(p.originalSpec()) {
		return nil, nil
	}
	names := make([]string, len(outputs))
	for i, o := range outputs {
		names[i] = o.Name
	}
	return p.originalOutputFolder().ModTimes(ctx, names)
}

func formatValueColumns(columns []string) string {
	return fmt.Sprintf("the values of {%.300s}", strings.Join(columns, "}, {"))
}

// prepareValueSource lists all of the source's records, old and new, and infers their schema.
func (p *planner) prepareValueSource(ctx context.Context) error {
	src := p.source.options
	if p.source.traits.Layout != connector.LayoutFiles || len(src.GetLists()) > 0 {
		if err := p.prepareNewInput(ctx, p.listRequest(p.source)); err != nil {
			return err
		}
		return p.fillLakeRowCounts(ctx, p.plan)
	}
	r := p.incrementalListRequest(ctx, p.source)
	r.Increment.FileSettings.TracksRecordsByValue = true
	r.FileOptions.SniffEveryObject = true
	if err := p.prepareNewInput(ctx, r); err != nil {
		return err
	}
	return p.checkFormatOptions(src, p.plan.GetFormat())
}

// scanSourceValues runs the lister over the source's records. The records first pass through the same steps that would
// precede the program in an ordinary job.
func (p *planner) scanSourceValues(ctx context.Context, stage *pb.Stage, lister *command.ItemLister) error {
	b := p.newStageBuilder()
	step, err := newCommandStep(p.spec, stage, false)
	if err != nil {
		return err
	}
	if err := b.preparePlaceholderColumns(ctx, stage); err != nil {
		return err
	}

	step.Options = stage.GetCommandOptions()
	lister.Step = step
	lister.ExtraTemplate = p.placeholderTemplates(stage)
	var links []chain.PreparedStep
	for _, step := range b.currentStage.GetSteps() {
		links = append(links, chain.PreparedStep{Step: p.decodingProcessor(step), OutputFormat: pb.Format_FORMAT_ARROW})
	}

	var splits []*workpb.Split
	for i, f := range p.plan.GetFragments() {
		splits = append(splits, &workpb.Split{Fragment: uint32(i), To: f.GetExtent(), Source: f})
	}

	a := &processor.Attempt{TimeZone: p.spec.GetTimeZone(), Threads: 1, ReportRead: func(int64, int64) {},
		SkipBadRecord: func(bad *processor.BadRecord) error {
			return processor.Fatal("%s has a record that can't be read, so correct or remove it: %s", bad.File, bad.Reason)
		}}
	links = append(links, chain.PreparedStep{Step: processor.StepFunc(lister.Run)})
	return chain.Run(ctx, a, links, p.source.newReader().StepInput(splits), nil)
}

// decodingProcessor returns the processor of a step that converts the source to records.
func (p *planner) decodingProcessor(step *workpb.Step) processor.Step {
	if step.GetRead() != nil {
		return format.NewReadStep(step.GetRead())
	}
	return processor.StepFunc(func(ctx context.Context, _ *processor.Attempt, in processor.Input, out processor.Output) error {
		return p.deps.RunSampleQuery(ctx, step.GetSql(), in, out)
	})
}

// checkFailedValuesTraceable refuses a plan in which a failed value could not be traced back to its position in the
// input. Such a value would wrongly count as done.
func (p *planner) checkFailedValuesTraceable() error {
	first := p.plan.GetStages()[0]
	if !p.tracksInputByValue() || first.GetCalls().GetMayStop() && first.GetSteps()[0].GetCommand().GetEach() {
		return nil
	}
	return processor.Fatal("--incremental can't tell which values of the first stage succeed: leave out its exchange, or move the later stages to another job")
}
