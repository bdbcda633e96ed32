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
	"github.com/millrace/millrace/internal/engine/doneitems"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func (p *planner) outputName() string { return jobspec.ItemPattern(p.realSpec()) }

func (p *planner) hasFilePerInput() bool { return jobspec.HasFilePerInput(p.realSpec()) }

// realFolder returns the output folder of the real job, only for looking at it.
func (p *planner) realFolder() sink.FileTarget {
	return sink.In(p.deps.Roots, &workpb.JobContext{Spec: p.realSpec(), Plan: &workpb.Plan{Bookmark: p.plan.GetBookmark()}})
}

// hasPlaceholder reports whether the given built-in placeholder, such as {dir}, appears in the job's output name
// or in one of its commands.
func (p *planner) hasPlaceholder(text string) bool {
	has := func(s string) bool { return slices.Contains(placeholder.In(s), text) }
	return has(p.outputName()) || slices.ContainsFunc(jobspec.Stages(p.spec), func(s *pb.Stage) bool { return has(s.GetCommand()) })
}

// nameFiles finds the folder that {dir} is relative to. If outputs are named after the input files, it also checks
// those names, and returns a listing without the input files that the job skips.
func (p *planner) nameFiles(ctx context.Context, all *connector.Listing) (*connector.Listing, error) {
	files := all.Fragments
	if p.hasPlaceholder("{dir}") {
		named := source.InputsOf(p.spec.GetSource(), files, p.source.access).Real
		p.plan.InputFolder = cmp.Or(
			all.DirFolder, sink.CommonFolder(slices.Values(slices.Sorted(maps.Keys(named)))),
		)
	}
	if !p.hasFilePerInput() {
		return all, nil
	}
	files = p.withoutOutputs(files)
	l := new(*all)
	l.Fragments = files
	outputs := make([]sink.Named, len(files))
	for i, f := range files {
		outputs[i] = sink.NameOf(p.outputName(), f, i, p.plan.GetInputFolder())
	}
	skipped, err := p.checkOutputs(ctx, outputs)
	// Dropping files would change the numbers in {#}. So if that is used, keep all files, and let the workers skip
	// them.
	if !slices.Contains(skipped, true) || p.hasPlaceholder("{#}") {
		return l, err
	}
	l.Fragments = nil
	for i, f := range files {
		if !skipped[i] {
			l.Fragments = append(l.Fragments, f)
		}
	}
	if len(l.Fragments) == 0 { // a plan needs at least one file; the worker will skip it
		l.Fragments = files[:1]
	}
	return l, err
}

