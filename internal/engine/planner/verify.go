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
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// VerifyStage checks that a stage matches the job's spec. The spec comes from the client, but the stage was planned by
// another worker, which may be hostile. A plan that passes can still compute a wrong result. But it runs only the
// spec's programs and functions, and only queries that a client could submit. Of deps, VerifyStage uses DataRoots,
// NetworkRules, OpenSQL, DisableSQL and Uploads.
func VerifyStage(ctx context.Context, job *workpb.JobContext, deps Deps) error {
	planned := &workpb.JobContext{Plan: job.GetPlan(), Stage: job.GetStage()}
	// A stage that replans gets the plan's other stages too. Skip them, because each is verified when it runs.
	if len(job.GetPlan().GetStages()) > 0 {
		planned.Plan = proto.CloneOf(job.GetPlan())
		planned.Plan.Stages = nil
	}

	if d := job.GetPlan().GetBookmark(); d != nil && (d.GetOwner() != job.GetUser() || d.GetName() != job.GetSpec().GetBookmark()) {
		return processor.ForgedPlanError("it has another bookmark")
	}
	if job.GetPlan().GetDryOutput() != nil {
		return processor.ForgedPlanError("it is a dry run")
	}

	tables := sync.OnceValues(func() ([]*workpb.Table, error) { return resolveSpecTables(ctx, job.GetSpec(), deps) })
	return jobspec.WalkProtoValues(planned.ProtoReflect(), func(_ protoreflect.FieldDescriptor, value any) error {
		m, ok := value.(protoreflect.Message)
		if !ok {
			return nil
		}
		if t, ok := m.Interface().(*workpb.Table); ok {
			return verifyTable(ctx, t, job.GetSpec(), tables, deps)
		}
		return verifyPlanMessage(ctx, m.Interface(), job.GetSpec(), deps)
	})
}

// resolveSpecTables returns the tables that a job's spec refers to. On a worker without DuckDB, it can't parse queries,
// and returns only the tables that the spec declares by name.
func resolveSpecTables(ctx context.Context, spec *pb.JobSpec, deps Deps) ([]*workpb.Table, error) {
	if !deps.hasSQL() || len(jobspec.SQLQueryFields(spec)) == 0 {
		return catalog.JobTables(ctx, spec), nil
	}
	engine, err := deps.OpenSQL()
	if err != nil {
		return nil, err
	}
	defer engine.Close()
	c, err := catalog.Build(ctx, engine, spec)
	if err != nil {
		return nil, classifyError(err)
	}
	return c.Tables, nil
}

// verifyPlanMessage checks one message of a plan, but not the messages nested in it.
func verifyPlanMessage(ctx context.Context, part proto.Message, spec *pb.JobSpec, deps Deps) error {
	switch p := part.(type) {
	case *workpb.StagePlan:
		return verifyStageFlags(p, spec)
	case *workpb.Window:
		return verifyWindowSQL(ctx, p, deps)
	case *workpb.FunctionStep:
		if !slices.ContainsFunc(jobspec.FlattenedStages(spec), func(s *pb.Stage) bool { return stageSpecifiesCode(spec, s, p) }) {
			return processor.ForgedPlanError("it runs a program or function that the job does not have")
		}
	case *workpb.Step:
		takesCode := p.GetCommand() != nil || p.GetPython() != nil
		if takesCode && !stageSpecifiesCode(spec, jobStageForStep(p, spec), userCodeInStep(p)) {
			return processor.ForgedPlanError("it runs a program or function that the job does not have")
		}
		return verifyStepResources(p, spec)
	case *workpb.RepeatStep:
		return verifyRepeatStep(p, spec)
	case *workpb.CommitStep:
		if !jobHasCommitStage(spec) {
			return processor.ForgedPlanError("it commits files")
		}
	case *workpb.SaveStep, *workpb.SavedTable:
		if !spec.GetIncremental() {
			return processor.ForgedPlanError("it has a bookmark")
		}
	case *workpb.StreamStep:
		if spec.GetFollow() == nil {
			return processor.ForgedPlanError("it follows the input")
		}
		if probe := p.GetProbe(); probe != nil && (probe.GetStep().GetSql() == nil || int(probe.GetAfter()) >= len(p.GetRows())) {
			return processor.ForgedPlanError("it has a probe that is no query before a step")
		}
		if p.GetSourceTime() != nil && p.GetSourceTime().GetSql() == nil {
			return processor.ForgedPlanError("it finds late records with a step that is no query")
		}
	case *workpb.Column:
		if !sqlsplit.IsSafeTypeName(p.GetType()) {
			return processor.ForgedPlanError("%.200q is not a column type", p.GetType())
		}
	case *workpb.SqlStep:
		return verifyQuery(ctx, p, deps)
	}
	return nil
}

