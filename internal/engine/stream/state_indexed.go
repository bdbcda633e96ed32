package stream

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/groupstate"
)

// A stream of changes, which writes a group's result whenever it changes, looks up the changed groups in every epoch.
// With the state in a DuckDB table, each lookup scans the whole table. So a large state is moved into groupIndex, an
// in-memory index. It moves back into the table, which can spill to disk, if it outgrows its memory budget or if epochs
// become so large that scanning is cheaper. The rows are always in exactly one of the two.

// largeStateRows is the number of rows at which a state becomes slow to scan and to write.
var largeStateRows int64 = 100_000

// needsGroupLookups reports whether each epoch has to look up the partial aggregates of individual groups.
func (d *driver) needsGroupLookups() bool {
	hasKeys := d.plan.GetCombine() != nil && d.plan.GetKeys() > 0
	return hasKeys && d.plan.GetChanges()
}

// processStateBytes is the total memory that all streams in this process use for their in-memory state.
var processStateBytes atomic.Int64

// memoryBudget limits a stream's in-memory state: its group index, its DISTINCT keys or a function's states.
type memoryBudget struct {
	guaranteedBytes   int64 // the stream may always use this much; 0 means no limit
	processLimitBytes int64 // the stream may use more while all streams together stay within this limit
	usedBytes         int64
}

// updateUsage records the state's new size, and reports whether that size is within the budget.
func (b *memoryBudget) updateUsage(bytes int64) bool {
	all := processStateBytes.Add(bytes - b.usedBytes)
	b.usedBytes = bytes
	return b.guaranteedBytes == 0 || bytes <= b.guaranteedBytes || all <= b.processLimitBytes
}

// updateMemoryUsage records the current size of the in-memory state, and reports whether it is within the budget.
func (s *queryState) updateMemoryUsage() bool {
	var bytes int64
	if s.groupIndex != nil {
		bytes += s.groupIndex.Size().Bytes
	}
	if s.distinctKeys != nil {
		bytes += s.distinctKeys.Size().Bytes
	}
	return s.memoryBudget.updateUsage(bytes)
}

// moveToCheaperStorage moves the state between the DuckDB table and the index, to wherever epochs are cheaper. The
// state moves into the index once it exceeds largeStateRows by eight times the rows that an epoch adds. It moves back
// only after consecutive larger epochs have added twice as many rows as the state holds, so one burst can't move it
// twice.
func (s *queryState) moveToCheaperStorage(ctx context.Context, added int64) error {
	if s.rowCount >= largeStateRows+8*added {
		s.largeEpochRows = 0
		return s.moveToIndex(ctx)
	}
	s.largeEpochRows += added
	if s.groupIndex == nil || s.largeEpochRows < 2*s.rowCount {
		return nil
	}
	s.mayUseIndex = true
	return s.moveToTable(ctx)
}

// moveToIndex moves the state from the DuckDB table into the index, and empties the table. If the rows don't fit into
// memory, or have unsupported types, they stay in the table, and later calls don't try again.
func (s *queryState) moveToIndex(ctx context.Context) error {
	if !s.mayUseIndex || s.hasPendingGroups {
		return nil
	}
	s.mayUseIndex = false

	for batch, err := range s.streamQuery(ctx, s.withWindowStartColumn("FROM kept")) {
		if err != nil {
			return err
		}
		if s.groupIndex == nil {
			fields := batch.Schema().Fields()[:len(s.plan.GetKept())]
			if !groupstate.SupportsTypes(fields) {
				return nil
			}
			s.groupIndex = groupstate.NewGroups(arrow.NewSchema(fields, nil), len(s.groupKeyColumns()))
		}
		s.groupIndex.Add(batch, false)
		if fits := s.updateMemoryUsage(); !fits {
			s.dropIndex()
			return nil
		}
	}

	err := s.rewriteTable(ctx, "FROM batch LIMIT 0")
	s.rowCount = s.groupIndex.Size().Rows
	return err
}

