package planner

import (
	"context"
	"iter"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If a Python function's result columns are not declared, they are known only after the function's last call has
// ended. A query that follows normally waits until then. In the meantime, only the values that the query uses are
// stored. But a query that processes each row independently doesn't wait if that would hold up a later function,
// or keep a LIMIT from stopping the calls.

// linearStageChain yields the stage that is being added, and then the following stages. It continues as long as each
// stage reads only its predecessor, and is that predecessor's only reader.
func (b *stageBuilder) linearStageChain() iter.Seq[*jobNode] {
	return b.linearStageChainFrom(slices.Index(b.graph.stages, b.node), b.inputNode)
}

// linearStageChainFrom is like linearStageChain, but starts at the stage with the given index. That stage must read the
// node previous.
func (b *stageBuilder) linearStageChainFrom(at int, previous *jobNode) iter.Seq[*jobNode] {
	return func(yield func(*jobNode) bool) {
		for i := at; at >= 0 && i < len(b.graph.stages); i++ {
			n := b.graph.stages[i]
			follows := previous.readerCount == 1 && slices.Equal(n.dependencies, []*jobNode{previous}) && !n.readsInputByName
			previous = n
			if !follows || !jobspec.IsForwardExchange(n.stage.GetExchange()) || !yield(n) {
				return
			}
		}
	}
}

// tryAddPipelinedQuery adds a query over a function's undeclared results, if the query should run without waiting for
// all results. Otherwise it only drops the values that the query won't use, and returns false.
func (b *stageBuilder) tryAddPipelinedQuery(ctx context.Context, split *sqlsplit.SplitPlan) (added bool, err error) {
	if !b.lastOutput.hasPerCallSchema || split.Kind != sqlsplit.OneBatch || b.isSingleBatchStage() {
		return false, nil
	}
	if b.node.pipelinedQuery == nil && !b.markPipelinedQueries(ctx) {
		b.nullOutUnusedColumns(ctx)
		return false, nil
	}
	mayBePaid := b.oversubscribesCores() || b.hasRateLimit() || slices.ContainsFunc(b.currentStage.GetSteps(), b.hasCostlyResults)
	// The calls may cost money, so run the query in a new stage. A failure of the query then doesn't repeat them.
	if mayBePaid && b.canMaterializeInput(callOptions{}) {
		if err := b.beginRecordStage(); err != nil {
			return false, err
		}
	}

	b.node.queryAnalysis = &sqlsplit.SplitPlan{Kind: sqlsplit.PerBatch, WholeQuery: b.node.pipelinedQuery.GetQuery(), Traits: split.Traits}
	b.addSQLStep(b.node.pipelinedQuery, split.Traits, b.lastOutput)
	return true, nil
}

// markPipelinedQueries reports whether the next queries process each row independently, and lead to a function or a
// LIMIT. If so, it sets jobNode.pipelinedQuery for each of these queries.
func (b *stageBuilder) markPipelinedQueries(ctx context.Context) bool {
	steps := map[*jobNode]*workpb.SqlStep{}
	var usages []*sqlsplit.ColumnUsage
	var inOrder []*workpb.SqlStep
	shouldPipeline := false
	for n := range b.linearStageChain() {
		usage := sqlsplit.InferColumnUsage(ctx, b.sqlEngine, n.stage.GetSql())
		if usage == nil {
			shouldPipeline = n.stage.GetPython() != "" && len(n.stage.GetPythonOptions().GetGroupBy()) == 0
			break
		}
		// A query must wait if it reads struct members or ambiguous names, because a single record batch may lack
		// them.
		shouldPipeline = usage.NeedsOnlyFirstRecords
		if shouldPipeline || usage.ReadsStructFields || usage.HasAmbiguousName {
			break
		}
		steps[n] = &workpb.SqlStep{RowByRow: true, Names: usage.ReferencedNames}
		usages = append(usages, usage)
		inOrder = append(inOrder, steps[n])
	}

	// A query also names the columns that it passes on for later queries to read. Otherwise a filter could hide a
	// column's second type from them, and their result would differ from that of queries that wait.
	for i := len(inOrder) - 2; i >= 0; i-- {
		inOrder[i].Names = usages[i].NamesWithPassThrough(inOrder[i+1].GetNames())
	}

	for n, step := range steps {
		if shouldPipeline {
			// Ignore the error. It is reported when the stage is added.
			step.Query, _ = sqlsplit.RewriteIfRowWise(ctx, b.sqlEngine, n.stage.GetSql())
			shouldPipeline = step.GetQuery() != ""
		}
	}
	if !shouldPipeline {
		return false
	}
	for n, step := range steps {
		n.pipelinedQuery = step
	}
	return len(steps) > 0
}

// nullOutUnusedColumns adds a step that replaces a column's values by NULL, if the next queries neither read that
// column nor pass it on.
func (b *stageBuilder) nullOutUnusedColumns(ctx context.Context) {
	if step := b.newNullOutStep(ctx, b.linearStageChain()); step.GetOthers() || len(step.GetNames()) > 0 {
		b.addStep(&workpb.Step{Processor: &workpb.Step_Blank{Blank: step}}, "", b.lastOutput)
	}
}

// startsWithRowWiseQuery reports whether a stage begins with a query that runs over undeclared results without waiting
// for all of them.
func startsWithRowWiseQuery(s *workpb.StagePlan) bool {
	return len(s.GetSteps()) > 0 && s.GetSteps()[0].GetSql().GetRowByRow() && s.GetCut().GetRule().IsLate()
}

// unifySchemaInParallel is like unifySchemaAcrossBatches, but for a large input on several machines. In other cases it
// does nothing. One batch determines the common columns, and then many batches convert the records in parallel.
func (b *stageBuilder) unifySchemaInParallel() {
	keepsBatches := b.mustStayInSameBatch() || b.incremental != nil
	if !b.lastOutput.hasPerBatchSchema || !b.shouldShuffleInput() || keepsBatches {
		return
	}
	results := b.readOfLastStage()
	in := b.lastOutput
	step := func(how *workpb.UniteStep) *workpb.Step {
		return &workpb.Step{Processor: &workpb.Step_Unite{Unite: how}}
	}
	b.endStage()
	stage := b.addStep(step(&workpb.UniteStep{OnlySchema: true}), "", arrowOutput(nil))
	appendStageReason(stage, protocol.SingleBatchReasonPrefix+"the columns of all batches are found (`columns` declares them)")
	schema := &workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_ALL, Table: "__columns"}
	b.beginStage(b.newPartitionedStage(results, schema), in)
	b.addStep(step(&workpb.UniteStep{ReadsSchema: true}), "", arrowOutput(nil))
}
