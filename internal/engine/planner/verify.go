package planner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Verify checks that a stage matches the job's spec. The spec comes from the client, but the stage was planned by
// another worker, which may be hostile. A plan that passes can still compute a wrong result. But it runs only the
// spec's programs and functions, and only queries that a client could submit. Verify uses the Roots, Network,
// Queries and Uploads of deps.
func Verify(ctx context.Context, job *workpb.JobContext, deps Deps) error {
	planned := &workpb.JobContext{Plan: job.GetPlan(), Stage: job.GetStage()}
	// A stage that replans gets the plan's other stages too. Skip them, because each is verified when it runs.
	if len(job.GetPlan().GetStages()) > 0 {
		planned.Plan = proto.CloneOf(job.GetPlan())
		planned.Plan.Stages = nil
	}
	if d := job.GetPlan().GetBookmark(); d != nil && (d.GetOwner() != job.GetUser() || d.GetName() != job.GetSpec().GetBookmark()) {
		return processor.Forged("it has another bookmark")
	}
	if job.GetPlan().GetDryOutput() != nil {
		return processor.Forged("it is a dry run")
	}
	tables := sync.OnceValues(func() ([]*workpb.Table, error) { return tablesOf(ctx, job.GetSpec(), deps) })
	return jobspec.Walk(planned.ProtoReflect(), func(_ protoreflect.FieldDescriptor, value any) error {
		m, ok := value.(protoreflect.Message)
		if !ok {
			return nil
		}
		if t, ok := m.Interface().(*workpb.Table); ok {
			return verifyTable(ctx, t, job.GetSpec(), tables, deps)
		}
		return verifyPart(ctx, m.Interface(), job.GetSpec(), deps)
	})
}

// tablesOf returns the tables that a job's spec refers to. On a worker without DuckDB, it can't parse queries, and
// returns only the tables that the spec declares by name.
func tablesOf(ctx context.Context, spec *pb.JobSpec, deps Deps) ([]*workpb.Table, error) {
	if !deps.hasSQL() || len(jobspec.Queries(spec)) == 0 {
		return catalog.Tables(ctx, spec), nil
	}
	engine, err := deps.Queries()
	if err != nil {
		return nil, err
	}
	defer engine.Close()
	c, err := catalog.Read(ctx, engine, spec)
	if err != nil {
		return nil, failure(err)
	}
	return c.Tables, nil
}

// verifyPart checks one message of a plan, but not the messages nested in it.
func verifyPart(ctx context.Context, part proto.Message, spec *pb.JobSpec, deps Deps) error {
	switch p := part.(type) {
	case *workpb.StagePlan:
		return verifyStage(p, spec)
	case *workpb.Window:
		return verifyWindow(ctx, p, deps)
	case *workpb.FunctionStep:
		if !slices.ContainsFunc(jobspec.Stages(spec), func(s *pb.Stage) bool { return asksFor(spec, s, p) }) {
			return processor.Forged("it runs a program or function that the job does not have")
		}
	case *workpb.Step:
		if takesCode := p.GetCommand() != nil || p.GetPython() != nil; takesCode && !asksFor(spec, jobStageOf(p, spec), usersCodeOf(p)) {
			return processor.Forged("it runs a program or function that the job does not have")
		}
		return verifyNeeds(p, spec)
	case *workpb.RepeatStep:
		return verifyRepeat(p, spec)
	case *workpb.CommitStep:
		if !commits(spec) {
			return processor.Forged("it commits files")
		}
	case *workpb.SaveStep, *workpb.SavedTable:
		if !spec.GetIncremental() {
			return processor.Forged("it has a bookmark")
		}
	case *workpb.StreamStep:
		if spec.GetFollow() == nil {
			return processor.Forged("it follows the input")
		}
		if probe := p.GetProbe(); probe != nil && (probe.GetStep().GetSql() == nil || int(probe.GetAfter()) >= len(p.GetRows())) {
			return processor.Forged("it has a probe that is no query before a step")
		}
	case *workpb.Column:
		if !derive.IsTypeName(p.GetType()) {
			return processor.Forged("%.200q is not a column type", p.GetType())
		}
	case *workpb.SqlStep:
		return verifyQuery(ctx, p, deps)
	}
	return nil
}

