package planner

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file checks the options that depend on the order of records. sink.unordered delivers each result as soon as it
// is ready, which requires that no later step waits for all results. Conversely, deletes, upserts, the keys of
// messages and functions with state rely on the order of a key's records, which a join may change.

const unorderedSinkErrorFormat = "results can't come as the invocations or calls end, because %s: %sleave out the job's sink.unordered"

func runsUserCode(s *workpb.Step) bool {
	return s.GetCommand() != nil || s.GetPython() != nil || s.GetFunction() != nil
}

// checkUnorderedSink refuses sink.unordered if a later stage waits for all results, so that they couldn't be delivered
// early anyway.
func (b *stageBuilder) checkUnorderedSink() error {
	switch last := lastOf(b.stages); {
	case !b.spec.GetSink().GetUnordered():
	case slices.ContainsFunc(last.GetSteps(), runsUserCode) && last.PrefixLimit == nil: // results go straight to the sink
	case lastOf(jobspec.FlattenedStages(b.spec)).GetSql() != "":
		return processor.Fatal(unorderedSinkErrorFormat, "the query after them waits for all", "")
	case lastOf(jobspec.FlattenedStages(b.spec)).GetCommand() != "":
		return processor.Fatal(unorderedSinkErrorFormat, "all outputs become one table", "write text, or JSON with --command-output json, or ")
	default:
		return processor.Fatal(unorderedSinkErrorFormat, "the output's columns or format need all of them first", "add --columns or --output-format json, or ")
	}
	return nil
}

// reorderingJoin is a stage whose join may change the order of the records.
type reorderingJoin struct {
	stageName string
	step      *workpb.SqlStep // the first step of the stage's query; nil until it is added
}

// trackJoinReordering updates b.reorderingJoins for a query. A join may change the order of the records, whereas a query
// that sorts or groups makes the earlier order irrelevant.
func (b *stageBuilder) trackJoinReordering(query *sqlsplit.SplitPlan) {
	// In a stream, the ORDER BY of a DISTINCT only names the records' time.
	isStreamDistinct := b.spec.GetFollow() != nil && query.Kind != sqlsplit.PerBatch && query.StreamGrouping == nil
	if query.SortsOrGroups && !isStreamDistinct {
		b.reorderingJoins = nil
	} else if query.HasJoinOrSubquery {
		b.reorderingJoins = append(b.reorderingJoins, &reorderingJoin{stageName: b.stageName})
	}
}

// trackJoinStep records the step that runs the join of the current stage.
func (b *stageBuilder) trackJoinStep(step *workpb.SqlStep, query sqlsplit.Traits) {
	if len(b.reorderingJoins) > 0 && lastOf(b.reorderingJoins).step == nil && query.HasJoinOrSubquery {
		lastOf(b.reorderingJoins).step = step
	}
}

// restoreInputOrder makes a stream's joins so far return their rows in the order of their input. It returns the name of
// a stage for which that is impossible, or "". It is always impossible in a finite job, which may shuffle its joins.
func (b *stageBuilder) restoreInputOrder(ctx context.Context) (unorderedStage string, _ error) {
	for _, join := range b.reorderingJoins {
		if b.spec.GetFollow() == nil {
			return lastOf(b.reorderingJoins).stageName, nil
		}
		ordered, err := sqlsplit.KeepInputOrder(ctx, b.sqlEngine, join.step.GetQuery(), join.step.GetColumns())
		if err != nil || ordered == "" {
			return join.stageName, err
		}
		join.step.Query = ordered
	}
	b.reorderingJoins = nil
	return "", nil
}

// keepOrderForSink makes sure that no change of a key overtakes a later one, if the sink applies changes by key. For
// example, a LEFT JOIN returns the unmatched records last, and most deletes are unmatched.
func (b *stageBuilder) keepOrderForSink(ctx context.Context) error {
	upsertsRecords := b.sinkTraits.UpsertsByKey && b.spec.GetFollow() != nil
	if b.grouping != nil || !upsertsRecords && !b.sinkTraits.DeletesByKey {
		return nil
	}
	stage, err := b.restoreInputOrder(ctx)
	if err != nil || stage == "" || b.continuesUnchangedStream() {
		return err
	}
	return processor.Fatal("stage %s: a join or a subquery can put a change of a key before or after other changes of that key: "+
		"read batch in place of input, and sort it by the order of the changes, as in FROM batch LEFT JOIN … ORDER BY kafka_offset", stage)
}

// checkUnorderedStream refuses sink.unordered unless each record's results depend on that record alone.
func (b *stageBuilder) checkUnorderedStream(stream *workpb.StreamStep) error {
	switch {
	case !b.spec.GetSink().GetUnordered():
	case len(stream.GetKept()) > 0:
		return processor.Fatal(unorderedSinkErrorFormat, "the stream combines records", "")
	case slices.ContainsFunc(stream.GetRows(), jobspec.TakesManyRecordsPerCall):
		return processor.Fatal(unorderedSinkErrorFormat, "a step of the stream takes whole batches", "give it one record at a time, as with --each-line, or ")
	}
	return nil
}