// withoutOutputs applies to a job that skips existing outputs. It drops each input file that is itself the output
// for another input file. Otherwise every further run would convert those outputs again.
func (p *planner) withoutOutputs(files []*workpb.Fragment) []*workpb.Fragment {
	if !jobspec.SkipsExisting(p.realSpec()) || p.increment != nil || len(p.source.access.Uploads.Inputs()) > 0 {
		return files
	}
	folder := location.Clean(p.realSpec().GetSink().GetFiles().GetFolder())
	if !location.IsAbs(folder) {
		folder, _ = filepath.Abs(folder) // on failure, the sink reports the error later
	}
	folder = p.source.access.RealPath(folder)
	inputs := source.InputsOf(p.spec.GetSource(), files, p.source.access)
	isOutput := map[string]bool{}
	for i, f := range files {
		output := location.Join(folder, sink.NameOf(p.outputName(), f, i, p.plan.GetInputFolder()).Name)
		if _, holdsItsInput := location.Inside(output, inputs.Path(f)); !holdsItsInput {
			isOutput[output] = true
		}
	}
	others := slices.DeleteFunc(slices.Clone(files), func(f *workpb.Fragment) bool {
		path := inputs.Path(f)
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

// namesOutputs reports whether the output files are named after the invocations of the program in stage s. It identifies
// stages by their index, so that it also works for a dry run, whose first stages are the same as in the real job.
func (p *planner) namesOutputs(s *pb.Stage) bool {
	real := p.realSpec()
	naming := slices.Index(real.GetStages(), jobspec.NamingStage(real))
	return naming >= 0 && naming == slices.Index(p.spec.GetStages(), s)
}

// placeholdersOf returns all texts that may have placeholders for the items of a stage. These are the stage's
// command, the commands of later programs that get the stage's files, and the output's name.
func (p *planner) placeholdersOf(s *pb.Stage) string {
	texts := []string{s.GetCommand()}
	all := jobspec.Stages(p.realSpec())
	for i := slices.Index(jobspec.Stages(p.spec), s) + 1; i < len(all) && jobspec.FollowsOut(p.realSpec(), all[i]); i++ {
		texts = append(texts, all[i].GetCommand())
	}
	if p.namesOutputs(s) {
		texts = append(texts, p.outputName())
	}
	return strings.Join(texts, " ")
}

// makeDry makes a step print its commands instead of running them. The printed commands name the real job's output
// files.
func (b *builder) makeDry(s *pb.Stage, step *workpb.CommandStep) {
	real := b.realSpec()
	if len(real.GetStages()) > len(b.spec.GetStages()) {
		b.addNote(note.DryRunEnds.New("stage", b.name))
	}
	step.Prints = true
	step.NamesOutput = b.namesOutputs(s) || jobspec.HasFilePerInput(real)
	if !step.NamesOutput {
		return
	}
	b.plan.DryOutput = proto.CloneOf(real.GetSink().GetFiles())
	if b.increment != nil && jobspec.HasFilePerInput(real) { // the planner has left out the files whose outputs stay
		b.plan.DryOutput.IfExists = pb.IfExists_IF_EXISTS_UNSPECIFIED
	}
	if items, _ := b.itemsOf(s); len(real.GetStages()) == len(b.spec.GetStages()) && items.Names.HasOut(s.GetCommand()) {
		step.Out = workpb.OutUse_OUT_USE_RESULT
	}
}

// checkInvocationNames checks the output names of a stage's invocations, as far as they are known before the job runs.
func (b *builder) checkInvocationNames(ctx context.Context, s *pb.Stage, readsSource bool) error {
	items, known := b.itemsOf(s)
	if !known {
		return nil
	}
	err := sink.CheckPattern(b.outputName(), items)
	if jobspec.InvocationsOf(b.spec, b.input.stage) == jobspec.InvocationsPerRecord {
		return reword(err, func(message string) string {
			return message + "\nThe files are named after the last step with --each-line: if only the first needs that flag, put it after that step"
		})
	}
	if err != nil || !readsSource || b.source.traits.Layout == connector.Messages {
		return err
	}
	return b.nameInvocations(ctx, s)
}

// nameInvocations checks the output names of a program that runs for each record of the source.
func (p *planner) nameInvocations(ctx context.Context, s *pb.Stage) error {
	outputs, err := p.outputsOfInvocations(ctx, s)
	if err == nil {
		_, err = p.checkOutputs(ctx, outputs)
	}
	return err
}

// outputOfInvocation names the output of the invocation for a record with the given columns.
func (p *planner) outputOfInvocation(columns []string, v processor.Value) sink.Named {
	values := placeholder.Values{Whole: v.Whole, Columns: v.Columns, Number: v.Number}
	return sink.Named{Name: placeholder.Names(columns).OutputName(p.outputName(), values), Item: values.Describe()}
}

// outputsOfInvocations names the outputs of a program that runs for each record of the source.
func (p *planner) outputsOfInvocations(ctx context.Context, s *pb.Stage) ([]sink.Named, error) {
	var outputs []sink.Named
	lister := &command.Lister{}
	add := func(v processor.Value) error {
		// Skip a faulty value. Its invocation will fail, so it needs no output name.
		if v.Fault == "" {
			outputs = append(outputs, p.outputOfInvocation(lister.Columns, v))
		}
		if len(outputs) > jobspec.MaxFragments {
			return processor.Fatal("a job can name at most %d output files: divide the input", jobspec.MaxFragments)
		}
		return p.checkNamedFiles(slices.Concat(v.Whole, v.Columns))
	}
	var err error
	if own := p.newValues; own == nil {
		lister.Visit = func(_ []string, value func() processor.Value) error { return add(value()) }
		err = p.listValues(ctx, s, lister)
	} else {
		var all []processor.Value
		all, err = doneitems.Decode(own, 0, int64(len(own.GetValues())))
		for lister.Columns = own.GetColumns(); len(all) > 0 && err == nil; all = all[1:] {
			err = add(all[0])
		}
	}
	return outputs, err
}

// checkNamedFiles fails if one of an invocation's argument values names a local file that overwriting the output folder
// would remove.
func (p *planner) checkNamedFiles(values []string) error {
	if !p.replacesOutput || p.before != nil || p.folder == nil {
		return nil
	}
	var files []*workpb.Fragment
	for _, value := range values {
		path, _ := filepath.Abs(source.Below(p.spec.GetSource(), value))
		if _, err := p.deps.Roots.Lstat(path); err == nil && value != "" {
			files = append(files, &workpb.Fragment{Path: path})
		}
	}
	return p.folder.CheckInputs(files)
}

// checkOutputs refuses output names that are invalid, duplicated or already taken. For each output, it returns
// whether the job skips it. It returns nil if the job is being planned again, because the new plan must have the
// same input as the earlier one.
func (p *planner) checkOutputs(ctx context.Context, outputs []sink.Named) (skipped []bool, err error) {
	p.plan.NamesChecked = true
	if err := sink.CheckNames(outputs); err != nil || p.before != nil {
		return nil, err
	}
	if skipped, err = p.realFolder().Existing(ctx, outputs); err != nil {
		return nil, err
	}
	if n := len(slices.DeleteFunc(slices.Clone(skipped), func(is bool) bool { return !is })); n > 0 {
		p.addNote(note.SkippedExisting.New("count", strconv.Itoa(n), "items", note.Plural(int64(len(outputs)), "item")))
	}
	return skipped, nil
}
