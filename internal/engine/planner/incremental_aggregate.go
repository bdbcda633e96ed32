package planner

import (
	"context"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A run of an incremental job sees only new input, yet the output must equal that of one run over all input. A filter
// can simply process the new records. An aggregate such as count(*) must carry its partial results from run to run, and
// a query that can do neither is refused. To tell these cases apart, the planner tracks each node's inputCoverage.

// inputCoverage says whether a node's records represent all input of an incremental job, or only the input that is new
// in this run. Any stage may read records that represent all input. A stage may read records of only the new input
// if it processes each record or batch independently, or if its state is carried over from run to run.
type inputCoverage int

const (
	// coversNoInput means that the records don't depend on an incremental input. It applies to side tables, to stages
	// that read only side tables, and to all nodes of a job that isn't incremental.
	coversNoInput inputCoverage = iota
	// coversNewInput means that the records come from this run's input. They are added to the records of earlier runs.
	coversNewInput
	// coversAllInput means that the records are computed from the totals of all runs. They replace the records of
	// earlier runs.
	coversAllInput
)

// setInputCoverage sets a stage's coverage (new input, all input or none), based on the nodes that the stage reads. If
// one of those nodes has the new records, it becomes the stage's input, even if it is not the largest.
func (b *stageBuilder) setInputCoverage(n *jobNode) error {
	if b.incremental == nil {
		return nil
	}

	var incrementalReads []*jobNode
	for _, read := range n.dependencies {
		if read.table != nil && read.name == b.plan.GetTable().GetName() {
			return errCombinesRuns(n, "it reads the input again, as a table")
		} else if read.coverage != coversNoInput {
			incrementalReads = append(incrementalReads, read)
			n.coverage = read.coverage
		}
	}
	if len(incrementalReads) == 1 && slices.Contains(n.inputCandidates, incrementalReads[0]) {
		n.inputCandidates = incrementalReads
	}

	if !slices.ContainsFunc(incrementalReads, func(read *jobNode) bool { return read.coverage == coversNewInput }) {
		return nil
	}
	function, _ := b.lookupGoFunction(n.stage.GetFunction()) // zero for a stage without a Go function
	switch {
	case len(incrementalReads) > 1:
		return errCombinesRuns(n, "it reads the input more than once")
	case n.inputCandidates[0] != incrementalReads[0]:
		return errCombinesRuns(n, "it reads the stage "+incrementalReads[0].name+" as a table")
	case n.stage.GetRepeat() != nil || n.isInLoop:
		return errCombinesRuns(n, "each round of a repeat needs all records")
	case !jobspec.IsForwardExchange(n.stage.GetExchange()):
		return errCombinesRuns(n, "its exchange is "+jobspec.EnumShortName(n.stage.GetExchange()))
	case function.IsKeyed:
		return errCombinesRuns(n, "its function reduces values by key")
	}
	return nil
}

func errCombinesRuns(n *jobNode, reason string) error {
	way := "write FROM batch"
	if n.stage.GetSql() == "" || !jobspec.IsForwardExchange(n.stage.GetExchange()) {
		way = "use a plain stage, such as a query FROM batch,"
	}
	return processor.FatalWithNote(note.CombinesRuns.New("stage", n.name, "reason", reason, "way", way))
}

// addIncrementalQuery adds a query of an incremental job. If the query combines new records with each other, it must
// combine them with those of earlier runs too, so its state is carried over.
func (b *stageBuilder) addIncrementalQuery(ctx context.Context, split *sqlsplit.SplitPlan) (err error) {
	n := b.node
	n.currentTimeUse, err = split.TraceClockUse(ctx, b.sqlEngine, b.inputNode.currentTimeUse.InResultColumns)
	if err != nil {
		return err
	}

	if n.coverage != coversNewInput {
		n.stableColumns = sqlsplit.StableColumns(ctx, b.sqlEngine, split.WholeQuery, split.BatchColumns, b.inputNode.stableColumns)
		return b.chooseAndApplyStrategy(ctx, split)
	}

	if split.Kind == sqlsplit.PerBatch || b.sinkIgnoresRowOrder() && split.OnlySorts(ctx, b.sqlEngine) {
		if err := n.checkNoCurrentTimeFilter(); err != nil {
			return err
		}
		return b.chooseAndApplyStrategy(ctx, split)
	}

	stateful, reason, err := split.PlanIncremental(ctx, b.sqlEngine)
	if err != nil {
		return err
	}
	if stateful == nil {
		return errCombinesRuns(n, reason)
	}
	if stateful.OutputsFullResult() {
		n.coverage = coversAllInput
		n.stableColumns = stateful.StableColumns(ctx, b.sqlEngine)
	}
	return b.addCrossRunAggregate(ctx, split, stateful)
}

// checkNoCurrentTimeFilter refuses a stage that selects new records by the current time, either itself or by joining a
// stage that does. The records' input would count as done, so a record that qualifies later would never be added.
func (n *jobNode) checkNoCurrentTimeFilter() error {
	for _, stage := range append(n.ancestors(), n) {
		if stage.currentTimeUse.InCondition {
			return processor.FatalWithNote(note.ClockCondition.New("stage", stage.name))
		}
	}
	return nil
}

// sinkIgnoresRowOrder reports whether the order of the current stage's records is irrelevant. That is the case if they
// go to a database's table without a key. With a key, order matters, because the last row wins.
func (b *stageBuilder) sinkIgnoresRowOrder() bool {
	return b.nextUserStage == nil && b.sinkTraits.CommitMode == connectorspec.CommitRows && len(b.upsertKeyColumns()) == 0
}

// upsertKeyColumns returns the columns by which rows replace earlier ones in a database's table.
func (p *planner) upsertKeyColumns() []string {
	if p.sinkTraits.CommitMode != connectorspec.CommitRows {
		return nil
	}
	return p.sinkTraits.KeyColumns
}

// addCrossRunAggregate adds a query whose state is carried over from run to run. It adds the query's partial
// aggregation, and a stage that combines the partial results with the state of earlier runs. Two more stages read the
// combined result: the first stores the next state, and the second computes the result.
func (b *stageBuilder) addCrossRunAggregate(ctx context.Context, split *sqlsplit.SplitPlan, stateful *sqlsplit.IncrementalPlan) error {
	part := fmt.Sprint(statefulQueriesPart, len(b.statefulQueries)+1)
	earlier, err := b.registerQueryState(ctx, split, stateful)
	if err != nil {
		return err
	}
	update, next, err := stateful.StateUpdateQueries(ctx, b.sqlEngine, earlier)
	if err != nil {
		return err
	}

	addOverState := func(query string, result []*workpb.Column) *workpb.StagePlan {
		table := &workpb.Table{Name: sqlsplit.PreviousStateTable, Columns: earlier, OfStages: true}
		step := &workpb.SqlStep{Query: query, Columns: stateful.PartialColumns, Result: result, Tables: []*workpb.Table{table}}
		saved := &workpb.SavedTable{Name: sqlsplit.PreviousStateTable, Objects: b.bookmark.PartObjects(part)}
		return b.addStep(&workpb.Step{Processor: &workpb.Step_Sql{Sql: step}, Saved: saved}, "sql", arrowOutput(result))
	}

	b.splitOversubscribedStage()
	b.amortizeBroadcastCost(totalRelationBytes(b.queryRelations(split)[1:]))
	partial := &workpb.SqlStep{Query: stateful.PartialQuery, Columns: split.BatchColumns, Result: stateful.PartialColumns}
	appendStageReason(b.addSQLStep(partial, split.Traits, arrowOutput(stateful.PartialColumns)), "each batch gives a partial result")
	b.setCombinerAndLimit(stateful.CombineQuery, split.Traits, nil)
	b.endStage()

	stage := addOverState(update, stateful.PartialColumns)
	appendStageReason(stage, protocol.SingleBatchReasonPrefix+"the partial results are combined with the state of earlier runs")
	updated := uint32(len(b.stages))

	b.beginStage(newCollectStage(updated), arrowOutput(stateful.PartialColumns))
	if next != "" {
		addOverState(next, stateful.StoredStateColumns)
	}
	save := &workpb.Step{Processor: &workpb.Step_Save{Save: &workpb.SaveStep{Part: part}}}
	appendStageReason(b.addStep(save, "", stepOutput{}), protocol.SingleBatchReasonPrefix+"the state is stored for the next run")

	b.beginStage(newCollectStage(updated), arrowOutput(stateful.PartialColumns))
	return b.addResultQuery(stateful.MergeQuery, stateful.PartialColumns, split, protocol.SingleBatchReasonPrefix+"the combined results give the answer")
}

// newCollectStage returns a stage without steps that reads all outputs of the given stage in one batch.
func newCollectStage(stage uint32) *workpb.StagePlan {
	return &workpb.StagePlan{
		Input: workpb.StageInput_STAGE_INPUT_COLLECT, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE},
		Reads: []*workpb.StageRead{{Stages: []uint32{stage}, Mode: workpb.ReadMode_READ_MODE_ALL}},
	}
}