// commits reports whether a job ends with a commit.
func commits(spec *pb.JobSpec) bool {
	return spec.GetFollow() == nil && !jobspec.GoesToClient(spec.GetSink())
}

// verifyStage checks the flags that exempt a stage from cancellation and from time limits.
func verifyStage(stage *workpb.StagePlan, spec *pb.JobSpec) error {
	switch steps := stage.GetSteps(); {
	case len(steps) == 0:
		return processor.Forged("a stage has no steps")
	case int(stage.GetCalls().GetStep()) >= len(steps):
		return processor.Forged("a stage's calls have no step")
	case stage.GetCommits() && (len(steps) > 1 || steps[0].GetCommit() == nil || stage.GetCombine() != nil):
		return processor.Forged("a commit stage has other steps")
	case stage.GetCut().GetSerial() && spec.GetFollow() == nil:
		return processor.Forged("it follows the input")
	}
	return nil
}

// verifyNeeds checks that a step asks for the same cores, GPUs and labels as its stage in the job.
func verifyNeeds(step *workpb.Step, spec *pb.JobSpec) error {
	code := usersCodeOf(step)
	stages := slices.DeleteFunc(jobspec.Stages(spec), func(s *pb.Stage) bool { return !asksFor(spec, s, code) })
	same := func(s *pb.Stage) bool { return proto.Equal(needs.OfSpec(s), step.GetNeeds()) }
	if len(stages) == 0 && step.GetNeeds() == nil || slices.ContainsFunc(stages, same) {
		return nil
	}
	return processor.Forged("a step has other cores, memory, GPUs or labels")
}

// usersCodeOf returns the program or function of a step, or nil.
func usersCodeOf(step *workpb.Step) proto.Message {
	switch p := step.GetProcessor().(type) {
	case *workpb.Step_Command:
		return p.Command
	case *workpb.Step_Python:
		return p.Python
	case *workpb.Step_Function:
		return p.Function
	}
	return nil
}

// verifyWindow checks a window's SQL against injection. The window's start expression is pasted into other
// statements, so it must not break out of its context. The check parses the expression twice, inside (…) and
// inside […]. Text that parses both times can't close either kind of bracket, and can't end in a comment.
func verifyWindow(ctx context.Context, w *workpb.Window, deps Deps) error {
	// Replace the parameter by a constant, because the check for queries doesn't allow parameters.
	of := strings.ReplaceAll(w.GetOf(), "(? AS ", "(0 AS ")
	// The window of a DISTINCT has no start expression, so check NULL instead.
	start := cmp.Or(w.GetStart(), "NULL")
	for _, query := range []string{of, "SELECT (" + start + ")", "SELECT [" + start + "]"} {
		if err := verifyQuery(ctx, &workpb.SqlStep{Query: query}, deps); err != nil {
			return err
		}
	}
	return nil
}

// asksFor reports whether a stage of the spec names a step's program or function, with
// the same options.
func asksFor(spec *pb.JobSpec, s *pb.Stage, step proto.Message) bool {
	switch p := step.(type) {
	case *workpb.CommandStep:
		return s.GetCommand() != "" && asksForCommand(spec, s, p)
	case *workpb.PythonStep:
		options := pythonOptions(s)
		options.Module = p.GetOptions().GetModule() // ignore the step's module, because the spec's module runs instead
		return s.GetPython() != "" && s.GetPython() == p.GetFunction() && proto.Equal(options, p.GetOptions())
	case *workpb.FunctionStep:
		return s.GetFunction() != "" && s.GetFunction() == p.GetName()
	}
	return false
}

