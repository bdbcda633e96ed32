package planner

import (
	"context"
	"fmt"

	"github.com/apache/arrow-go/v18/arrow"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// On one machine, splitting a query into partial queries and a merge is sometimes slower than running it once with
// all threads. This file decides between the two.

const (
	// maxSingleBatchParquetBytes is the size up to which a query over Parquet takes only seconds. Such a query needs no
	// batches to show its progress, or to make retries cheap.
	maxSingleBatchParquetBytes = 4 << 30
	// minInputBytesForSampling is the input size above which the planner runs the partial query on a sample of
	// aggregateSampleRows records, to see how much it shrinks them.
	minInputBytesForSampling = 256 << 20
	aggregateSampleRows      = 20_000
	// minPartialReductionRatio is the minimum ratio of input records to partial rows at which splitting a query is
	// worth the merge.
	minPartialReductionRatio = 3
)

// singleBatchReason decides whether a query that could be split into partials and a merge should run as one batch
// instead. It returns the reason if so, and "" otherwise. The argument tables holds the query's input, followed by
// its other tables.
func (b *stageBuilder) singleBatchReason(ctx context.Context, split *sqlsplit.SplitPlan, tables []*sqlsplit.Relation) string {
	switch reason := b.singleBatchReasonBySize(tables); {
	case b.isSmallSource():
		return reason
	case split.LeadingRowLimit != nil || !b.canReadSourceInOneBatch(): // with a LIMIT, batches let the job stop early
		return ""
	case reason != "":
		return reason
	}
	isWorthSampling := tables[0].EstimatedBytes > minInputBytesForSampling && len(tables) == 1
	if isWorthSampling && b.samplePartialRowCount(ctx, split) > aggregateSampleRows/minPartialReductionRatio {
		return protocol.SingleBatchReasonPrefix + "partial results would hardly be smaller than the input, and there is one machine"
	}
	return ""
}

// singleBatchReasonBySize is the part of singleBatchReason that depends only on the tables' sizes, and so can run
// before the query is analyzed.
func (b *stageBuilder) singleBatchReasonBySize(tables []*sqlsplit.Relation) string {
	switch {
	case !b.canReadSourceInOneBatch():
		return ""
	case b.isSmallSource():
		return "one batch, since the input is small"
	case totalRelationBytes(tables[1:]) > largeTableBytes:
		return protocol.SingleBatchReasonPrefix + "on one machine, all threads share the hash tables of its joins"
	case tables[0].IsColumnar && tables[0].EstimatedBytes > largeTableBytes && tables[0].EstimatedBytes < maxSingleBatchParquetBytes:
		return protocol.SingleBatchReasonPrefix + "on one machine, one query reads this much Parquet fastest"
	}
	return ""
}

// canReadSourceInOneBatch reports whether the whole source may be read as one batch. That requires that no step has
// read the source yet, that there is one machine, and that none of the job's options needs several batches.
func (b *stageBuilder) canReadSourceInOneBatch() bool {
	isUnread := b.lastOutput.isUnreadSource && len(b.currentStage.GetSteps()) == 0
	hasDefaultBatches := proto.Equal(b.batchingPolicy(), &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_LATE})
	needsBatches := b.deps.IsResumable || !hasDefaultBatches || !jobspec.JobBadRecordLimit(b.spec).AllowsNone()
	return isUnread && b.deps.ClusterSlots == 0 && !needsBatches
}

// samplePartialRowCount runs a partial query on the first records, and returns the number of result rows. It returns 0
// if the query fails. The job itself will then report the error.
func (b *stageBuilder) samplePartialRowCount(ctx context.Context, split *sqlsplit.SplitPlan) int64 {
	// Don't sample remote Parquet, because that would download a whole file.
	if b.deps.RunSampleQuery == nil || !split.MayHaveLargePartials() || b.isRemoteParquet(b.plan) {
		return 0
	}
	var splits []*workpb.Split
	fragments := b.plan.GetFragments()
	for i, f := range fragments[:min(len(fragments), protocol.MaxInlineFiles/10)] {
		splits = append(splits, &workpb.Split{Fragment: uint32(i), To: f.GetExtent(), Source: f})
	}

	var rows rowCounter
	query := fmt.Sprintf("WITH batch AS (FROM batch LIMIT %d) FROM (%s)", aggregateSampleRows, split.PartialQuery)
	step := &workpb.SqlStep{Query: query, Columns: split.BatchColumns}
	if b.deps.RunSampleQuery(ctx, step, b.source.newReader().StepInput(splits), &rows) != nil {
		return 0
	}
	return int64(rows)
}

// rowCounter is an output that only counts records.
type rowCounter int64

func (*rowCounter) Write(p []byte) (int, error) { return len(p), nil }

func (c *rowCounter) WriteRecords(batch arrow.RecordBatch) error {
	*c += rowCounter(batch.NumRows())
	return nil
}
