package stream

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/groupstate"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// queryState is the state of a streaming query: the partial aggregates, or the rows, of the groups that are not final
// yet. They are normally stored in the DuckDB table `kept`, whose columns are the plan's Kept. A large state may move
// into an in-memory index instead (state_indexed.go).
//
// Each epoch appends its rows, so a group may have many. From time to time, the plan's Combine query compacts them. The
// table is only appended to or replaced, because updates and deletes make DuckDB's memory grow.
type queryState struct {
	db                  duckdb.DB
	plan                *workpb.StreamStep
	rowCount            int64 // the number of state rows, in the table or in groupIndex
	rowsAfterCompaction int64 // the number of rows when the table was last replaced
	// hasPendingGroups means that a stream of changes has groups whose last change is not written yet. The table
	// `touched` has their keys.
	hasPendingGroups bool

	groupIndex           *groupstate.Groups       // if not nil, holds the rows and the pending keys instead of the tables
	mayUseIndex          bool                     // the rows may be moved into groupIndex
	compactionBudgetRows int64                    // how many rows may still be combined; see compactedRowsPerNewRow
	largeEpochRows       int64                    // the rows added by a series of large epochs; see moveToCheaperStorage
	distinctKeys         *groupstate.DistinctKeys // the keys that a DISTINCT has seen; nil if the query has no DISTINCT
	memoryBudget         memoryBudget             // the memory budget for groupIndex and distinctKeys

	// lastWindow is the last answer of windowStartFor. The driver asks about the watermark whenever it wakes up, which
	// is much more often than the watermark moves.
	lastWindow *timeInWindow
}

// timeInWindow is a time, and the start of the window that contains it. Both are in microseconds.
type timeInWindow struct{ at, start int64 }

// newQueryState creates an empty state, in a new DuckDB instance.
func newQueryState(ctx context.Context, plan *workpb.StreamStep, o duckdb.Options) (*queryState, error) {
	if o.TempDir != "" { // use a private spill folder, because SQL may access every file in it
		o.TempDir = filepath.Join(o.TempDir, "stream-"+rand.Text())
	}
	db, err := duckdb.Open(o)
	if err != nil {
		return nil, err
	}

	s := &queryState{db: db, plan: plan}
	if plan.GetDistinct() != nil {
		s.distinctKeys = groupstate.NewDistinctKeys()
	}
	if err := db.Exec(ctx, fmt.Sprintf("CREATE TABLE kept (%s)", duckdb.ColumnDefinitionsSQL(plan.GetKept()))); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	if now := plan.GetWindow().GetNowUnixMicros(); now != 0 { // a replay must see the same now()
		if err := db.Exec(ctx, duckdb.FreezeClocksSQL(now)); err != nil {
			return nil, errors.Join(err, db.Close())
		}
	}
	return s, nil
}

func (s *queryState) close() error {
	s.memoryBudget.updateUsage(0)
	return s.db.Close()
}

// addNewRows adds rows to the state. In a stream of changes, it also marks their groups as pending, so that new results
// are written for them.
func (s *queryState) addNewRows(ctx context.Context, batches []arrow.RecordBatch) error {
	return s.addRows(ctx, batches, s.plan.GetChanges())
}

// addWrittenRows adds rows whose results are already written. It doesn't mark their groups as pending.
func (s *queryState) addWrittenRows(ctx context.Context, batches []arrow.RecordBatch) error {
	return s.addRows(ctx, batches, false)
}

func (s *queryState) addRows(ctx context.Context, batches []arrow.RecordBatch, pending bool) error {
	var rows int64
	for _, batch := range batches {
		rows += batch.NumRows()
	}
	if err := s.moveToCheaperStorage(ctx, rows); err != nil || rows == 0 {
		return err
	}
	if pending {
		if err := s.markGroupsPending(ctx, iterateBatches(batches)); err != nil {
			return err
		}
	}
	if s.groupIndex != nil {
		return s.addRowsToIndex(ctx, batches, pending)
	}
	s.rowCount += rows
	return s.insertRows(ctx, "kept", s.plan.GetKept(), iterateBatches(batches))
}

// insertRows appends the given columns of rows to a table, cast to the columns' types.
func (s *queryState) insertRows(ctx context.Context, table string, columns []*workpb.Column, rows processor.Records) error {
	return s.withRowsAttached(ctx, rows, func() error {
		return s.db.Exec(ctx, fmt.Sprintf("INSERT INTO %s SELECT %s FROM %s()", table, duckdb.ColumnNamesSQL(columns), duckdb.StreamFunctionName))
	})
}

// withRowsAttached lets SQL read the rows through duckdb.StreamFunctionName while it calls read. It does nothing if
// rows yields no batch.
func (s *queryState) withRowsAttached(ctx context.Context, rows processor.Records, read func() error) error {
	stream, err := duckdb.NewStream(ctx, rows)
	if err != nil {
		return err
	}
	defer stream.Close()
	if stream.Schema() == nil {
		return nil
	}
	if err := s.db.AttachStream(stream); err != nil {
		return err
	}
	return read()
}

// iterateBatches wraps batches as a processor.Records iterator. The caller still owns the batches.
func iterateBatches(batches []arrow.RecordBatch) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for _, batch := range batches {
			if !yield(batch, nil) {
				return
			}
		}
	}
}