// jobHasCommitStage reports whether a job ends with a commit.
func jobHasCommitStage(spec *pb.JobSpec) bool {
	return spec.GetFollow() == nil && !jobspec.ResultGoesToClient(spec.GetSink())
}

// verifyStageFlags checks the flags that exempt a stage from cancellation and from time limits.
func verifyStageFlags(stage *workpb.StagePlan, spec *pb.JobSpec) error {
	switch steps := stage.GetSteps(); {
	case len(steps) == 0:
		return processor.ForgedPlanError("a stage has no steps")
	case int(stage.GetCalls().GetStep()) >= len(steps):
		return processor.ForgedPlanError("a stage's calls have no step")
	case stage.GetCommits() && (len(steps) > 1 || steps[0].GetCommit() == nil || stage.GetCombine() != nil):
		return processor.ForgedPlanError("a commit stage has other steps")
	case stage.GetCut().GetSerial() && spec.GetFollow() == nil:
		return processor.ForgedPlanError("it follows the input")
	}
	return nil
}

// verifyStepResources checks that a step asks for the same cores, GPUs and labels as its stage in the job.
func verifyStepResources(step *workpb.Step, spec *pb.JobSpec) error {
	code := userCodeInStep(step)
	stages := slices.DeleteFunc(jobspec.FlattenedStages(spec), func(s *pb.Stage) bool { return !stageSpecifiesCode(spec, s, code) })
	same := func(s *pb.Stage) bool { return proto.Equal(resources.FromStageSpec(s), step.GetNeeds()) }
	if len(stages) == 0 && step.GetNeeds() == nil || slices.ContainsFunc(stages, same) {
		return nil
	}
	return processor.ForgedPlanError("a step has other cores, memory, GPUs or labels")
}

