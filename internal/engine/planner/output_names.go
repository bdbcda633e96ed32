package planner

import (
	"cmp"
	"context"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/command/doneitems"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// With --output-name, each input file or invocation gets its own output file, named by a pattern such as
// {dir}/{stem}.txt. This file expands the names during planning wherever the items are already known, so that a
// duplicate or invalid name fails the job before any work is done, and items whose outputs exist can be skipped.

func (p *planner) outputNamePattern() string { return jobspec.PerItemOutputPattern(p.originalSpec()) }

func (p *planner) hasFilePerInput() bool { return jobspec.HasFilePerInput(p.originalSpec()) }

// originalOutputFolder returns the output folder of the original job, for reading only.
func (p *planner) originalOutputFolder() sink.OutputFolder {
	job := &workpb.JobContext{Spec: p.originalSpec(), Plan: &workpb.Plan{Bookmark: p.plan.GetBookmark()}}
	return sink.NewOutputFolder(p.deps.DataRoots, job)
}

// hasPlaceholder reports whether the given built-in placeholder, such as {dir}, appears in the job's output name
// or in one of its commands.
func (p *planner) hasPlaceholder(text string) bool {
	has := func(s string) bool { return slices.Contains(placeholder.FindItemPlaceholders(s), text) }
	commandHas := func(s *pb.Stage) bool { return has(s.GetCommand()) }
	return has(p.outputNamePattern()) || slices.ContainsFunc(jobspec.FlattenedStages(p.spec), commandHas)
}

// planPerFileOutputNames finds the folder that {dir} is relative to. If outputs are named after the input files, it
// also checks those names, and returns a listing without the input files that the job skips.
func (p *planner) planPerFileOutputNames(ctx context.Context, all *connector.Listing) (*connector.Listing, error) {
	files := all.Fragments
	if p.hasPlaceholder("{dir}") {
		named := source.NewInputFolderSet(p.spec.GetSource(), files, p.source.fileAccess).ResolvedPaths
		p.plan.InputFolder = cmp.Or(
			all.DirPlaceholderRoot, sink.CommonFolder(slices.Values(slices.Sorted(maps.Keys(named)))),
		)
	}
	if !p.hasFilePerInput() {
		return all, nil
	}

	files = p.excludeOwnOutputFiles(files)
	listing := new(*all)
	listing.Fragments = files
	outputs := make([]sink.ItemOutput, len(files))
	for i, f := range files {
		outputs[i] = sink.OutputForInput(p.outputNamePattern(), f, i, p.plan.GetInputFolder())
	}

	skipped, err := p.checkOutputNames(ctx, outputs)
	// Dropping files would change the numbers in {#}. So if that is used, keep all files, and let the workers skip
	// them.
	if !slices.Contains(skipped, true) || p.hasPlaceholder("{#}") {
		return listing, err
	}

	listing.Fragments = nil
	for i, f := range files {
		if !skipped[i] {
			listing.Fragments = append(listing.Fragments, f)
		}
	}
	if len(listing.Fragments) == 0 { // a plan needs at least one file; the worker will skip it
		listing.Fragments = files[:1]
	}
	return listing, err
}

// excludeOwnOutputFiles applies to a job that skips existing outputs. It drops each input file that is itself the
// output for another input file. Otherwise every further run would convert those outputs again.
func (p *planner) excludeOwnOutputFiles(files []*workpb.Fragment) []*workpb.Fragment {
	if !jobspec.SkipsExistingOutputs(p.originalSpec()) || p.incremental != nil || len(p.source.fileAccess.Uploads.Inputs()) > 0 {
		return files
	}

	folder := location.Clean(p.originalSpec().GetSink().GetFiles().GetFolder())
	if !location.IsAbs(folder) {
		folder, _ = filepath.Abs(folder) // on failure, the sink reports the error later
	}
	folder = p.source.fileAccess.ResolveSymlinks(folder)

	inputs := source.NewInputFolderSet(p.spec.GetSource(), files, p.source.fileAccess)
	isOutput := map[string]bool{}
	for i, f := range files {
		output := location.Join(folder, sink.OutputForInput(p.outputNamePattern(), f, i, p.plan.GetInputFolder()).Name)
		if _, holdsItsInput := location.RelativePath(output, inputs.BookmarkPath(f)); !holdsItsInput {
			isOutput[output] = true
		}
	}

	others := slices.DeleteFunc(slices.Clone(files), func(f *workpb.Fragment) bool {
		path := inputs.BookmarkPath(f)
		// Also check the file's parent folders, because an output may be a folder.
		for !isOutput[path] && location.Dir(path) != path {
			path = location.Dir(path)
		}
		return isOutput[path]
	})
	if len(others) == 0 {
		return files
	}
	return others
}

// determinesOutputNames reports whether the output files are named after the invocations of the program in stage s. It
// identifies stages by their index, so that it also works for a dry run, whose first stages are the same as in the real
// job.
func (p *planner) determinesOutputNames(s *pb.Stage) bool {
	original := p.originalSpec()
	naming := slices.Index(original.GetStages(), jobspec.FilePerInvocationStage(original))
	return naming >= 0 && naming == slices.Index(p.spec.GetStages(), s)
}

// placeholderTemplates returns all texts that may have placeholders for the items of a stage. These are the stage's
// command, the commands of later programs that get the stage's files, and the output's name.
func (p *planner) placeholderTemplates(s *pb.Stage) string {
	texts := []string{s.GetCommand()}
	all := jobspec.FlattenedStages(p.originalSpec())
	next := slices.Index(jobspec.FlattenedStages(p.spec), s) + 1
	for i := next; i < len(all) && jobspec.RunsPerPreviousOutputFile(p.originalSpec(), all[i]); i++ {
		texts = append(texts, all[i].GetCommand())
	}
	if p.determinesOutputNames(s) {
		texts = append(texts, p.outputNamePattern())
	}
	return strings.Join(texts, " ")
}

// configureDryRunStep makes a step print its commands instead of running them. The printed commands name the real job's
// output files.
func (b *stageBuilder) configureDryRunStep(s *pb.Stage, step *workpb.CommandStep) {
	original := b.originalSpec()
	if len(original.GetStages()) > len(b.spec.GetStages()) {
		b.addNote(note.DryRunEnds.New("stage", b.stageName))
	}
	step.Prints = true
	step.NamesOutput = b.determinesOutputNames(s) || jobspec.HasFilePerInput(original)
	if !step.NamesOutput {
		return
	}

	b.plan.DryOutput = proto.CloneOf(original.GetSink().GetFiles())
	if b.incremental != nil && jobspec.HasFilePerInput(original) { // the planner has left out the files whose outputs stay
		b.plan.DryOutput.IfExists = pb.IfExists_IF_EXISTS_UNSPECIFIED
	}
	items, _ := b.programInputItems(s)
	isLastStage := len(original.GetStages()) == len(b.spec.GetStages())
	if isLastStage && items.Columns.HasOutPlaceholder(s.GetCommand()) {
		step.Out = workpb.OutUse_OUT_USE_RESULT
	}
}

// checkInvocationOutputNames checks the output names of a stage's invocations, as far as they are known before the job
// runs.
func (b *stageBuilder) checkInvocationOutputNames(ctx context.Context, s *pb.Stage, readsSource bool) error {
	items, known := b.programInputItems(s)
	if !known {
		return nil
	}
	err := sink.CheckNamePattern(b.outputNamePattern(), items)
	if jobspec.StageInvocationMode(b.spec, b.inputNode.stage) == jobspec.InvokePerRecord {
		return rewriteFailureMessage(err, func(message string) string {
			return message + "\nThe files are named after the last step with --each-line: if only the first needs that flag, put it after that step"
		})
	}
	if err != nil || !readsSource || b.source.traits.Layout == connector.LayoutMessages {
		return err
	}
	return b.checkSourceRecordOutputs(ctx, s)
}

// checkSourceRecordOutputs checks the output names of a program that runs for each record of the source.
func (p *planner) checkSourceRecordOutputs(ctx context.Context, s *pb.Stage) error {
	outputs, err := p.listInvocationOutputs(ctx, s)
	if err != nil {
		return err
	}
	_, err = p.checkOutputNames(ctx, outputs)
	return err
}

// invocationOutputName names the output of the invocation for a record with the given columns.
func (p *planner) invocationOutputName(columns []string, v processor.InvocationInput) sink.ItemOutput {
	values := placeholder.Values{WholeItem: v.WholeRecordValues, Columns: v.ColumnValues, ItemNumber: v.SequenceNumber}
	name := placeholder.ColumnNames(columns).ExpandOutputName(p.outputNamePattern(), values)
	return sink.ItemOutput{Name: name, ItemDescription: values.FormatItem()}
}

// listInvocationOutputs names the outputs of a program that runs for each record of the source.
func (p *planner) listInvocationOutputs(ctx context.Context, s *pb.Stage) ([]sink.ItemOutput, error) {
	var outputs []sink.ItemOutput
	lister := &command.ItemLister{}
	add := func(v processor.InvocationInput) error {
		// Skip an invalid value. Its invocation will fail, so it needs no output name.
		if v.InvalidReason == "" {
			outputs = append(outputs, p.invocationOutputName(lister.Columns, v))
		}
		if len(outputs) > jobspec.MaxFragments {
			return processor.Fatal("a job can name at most %d output files: divide the input", jobspec.MaxFragments)
		}
		return p.checkArgsNotOverwritten(slices.Concat(v.WholeRecordValues, v.ColumnValues))
	}

	if p.newValues == nil {
		lister.Visit = func(_ []string, value func() processor.InvocationInput) error { return add(value()) }
		err := p.scanSourceValues(ctx, s, lister)
		return outputs, err
	}

	// An incremental job has already read its new values.
	values, err := doneitems.DecodeValues(p.newValues, 0, int64(len(p.newValues.GetValues())))
	if err != nil {
		return nil, err
	}
	lister.Columns = p.newValues.GetColumns()
	for _, v := range values {
		if err := add(v); err != nil {
			return nil, err
		}
	}
	return outputs, nil
}

// checkArgsNotOverwritten fails if one of an invocation's argument values names a local file that overwriting the
// output folder would remove.
func (p *planner) checkArgsNotOverwritten(values []string) error {
	if !p.replacesOutput || p.previousPlan != nil || p.outputFolder == nil {
		return nil
	}
	var files []*workpb.Fragment
	for _, value := range values {
		path, _ := filepath.Abs(source.JoinSourceFolder(p.spec.GetSource(), value))
		if _, err := p.deps.DataRoots.Lstat(path); err == nil && value != "" {
			files = append(files, &workpb.Fragment{Path: path})
		}
	}
	return p.outputFolder.CheckInputsPreserved(files)
}

// checkOutputNames refuses output names that are invalid, duplicated or already taken. For each output, it returns
// whether the job skips it. It returns nil if the job is being planned again, because the new plan must have the
// same input as the earlier one.
func (p *planner) checkOutputNames(ctx context.Context, outputs []sink.ItemOutput) (skipped []bool, err error) {
	p.plan.NamesChecked = true
	if err := sink.CheckOutputNames(outputs); err != nil || p.previousPlan != nil {
		return nil, err
	}
	if skipped, err = p.originalOutputFolder().FindSkippedOutputs(ctx, outputs); err != nil {
		return nil, err
	}
	if n := len(slices.DeleteFunc(slices.Clone(skipped), func(is bool) bool { return !is })); n > 0 {
		p.addNote(note.SkippedExisting.New("count", strconv.Itoa(n), "items", note.FormatCount(int64(len(outputs)), "item")))
	}
	return skipped, nil
}