func (s *queryState) dropIndex() {
	s.groupIndex = nil
	s.updateMemoryUsage()
}

// moveToTable moves the state from the index back into the DuckDB table.
func (s *queryState) moveToTable(ctx context.Context) error {
	groups := s.groupIndex
	pending := s.hasPendingGroups
	s.dropIndex()
	if pending {
		s.hasPendingGroups = false // makes markGroupsPending recreate the table of pending keys
		if err := s.markGroupsPending(ctx, groups.SnapshotPending(groupstate.NoWindow)); err != nil {
			return err
		}
	}
	groups.MarkAllWritten()
	s.rowsAfterCompaction = s.rowCount
	return s.insertRows(ctx, "kept", s.plan.GetKept(), groups.SnapshotWritten())
}

// withWindowStartColumn wraps a query that returns state rows, and appends a column with each row's window start.
// The index needs that column.
func (s *queryState) withWindowStartColumn(query string) string {
	return fmt.Sprintf("SELECT *, coalesce(%s, %d) FROM (%s)", s.windowStartExpr(), int64(groupstate.NoWindow), query)
}

// queryOverRows runs a query over the given rows. The query sees them as the table `batch`, cast to the state's column
// types. Each row of the result gets an extra column with its window start.
func (s *queryState) queryOverRows(ctx context.Context, query string, rows processor.Records) processor.Records {
	casts := ""
	for _, c := range s.plan.GetKept() {
		casts += fmt.Sprintf("CAST(%s AS %s) AS %[1]s, ", duckdb.QuoteName(c.GetName()), c.GetType())
	}
	query = fmt.Sprintf("WITH batch AS (SELECT %s FROM %s()) %s", casts, duckdb.StreamFunctionName, s.withWindowStartColumn(query))
	return func(yield func(arrow.RecordBatch, error) bool) {
		err := s.withRowsAttached(ctx, rows, func() error {
			s.streamQuery(ctx, query)(yield)
			return nil
		})
		if err != nil {
			yield(nil, err)
		}
	}
}

// compactedRowsPerNewRow is the budget for compacting groups: each row that is added allows this many stored rows to be
// combined. With this budget, a group that combines into one row is combined at every change. A group that stays
// large, such as the values of count(DISTINCT), is rarely combined.
const compactedRowsPerNewRow = 4

// addRowsToIndex adds rows to the index, and moves the state to the table if it no longer fits into memory.
func (s *queryState) addRowsToIndex(ctx context.Context, batches []arrow.RecordBatch, pending bool) error {
	for batch, err := range s.queryOverRows(ctx, "FROM batch", iterateBatches(batches)) {
		if err != nil {
			return err
		}
		s.groupIndex.Add(batch, pending)
		s.compactionBudgetRows += compactedRowsPerNewRow * batch.NumRows()
	}
	s.rowCount = s.groupIndex.Size().Rows
	if fits := s.updateMemoryUsage(); !fits {
		return s.moveToTable(ctx)
	}
	return nil
}

// compactIndex combines the rows of each pending group, if the compaction budget allows.
func (s *queryState) compactIndex(ctx context.Context, combine string) error {
	rows, hasRepeatedKeys := s.groupIndex.CountPendingRows()
	if !hasRepeatedKeys || rows > s.compactionBudgetRows {
		return nil
	}
	err := s.groupIndex.CompactPending(func(rows processor.Records) processor.Records { return s.queryOverRows(ctx, combine, rows) })
	s.compactionBudgetRows -= rows
	s.rowCount = s.groupIndex.Size().Rows
	return err
}

// findIndexedWindowStart is like queryState.findWindowStart, but for a state that is in the index.
func (s *queryState) findIndexedWindowStart(extreme string, before int64) (start int64, found bool) {
	switch starts := s.groupIndex.WindowStartsBefore(before); {
	case len(starts) == 0:
		return 0, false
	case extreme == "min":
		return slices.Min(starts), true
	default:
		return slices.Max(starts), true
	}
}