// userCodeInStep returns the program or function of a step, or nil.
func userCodeInStep(step *workpb.Step) proto.Message {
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

// verifyWindowSQL checks a window's SQL against injection. The window's start expression is pasted into other
// statements, so it must not break out of its context. The check parses the expression twice, inside (…) and
// inside […]. Text that parses both times can't close either kind of bracket, and can't end in a comment.
func verifyWindowSQL(ctx context.Context, w *workpb.Window, deps Deps) error {
	// Replace the parameter by a constant, because the check for queries doesn't allow parameters.
	of := strings.ReplaceAll(w.GetOf(), "(? AS ", "(0 AS ")
	local := strings.ReplaceAll(cmp.Or(w.GetEarliestLocalTime(), "SELECT NULL"), "(? AS ", "(0 AS ")
	// The window of a DISTINCT has no start expression, so check NULL instead.
	start := cmp.Or(w.GetStart(), "NULL")
	for _, query := range []string{of, local, "SELECT (" + start + ")", "SELECT [" + start + "]"} {
		if err := verifyQuery(ctx, &workpb.SqlStep{Query: query}, deps); err != nil {
			return err
		}
	}
	return nil
}

// stageSpecifiesCode reports whether a stage of the spec names a step's program or function, with
// the same options.
func stageSpecifiesCode(spec *pb.JobSpec, s *pb.Stage, step proto.Message) bool {
	switch p := step.(type) {
	case *workpb.CommandStep:
		return s.GetCommand() != "" && stageSpecifiesCommand(spec, s, p)
	case *workpb.PythonStep:
		if jobspec.IsDeployedFunction(p.GetFunction()) {
			return s.GetFunction() == p.GetFunction() // the worker ignores the step's options
		}
		options := pythonOptionsWithoutEnv(s)
		options.Module = p.GetOptions().GetModule() // ignore the step's module, because the spec's module runs instead
		return s.GetPython() != "" && s.GetPython() == p.GetFunction() && proto.Equal(options, p.GetOptions())
	case *workpb.FunctionStep:
		return s.GetFunction() != "" && s.GetFunction() == p.GetName()
	}
	return false
}

// stageSpecifiesCommand is like stageSpecifiesCode, but for a program. It rebuilds the step from the spec, copies the
// fields that the planner may choose, which concern only the program's input and output formats, and compares the rest.
func stageSpecifiesCommand(spec *pb.JobSpec, s *pb.Stage, p *workpb.CommandStep) bool {
	want, err := newCommandStep(spec, s, p.GetGetsFiles() && jobspec.RunsPerPreviousOutputFile(spec, s))
	want.Options = commandOptionsWithDefaults(s.GetCommandOptions(), p.GetOptions().GetInputFormat())
	if placeholder.ColumnNames(nil).HasOutPlaceholder(s.GetCommand()) {
		want.Out = p.GetOut()
		want.Options.OutputFormat = p.GetOptions().GetOutputFormat()
		want.Options.Tag = p.GetOptions().GetTag()
	}
	want.Header = p.GetHeader()
	want.Framed = p.GetFramed()
	want.Unchecked = p.GetUnchecked()
	want.NamesOutput = jobspec.FilePerInvocationStage(spec) == s
	return err == nil && proto.Equal(want, p)
}

// verifyTable checks that a table is one of the job's, and has only its own files.
func verifyTable(ctx context.Context, t *workpb.Table, spec *pb.JobSpec, tables func() ([]*workpb.Table, error), deps Deps) error {
	onlyOutputs := t.GetSource() == nil && t.GetFiles() == nil && t.GetOfStages()
	if onlyOutputs || proto.Equal(t, emptySourceTable()) {
		return nil
	}
	specTables, err := tables()
	if err != nil {
		return err
	}
	isSameTable := func(other *workpb.Table) bool {
		return other.GetName() == t.GetName() && proto.Equal(other.GetSource(), t.GetSource())
	}
	if !slices.ContainsFunc(specTables, isSameTable) {
		if !deps.hasSQL() && len(jobspec.SQLQueryFields(spec)) > 0 {
			return processor.MissingDriver(drivers.DuckDB) // only DuckDB can find the tables that a query names
		}
		return processor.ForgedPlanError("it reads a table %q", t.GetName())
	}

	uploaded := deps.Uploads.ForTable(t) != nil
	scope, err := source.NewPathScope(t.GetSource())
	if err != nil {
		return err
	}
	for _, f := range t.GetFiles().GetFragments() {
		// An uploaded file needs no check. Its path is only looked up among the uploads, and is never opened.
		if uploaded && !source.IsRemoteObject(source.ContainingFile(f)) {
			continue
		}
		if err := VerifyFragment(ctx, f, scope, fmt.Sprintf("the table %q", t.GetName()), deps); err != nil {
			return err
		}
	}
	return nil
}

// VerifyFragment checks that a fragment's data file or archive, and its delete files, are in the scope of its source.
func VerifyFragment(ctx context.Context, f *workpb.Fragment, scope *source.PathScope, sourceName string, deps Deps) error {
	// Check an archive member's own path too, because caches and output names are based on that path.
	if f.GetMember() != nil && !source.HasValidMemberPath(f) {
		return processor.ForgedPlanError("it reads %s from another archive", f.GetPath())
	}

	paths := []string{source.ContainingFile(f).GetPath()}
	for _, d := range f.GetLake().GetDeletes() {
		paths = append(paths, d.GetPath())
	}
	for _, path := range paths {
		if path == "" || scope.Contains(path) {
			continue
		}
		if f.GetLake() != nil {
			if err := deps.connectorEnv().AddTableToScope(ctx, scope); err != nil {
				return classifyError(err)
			}
		}
		if !scope.Contains(path) {
			return processor.ForgedPlanError("it reads %s, which is not in %s", path, sourceName)
		}
	}
	return nil
}

// verifyQuery checks that a step's SQL is a query that a client could have submitted.
func verifyQuery(ctx context.Context, step *workpb.SqlStep, deps Deps) error {
	if !deps.hasSQL() {
		return nil // without DuckDB the step can't run, so it can do no harm
	}
	engine, err := deps.OpenSQL()
	if err != nil {
		return err
	}
	defer engine.Close()
	err = sqlsplit.VerifyStep(ctx, engine, step)
	if refusal, ok := errors.AsType[*sqlsplit.QueryError](err); ok {
		return processor.ForgedPlanError("%s", refusal.Message)
	}
	return err
}
