package agent

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/cmdoutput"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/attempt"
)

// A stage of a plan is a list of steps, such as a query, a program or an encoder. The runner calls newWrappedStep to
// turn each planned step into the processor that executes it. A step that this worker can't or may not run results in
// an Ineligible error, because another worker may be able to run it.

// newWrappedStep makes the processor for a step of a plan, with all the wrappers that the step needs.
func (a *Agent) newWrappedStep(job *workpb.JobContext, step *workpb.Step) (processor.Step, error) {
	step = planner.WithCurrentEnvAndCode(step, job.GetSpec())
	wrapped, err := a.newBaseStep(job, step)
	if err != nil {
		return nil, err
	}

	wrapped = attempt.WithStepLimits(wrapped, step, job.GetStage(), a.config.Cores)
	if step.GetSaved() != nil {
		wrapped = a.bookmarkRecordStore(job).WithSavedTable(wrapped, step.GetSaved())
	}
	if len(step.GetTables()) > 0 {
		wrapped = &tableLoadingStep{Step: wrapped, agent: a, job: job, plannedStep: step}
	}
	if resources.KeepsProcessesWarm(step) {
		wrapped = &asyncCloseStep{Step: wrapped, pool: a.processPool, job: job}
	}
	return wrapped, nil
}

// newBaseStep makes the processor that does a step's actual work.
func (a *Agent) newBaseStep(job *workpb.JobContext, step *workpb.Step) (processor.Step, error) {
	switch p := step.GetProcessor().(type) {
	case *workpb.Step_Sql:
		return a.newQueryStep(a.sqlEngine, job, p.Sql)
	case *workpb.Step_Command:
		return a.newCommandStep(job, step)
	case *workpb.Step_Python:
		return a.newPythonStep(job, step)
	case *workpb.Step_Unite:
		if printed := p.Unite.GetPrinted(); printed != nil {
			return cmdoutput.NewMergeStep(printed, func(ctx context.Context, queries []string, columns []textreader.Column) error {
				return planner.ResolveProgramDoubts(ctx, job, a.plannerDeps(nil), queries, columns)
			}), nil
		}
		return python.NewUnifyStep(p.Unite), nil
	case *workpb.Step_Function:
		return withBuildMismatchWarning(function.New(p.Function, a.config.Functions), job), nil
	case *workpb.Step_Commit:
		return a.newCommitStep(job, p.Commit), nil
	case *workpb.Step_Save:
		return a.bookmarkRecordStore(job).NewSaveStep(p.Save), nil
	case *workpb.Step_Read:
		return format.NewReadStep(p.Read), nil
	case *workpb.Step_Group:
		return processor.StepFunc(exchange.GroupSortedRows), nil
	case *workpb.Step_Blank:
		return format.NewNullifyColumnsStep(p.Blank), nil
	case *workpb.Step_Pair:
		return format.NewKeyValueLineStep(p.Pair), nil
	case *workpb.Step_Encode:
		if p.Encode.GetFormat() == pb.Format_FORMAT_FILES {
			return sink.NewFilePerRecordStep(job), nil
		}
		if len(p.Encode.GetPartitionBy()) > 0 {
			return sink.NewPartitionStep(p.Encode), nil
		}
		return format.NewEncodeStep(p.Encode), nil
	case *workpb.Step_Replan:
		return planner.ReplanProcessor{
			Step:    p.Replan,
			Job:     job,
			NewDeps: func(ctx context.Context) planner.Deps { return a.plannerDeps(a.runner.Uploads.OpenJobFiles(ctx, job)) },
		}, nil
	case *workpb.Step_Repeat:
		return planner.RepeatProcessor{Step: p.Repeat}, nil
	case *workpb.Step_Stream:
		// A stream opens DuckDB itself for its state, so the engine can't refuse that.
		if a.config.NoSQL && len(p.Stream.GetKept()) > 0 {
			return nil, processor.MissingDriver(drivers.DuckDB)
		}
		return a.newStreamStep(job, p.Stream), nil
	}
	return nil, processor.Ineligible("this worker knows no processor of kind %T: it is older than its coordinator", step.GetProcessor())
}

func (a *Agent) bookmarkRecordStore(job *workpb.JobContext) sink.BookmarkRecords {
	return sink.BookmarkRecords{Store: a.store, Draft: job.GetPlan().GetBookmark()}
}

// newCommitStep makes the step for one phase of a commit.
func (a *Agent) newCommitStep(job *workpb.JobContext, step *workpb.CommitStep) processor.StepFunc {
	// A dry run only prints a webhook's requests, so it must not advance the bookmark.
	if a.config.Console.isDryRun() {
		job = proto.CloneOf(job)
		job.Plan.Bookmark = nil
	}
	commit := sink.BookmarkCommitter{Store: a.store, NewSink: a.jobSink}.NewCommitStep(job, step)

	// Check the job's input files only in the phase LIST. In other phases, the output may have changed already.
	if step.GetPhase() != workpb.CommitPhase_COMMIT_PHASE_LIST {
		return commit
	}
	return func(ctx context.Context, attempt *processor.Attempt, in processor.Input, out processor.Output) error {
		if err := planner.CheckIncrementalInput(ctx, job, a.plannerDeps(nil)); err != nil {
			return err
		}
		return commit(ctx, attempt, in, out)
	}
}

// newQueryStep makes a query's step, if this worker can read its tables.
func (a *Agent) newQueryStep(engine *sql.Engine, job *workpb.JobContext, step *workpb.SqlStep) (processor.Step, error) {
	for _, t := range step.GetTables() {
		if t.GetOfStages() || a.runner.Uploads.OpenJobFiles(context.Background(), job).ForTable(t) != nil {
			continue
		}
		if err := source.CheckWithinDataRoots(t.GetSource(), a.config.DataRoots); err != nil {
			return nil, processor.Ineligible("the table %s: %v", t.GetName(), err).MarkInSideTable()
		}
	}
	return engine.NewStep(step, func(ctx context.Context) *uploads.JobFiles { return a.runner.Uploads.OpenJobFiles(ctx, job) }), nil
}
