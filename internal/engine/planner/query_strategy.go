package planner

import (
	"cmp"
	"context"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides how a query over finite input runs. Package sqlsplit has found how the query could be divided, and
// the choice among those ways depends on the size of the tables and of the cluster. chooseStrategy makes the choice
// without changing the builder, and applyStrategy then adds the steps.
//
// Throughout the file, tables[0] is the query's input, which is divided into batches. The other tables are read in
// full by every batch, unless they are shuffled.

// queryStrategy is a way to run a query.
type queryStrategy int

const (
	// strategyShuffle repartitions large tables across the cluster, for a large join, sort or aggregation.
	strategyShuffle queryStrategy = iota
	// strategyDecodeOnly skips DuckDB, because the query returns a connector's records unchanged.
	strategyDecodeOnly
	// strategyCurrentBatch runs the query in the current stage, which is already a single batch.
	strategyCurrentBatch
	// strategyPerBatch runs the whole query on each batch, as for SELECT * FROM input WHERE x > 0.
	strategyPerBatch
	// strategyIndivisible collects the input into one batch, because the query can't be divided.
	strategyIndivisible
	// strategyPartialMerge computes a partial result for each batch and merges these, as for a GROUP BY with sums.
	strategyPartialMerge
	// strategySingleBatch runs a divisible query as one batch, because that is faster; see single_batch.go.
	strategySingleBatch
)

// strategyChoice is a strategy, together with what is needed to apply it.
type strategyChoice struct {
	strategy queryStrategy
	// split is the query's analysis. For strategyPartialMerge, it includes the partial queries.
	split *sqlsplit.SplitPlan
	// shuffleStages is set for strategyShuffle.
	shuffleStages []*sqlsplit.Stage
	// singleBatchReason explains strategyIndivisible or strategySingleBatch in the output of --explain.
	singleBatchReason string
}

// chooseAndApplyStrategy adds a query over finite input.
func (b *stageBuilder) chooseAndApplyStrategy(ctx context.Context, split *sqlsplit.SplitPlan) error {
	// These calls may begin a new stage, so they precede the choice, which depends on the current stage.
	if split.ReadsBatchTable {
		b.collectDistributedResult()
	} else if split.LeadingRowLimit == nil {
		b.splitOversubscribedStage()
	}

	tables := b.queryRelations(split)
	shuffles, err := b.planDistributedQuery(ctx, split, tables)
	if err != nil {
		return err
	}
	choice, err := b.chooseStrategy(ctx, split, tables, shuffles)
	if err != nil {
		return err
	}
	return b.applyStrategy(ctx, choice, tables)
}

// chooseStrategy returns the first strategy that suits a query. It may run the query on a sample of the input.
func (b *stageBuilder) chooseStrategy(
	ctx context.Context, split *sqlsplit.SplitPlan, tables []*sqlsplit.Relation, shuffles shufflePlan,
) (strategyChoice, error) {
	switch {
	case len(shuffles.stages) > 0:
		return strategyChoice{strategy: strategyShuffle, split: split, shuffleStages: shuffles.stages}, nil
	case b.isIdentityQuery(split):
		return strategyChoice{strategy: strategyDecodeOnly, split: split}, nil
	case b.isSingleBatchStage():
		return strategyChoice{strategy: strategyCurrentBatch, split: split}, nil
	case split.Kind == sqlsplit.PerBatch:
		return strategyChoice{strategy: strategyPerBatch, split: split}, nil
	}

	// addQuery may have postponed the partial queries. Derive them now, unless the sizes alone favor a single batch.
	if b.singleBatchReasonBySize(tables) == "" {
		withPartials, err := split.WithPartials(ctx, b.sqlEngine)
		if err != nil {
			return strategyChoice{}, err
		}
		split = withPartials
	}

	if split.Kind == sqlsplit.OneBatch {
		reason := cmp.Or(shuffles.singleBatchReason, split.Reason)
		return strategyChoice{strategy: strategyIndivisible, split: split, singleBatchReason: reason}, nil
	}
	if reason := b.singleBatchReason(ctx, split, tables); reason != "" {
		return strategyChoice{strategy: strategySingleBatch, split: split, singleBatchReason: reason}, nil
	}
	return strategyChoice{strategy: strategyPartialMerge, split: split}, nil
}

// applyStrategy adds the steps and stages of the chosen strategy.
func (b *stageBuilder) applyStrategy(ctx context.Context, choice strategyChoice, tables []*sqlsplit.Relation) error {
	split := choice.split
	broadcastBytes := totalRelationBytes(tables[1:])

	switch choice.strategy {
	case strategyShuffle:
		return b.addDistributedQuery(ctx, split, choice.shuffleStages, tables[0])

	case strategyDecodeOnly:
		b.addDecodeStep(b.source.columns)
		return nil

	case strategyCurrentBatch:
		return b.addResultQuery(split.WholeQuery, split.BatchColumns, split, "")

	case strategyPerBatch:
		if split.ReadsBatchTable {
			b.exposeBatchBoundaries(boundariesAffectResult)
		}
		b.amortizeBroadcastCost(broadcastBytes)
		return b.addResultQuery(split.WholeQuery, split.BatchColumns, split, split.Reason)

	case strategyIndivisible:
		b.pushLimitIntoCalls(split)
		b.collectIntoOneBatch("")
		return b.addResultQuery(split.WholeQuery, split.BatchColumns, split, choice.singleBatchReason)

	case strategyPartialMerge:
		b.amortizeBroadcastCost(broadcastBytes)
		return b.addPartialAndMerge(split)

	default: // strategySingleBatch
		query := split.WholeQuery
		if tables[0].EstimatedBytes > minInputBytesForSampling {
			query = split.MaterializedQuery()
		}
		b.collectIntoOneBatch("")
		return b.addResultQuery(query, split.BatchColumns, split, choice.singleBatchReason)
	}
}

// addPartialAndMerge adds a query in two stages. The first computes partial results, and the second merges them.
func (b *stageBuilder) addPartialAndMerge(split *sqlsplit.SplitPlan) error {
	partial := &workpb.SqlStep{Query: split.PartialQuery, Columns: split.BatchColumns, Result: split.PartialColumns}
	appendStageReason(b.addSQLStep(partial, split.Traits, arrowOutput(split.PartialColumns)), split.Reason)
	b.setCombinerAndLimit(split.CombineQuery, split.Traits, split.LeadingRowLimit)
	b.endStage()

	reason := protocol.SingleBatchReasonPrefix + "the partial results are merged"
	return b.addResultQuery(split.MergeQuery, split.PartialColumns, split, reason)
}

// setCombinerAndLimit sets two optional properties of the current stage: the query that combines several of its
// partial results into one, and the number of rows after which it may stop.
func (b *stageBuilder) setCombinerAndLimit(combine string, traits sqlsplit.Traits, rowLimit *int64) {
	if canStopEarly(b.currentStage) {
		b.currentStage.PrefixLimit = rowLimit
	}
	if combine != "" {
		step := &workpb.SqlStep{Query: combine, Columns: b.lastOutput.columns, Result: b.lastOutput.columns}
		b.applyQueryTraits(step, traits)
		b.currentStage.Combine = &workpb.Step{Processor: &workpb.Step_Sql{Sql: step}}
	}
}
