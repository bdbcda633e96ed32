package planner

import (
	"context"
	"fmt"

	"github.com/apache/arrow-go/v18/arrow"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// On one machine, splitting a query into partial queries and a merge is sometimes slower than running it once with
// all threads. This file decides between the two.

const (
	// quickParquetBytes is the size up to which a query over Parquet takes only seconds. Such a query needs no
	// batches to show its progress, or to make retries cheap.
	quickParquetBytes = 4 << 30
	// trialBytes is the minimum input size for a trial. In a trial, the planner runs the partial query on
	// trialRows records, to see how much it shrinks them.
	trialBytes = 256 << 20
	trialRows  = 20_000
	// leastShrinking is the minimum ratio of input records to partial rows at which splitting a query is worth the
	// merge.
	leastShrinking = 3
)

// whyOneQuery decides whether a query that could be split into partials and a merge should run as one batch
// instead. It returns the reason if so, and "" otherwise. The argument tables holds the query's input, followed by
// its other tables.
func (b *builder) whyOneQuery(ctx context.Context, d *derive.Derivation, tables []*derive.Relation) string {
	switch reason := b.whyOneQueryBySize(tables); {
	case b.isSmall():
		return reason
	case d.PrefixLimit != nil || !b.mayBeOneBatch():
		return ""
	case reason != "":
		return reason
	case tables[0].Bytes > trialBytes && len(tables) == 1 && b.trial(ctx, d) > trialRows/leastShrinking:
		return protocol.OneBatchLabel + "partial results would hardly be smaller than the input, and there is one machine"
	}
	return ""
}

// whyOneQueryBySize is the part of whyOneQuery that depends only on the tables' sizes, and so can run before the
// query is analyzed.
func (b *builder) whyOneQueryBySize(tables []*derive.Relation) string {
	switch {
	case !b.mayBeOneBatch():
		return ""
	case b.isSmall():
		return "one batch, since the input is small"
	case bytesOf(tables[1:]) > largeBytes:
		return protocol.OneBatchLabel + "on one machine, all threads share the hash tables of its joins"
	case tables[0].Columnar && tables[0].Bytes > largeBytes && tables[0].Bytes < quickParquetBytes:
		return protocol.OneBatchLabel + "on one machine, one query reads this much Parquet fastest"
	}
	return ""
}

// mayBeOneBatch reports whether the whole source may be read as one batch. That requires that no step has read the
// source yet, that there is one machine, and that none of the job's options needs several batches.
func (b *builder) mayBeOneBatch() bool {
	return b.flow.source && len(b.current.GetSteps()) == 0 && b.deps.FleetSlots == 0 && !b.deps.Resumable &&
		proto.Equal(b.cut(), &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_LATE}) && jobspec.MaxBadOf(b.spec).None()
}

// trial runs a partial query on the first records, and returns the number of result rows. It returns 0 if the
// query fails. The job itself will then report the error.
func (b *builder) trial(ctx context.Context, d *derive.Derivation) int64 {
	// Skip the trial for remote Parquet, because it would download a whole file.
	if b.deps.Try == nil || !d.MergesRows() || b.isRemoteParquet(b.plan) {
		return 0
	}
	var splits []*workpb.Split
	fragments := b.plan.GetFragments()
	for i, f := range fragments[:min(len(fragments), protocol.MaxInlineFiles/10)] {
		splits = append(splits, &workpb.Split{Fragment: uint32(i), To: f.GetExtent(), Source: f})
	}
	var rows rowCounter
	step := &workpb.SqlStep{Query: fmt.Sprintf("WITH batch AS (FROM batch LIMIT %d) FROM (%s)", trialRows, d.Partial), Columns: d.BatchColumns}
	if b.deps.Try(ctx, step, b.source.reader().Input(splits), &rows) != nil {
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