// asksForCommand is like asksFor, but for a program. The planner may choose only the form of the program's output.
func asksForCommand(spec *pb.JobSpec, s *pb.Stage, p *workpb.CommandStep) bool {
	want, err := commandStep(spec, s, p.GetGetsFiles() && jobspec.FollowsOut(spec, s))
	want.Options = commandOptions(s.GetCommandOptions(), p.GetOptions().GetInputFormat())
	if placeholder.Names(nil).HasOut(s.GetCommand()) {
		want.Out = p.GetOut()
		want.Options.OutputFormat = p.GetOptions().GetOutputFormat()
		want.Options.Tag = p.GetOptions().GetTag()
	}
	want.Header = p.GetHeader()
	want.Framed = p.GetFramed()
	want.Unchecked = p.GetUnchecked()
	want.NamesOutput = jobspec.NamingStage(spec) == s
	return err == nil && proto.Equal(want, p)
}

// verifyTable checks that a table is one of the job's, and has only its own files.
func verifyTable(ctx context.Context, t *workpb.Table, spec *pb.JobSpec, tables func() ([]*workpb.Table, error), deps Deps) error {
	onlyOutputs := t.GetSource() == nil && t.GetFiles() == nil && t.GetOfStages()
	if onlyOutputs || proto.Equal(t, noTable()) {
		return nil
	}
	given, err := tables()
	switch {
	case err != nil:
		return err
	case !slices.ContainsFunc(given, func(g *workpb.Table) bool {
		return g.GetName() == t.GetName() && proto.Equal(g.GetSource(), t.GetSource())
	}):
		if !deps.hasSQL() && len(jobspec.Queries(spec)) > 0 {
			return processor.Ineligible("the job needs SQL to find the table %q, but this worker has no SQL", t.GetName())
		}
		return processor.Forged("it reads a table %q", t.GetName())
	}
	uploaded := deps.Uploads.Table(t) != nil
	scope, err := source.ScopeOf(t.GetSource())
	for _, f := range t.GetFiles().GetFragments() {
		// An uploaded file needs no check. Its path is only looked up among the uploads, and is never opened.
		if uploaded && !source.IsObject(source.Stored(f)) {
			continue
		}
		if err == nil {
			err = VerifyFragment(ctx, f, scope, fmt.Sprintf("the table %q", t.GetName()), deps)
		}
	}
	return err
}

// VerifyFragment checks that a fragment's data file or archive, and its delete files, are in the scope of its source.
func VerifyFragment(ctx context.Context, f *workpb.Fragment, scope *source.Scope, sourceName string, deps Deps) error {
	// Check an archive member's own path too, because caches and output names are based on that path.
	if f.GetMember() != nil && !source.LiesInItsArchive(f) {
		return processor.Forged("it reads %s from another archive", f.GetPath())
	}
	paths := []string{source.Stored(f).GetPath()}
	for _, d := range f.GetLake().GetDeletes() {
		paths = append(paths, d.GetPath())
	}
	for _, path := range paths {
		if path == "" || scope.Contains(path) {
			continue
		}
		if f.GetLake() != nil {
			if err := deps.env().AddTable(ctx, scope); err != nil {
				return failure(err)
			}
		}
		if !scope.Contains(path) {
			return processor.Forged("it reads %s, which is not in %s", path, sourceName)
		}
	}
	return nil
}

func verifyQuery(ctx context.Context, step *workpb.SqlStep, deps Deps) error {
	if !deps.hasSQL() {
		return nil // without DuckDB the step can't run, so it can do no harm
	}
	engine, err := deps.Queries()
	if err != nil {
		return err
	}
	defer engine.Close()
	err = derive.Verify(ctx, engine, step)
	if refusal, ok := errors.AsType[*derive.Refusal](err); ok {
		return processor.Forged("%s", refusal.Message)
	}
	return err
}