// checkSinkReplacesTotals fails unless the output lets this run's totals replace all totals of earlier runs.
func (b *stageBuilder) checkSinkReplacesTotals(to connectorspec.OutputTraits) error {
	needsKey := func(problem string) error { return processor.FatalWithNote(note.TotalsNeedKey.New("problem", problem)) }
	switch {
	case to.CommitMode == connectorspec.SendMessages:
		return processor.FatalWithNote(note.TotalsNeedStream.New())
	case to.CommitMode != connectorspec.CommitRows:
		return nil
	case len(b.upsertKeyColumns()) == 0:
		return needsKey("the output URL specifies no key: add &key= with the columns of the GROUP BY, or with a constant column if there is no GROUP BY")
	case b.node.stableColumns == nil:
		return needsKey("HAVING, LIMIT, an inner join or a program may drop a row that an earlier run wrote: do that step in the database")
	case b.hasQueryChanged && b.hasSavedTotals():
		return errIncompatibleState("the job has changed, and rows with the earlier keys would stay in the table")
	}

	for i, c := range b.lastOutput.columns {
		isKey := slices.ContainsFunc(b.upsertKeyColumns(), func(name string) bool { return sqlname.Equal(name, c.GetName()) })
		if isKey && !b.node.stableColumns[i] {
			return needsKey(fmt.Sprintf("the column %.60q may change from run to run: make the columns of the GROUP BY the key", c.GetName()))
		}
	}
	return nil
}