// compactIfDue compacts the state by combining the rows of each group. It does so only when the number of rows has at
// least doubled since the last compaction, which keeps the amortized cost per row constant.
func (s *queryState) compactIfDue(ctx context.Context) error {
	const minNewRows = 10_000
	combine := s.plan.GetCombine().GetSql().GetQuery()
	if s.groupIndex != nil {
		return s.compactIndex(ctx, combine)
	}
	if combine == "" || s.rowCount < 2*s.rowsAfterCompaction+minNewRows {
		return nil
	}
	if s.hasPendingGroups && len(s.groupKeyColumns()) > 0 {
		if err := s.db.Exec(ctx, "CREATE OR REPLACE TABLE touched AS SELECT DISTINCT * FROM touched"); err != nil {
			return err
		}
	}
	return s.rewriteTable(ctx, combine)
}

// rewriteTable replaces the state table with the result of a query. The query reads the old table as `batch`.
func (s *queryState) rewriteTable(ctx context.Context, query string) error {
	err := s.db.Exec(ctx, "CREATE OR REPLACE TEMP VIEW batch AS FROM kept; CREATE TABLE next AS "+query+
		"; DROP VIEW batch; DROP TABLE kept; ALTER TABLE next RENAME TO kept")
	if err != nil {
		return err
	}
	s.rowCount, _, err = s.queryInt64(ctx, "SELECT count(*) FROM kept")
	s.rowsAfterCompaction = s.rowCount
	return err
}

// queryInt64 runs a query that returns one integer. If the result is NULL, found is false.
func (s *queryState) queryInt64(ctx context.Context, query string, args ...string) (n int64, found bool, err error) {
	rows, err := s.db.Rows(ctx, query, args...)
	if err != nil || rows[0][0] == "" {
		return 0, false, err
	}
	n, err = strconv.ParseInt(rows[0][0], 10, 64)
	return n, true, err
}

// windowStartExpr returns the SQL expression for the start of a row's window. Running totals have no window, even if a
// DISTINCT before them has windows.
func (s *queryState) windowStartExpr() string {
	return cmp.Or(s.plan.GetWindow().GetStart(), "CAST(NULL AS BIGINT)")
}

// findWindowStart returns the earliest or the latest window start in the state, considering only the windows that start
// before the given time. The argument extreme is "min" or "max". Times are in microseconds.
func (s *queryState) findWindowStart(ctx context.Context, extreme string, before int64) (start int64, found bool, err error) {
	if s.groupIndex != nil {
		start, found = s.findIndexedWindowStart(extreme, before)
		return start, found, nil
	}
	if err := s.mergeSessions(ctx); err != nil {
		return 0, false, err
	}
	return s.queryInt64(ctx, fmt.Sprintf("SELECT %s(%s) FROM kept WHERE %[2]s < %d", extreme, s.windowStartExpr(), before))
}

// scanWindowsBefore streams the state rows of the windows that start before the given time. If any groups are pending,
// it streams only the rows of pending groups.
func (s *queryState) scanWindowsBefore(ctx context.Context, before int64) processor.Records {
	if s.groupIndex != nil {
		return s.groupIndex.SnapshotPending(before - 1)
	}
	from := "FROM kept"
	if s.hasPendingGroups {
		from = s.pendingJoinClause(joinPendingGroups)
	}
	return s.streamQuery(ctx, fmt.Sprintf("FROM (%s) WHERE %s < %d", from, s.windowStartExpr(), before))
}

// dropWindowsBefore removes the windows that start before a time.
func (s *queryState) dropWindowsBefore(ctx context.Context, before int64) error {
	if s.groupIndex != nil {
		s.groupIndex.DropWindowsBefore(before)
		s.rowCount = s.groupIndex.Size().Rows
		return nil
	}
	if err := s.mergeSessions(ctx); err != nil {
		return err
	}
	return s.rewriteTable(ctx, fmt.Sprintf("SELECT * FROM batch WHERE coalesce(%s >= %d, true)", s.windowStartExpr(), before))
}

// scanAllRows streams the whole table.
func (s *queryState) scanAllRows(ctx context.Context) processor.Records {
	return s.streamQuery(ctx, "FROM kept")
}

// streamQuery streams the result of a query, so that a state that has spilled to disk is never loaded whole. The first
// batch is empty and carries the schema.
func (s *queryState) streamQuery(ctx context.Context, query string) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		result, err := s.db.Query(ctx, query)
		if err != nil {
			yield(nil, err)
			return
		}
		defer result.Close()
		empty := processor.NewEmptyBatch(result.Schema())
		defer empty.Release()
		if yield(empty, nil) {
			result.Records()(yield)
		}
	}
}

// windowStartFor returns the start of the window that contains the given time. Both times are in microseconds.
func (s *queryState) windowStartFor(ctx context.Context, at int64) (int64, error) {
	if s.lastWindow != nil && s.lastWindow.at == at {
		return s.lastWindow.start, nil
	}

	start, found, err := s.queryInt64(ctx, s.plan.GetWindow().GetOf(), fmt.Sprint(at))
	if err != nil {
		return 0, err
	}
	if !found {
		return 0, fmt.Errorf("cannot compute the window that contains the timestamp %d (in microseconds)", at)
	}
	s.lastWindow = &timeInWindow{at, start}
	return start, nil
}
