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
	"github.com/millrace/millrace/internal/engine/stream/keyed"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// kept is a stream's state. It is a DuckDB table that holds the partial aggregates, or the rows, of the groups
// that are not final yet. The table is only appended to or replaced, because updates and deletes make DuckDB's
// memory grow.
type kept struct {
	db      *duckdb.DB
	plan    *workpb.StreamStep
	rows    int64 // the number of state rows, in the table or in k.groups
	settled int64 // the number of rows when the table was last replaced
	// pending means that a stream of changes has groups whose last change is not written yet. The table
	// `touched` has their keys.
	pending bool

	groups   *keyed.Groups // if not nil, holds the rows and the pending keys instead of the tables
	mayIndex bool          // the rows may be moved into k.groups
	credit   int64         // how many rows may still be combined; see combinesPerRow
	bulk     int64         // the rows added by a series of large epochs; see place
	seen     *keyed.Seen   // the keys that a DISTINCT has seen; nil if the query has no DISTINCT
	memory   allowance     // the memory budget for k.groups and k.seen
}

// newKept creates an empty state, in a new DuckDB instance.
func newKept(ctx context.Context, plan *workpb.StreamStep, o duckdb.Options) (*kept, error) {
	if o.TempDir != "" { // use a private spill folder, because SQL may access every file in it
		o.TempDir = filepath.Join(o.TempDir, "stream-"+rand.Text())
	}
	db, err := duckdb.Open(o)
	if err != nil {
		return nil, err
	}
	k := &kept{db: db, plan: plan}
	if plan.GetDistinct() != nil {
		k.seen = keyed.NewSeen()
	}
	err = db.Exec(ctx, fmt.Sprintf("CREATE TABLE kept (%s)", duckdb.ColumnList(plan.GetKept())))
	if now := plan.GetWindow().GetNowUnixMicros(); err == nil && now != 0 {
		err = db.Exec(ctx, duckdb.FreezeClocks(now))
	}
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return k, nil
}

func (k *kept) close() error {
	k.memory.use(0)
	return k.db.Close()
}

// add adds rows to the state. In a stream of changes, it also marks their groups as pending, so that new results
// are written for them.
func (k *kept) add(ctx context.Context, batches []arrow.RecordBatch) error {
	return k.addRows(ctx, batches, k.plan.GetChanges())
}

// addWritten adds rows whose results are already written. Unlike add, it doesn't mark their groups as pending.
func (k *kept) addWritten(ctx context.Context, batches []arrow.RecordBatch) error {
	return k.addRows(ctx, batches, false)
}

func (k *kept) addRows(ctx context.Context, batches []arrow.RecordBatch, pending bool) error {
	var rows int64
	for _, batch := range batches {
		rows += batch.NumRows()
	}
	if err := k.place(ctx, rows); err != nil || rows == 0 {
		return err
	}
	if pending {
		if err := k.touch(ctx, records(batches)); err != nil {
			return err
		}
	}
	if k.groups != nil {
		return k.addGroups(ctx, batches, pending)
	}
	k.rows += rows
	return k.insert(ctx, "kept", k.plan.GetKept(), records(batches))
}

// insert appends the given columns of rows to a table, cast to the columns' types.
func (k *kept) insert(ctx context.Context, table string, columns []*workpb.Column, rows processor.Records) error {
	return k.attached(ctx, rows, func() error {
		return k.db.Exec(ctx, fmt.Sprintf("INSERT INTO %s SELECT %s FROM %s()", table, duckdb.NameList(columns), duckdb.StreamFunction))
	})
}

// attached lets SQL read the rows through duckdb.StreamFunction while it calls read. It does nothing if rows
// yields no batch.
func (k *kept) attached(ctx context.Context, rows processor.Records, read func() error) error {
	stream, err := duckdb.NewStream(ctx, rows)
	if err != nil {
		return err
	}
	defer stream.Close()
	if stream.Schema() == nil {
		return nil
	}
	if err := k.db.Attach(stream); err != nil {
		return err
	}
	return read()
}

// records wraps batches as a processor.Records iterator. The caller still owns the batches.
func records(batches []arrow.RecordBatch) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for _, batch := range batches {
			if !yield(batch, nil) {
				return
			}
		}
	}
}

// settle compacts the state by combining the rows of each group. It does so only when the number of rows has at
// least doubled since the last compaction.
func (k *kept) settle(ctx context.Context) error {
	const few = 10_000
	combine := k.plan.GetCombine().GetSql().GetQuery()
	if k.groups != nil {
		return k.settleGroups(ctx, combine)
	}
	if combine == "" || k.rows < 2*k.settled+few {
		return nil
	}
	if k.pending && len(k.keys()) > 0 {
		if err := k.db.Exec(ctx, "CREATE OR REPLACE TABLE touched AS SELECT DISTINCT * FROM touched"); err != nil {
			return err
		}
	}
	return k.replace(ctx, combine)
}

// replace replaces the state table with the result of a query. The query reads the old table under the name
// `batch`.
func (k *kept) replace(ctx context.Context, query string) error {
	err := k.db.Exec(ctx, "CREATE OR REPLACE TEMP VIEW batch AS FROM kept; CREATE TABLE next AS "+query+
		"; DROP VIEW batch; DROP TABLE kept; ALTER TABLE next RENAME TO kept")
	if err != nil {
		return err
	}
	k.rows, _, err = k.number(ctx, "SELECT count(*) FROM kept")
	k.settled = k.rows
	return err
}

// number runs a query that returns one integer. If the result is NULL, found is false.
func (k *kept) number(ctx context.Context, query string, args ...string) (n int64, found bool, err error) {
	rows, err := k.db.Rows(ctx, query, args...)
	if err != nil || rows[0][0] == "" {
		return 0, false, err
	}
	n, err = strconv.ParseInt(rows[0][0], 10, 64)
	return n, true, err
}

// startColumn returns the SQL expression for the start of a row's window. Running totals have no window, even if a
// DISTINCT before them has windows.
func (k *kept) startColumn() string {
	return cmp.Or(k.plan.GetWindow().GetStart(), "CAST(NULL AS BIGINT)")
}

// start returns the earliest or the latest window start in the state, considering only the windows that start
// before the given time. The argument extreme is "min" or "max". Times are in microseconds.
func (k *kept) start(ctx context.Context, extreme string, before int64) (start int64, found bool, err error) {
	if k.groups != nil {
		start, found = k.startOfGroups(extreme, before)
		return start, found, nil
	}
	if err := k.joinSessions(ctx); err != nil {
		return 0, false, err
	}
	return k.number(ctx, fmt.Sprintf("SELECT %s(%s) FROM kept WHERE %[2]s < %d", extreme, k.startColumn(), before))
}

// windows streams the state rows of the windows that start before the given time. If any groups are pending, it
// streams only the rows of pending groups.
func (k *kept) windows(ctx context.Context, before int64) processor.Records {
	if k.groups != nil {
		return k.groups.Pending(before - 1)
	}
	from := "FROM kept"
	if k.pending {
		from = k.from(ofPending)
	}
	return k.query(ctx, fmt.Sprintf("FROM (%s) WHERE %s < %d", from, k.startColumn(), before))
}

// drop removes the windows that start before a time.
func (k *kept) drop(ctx context.Context, before int64) error {
	if k.groups != nil {
		k.groups.Drop(before)
		k.rows = k.groups.Size().Rows
		return nil
	}
	if err := k.joinSessions(ctx); err != nil {
		return err
	}
	return k.replace(ctx, fmt.Sprintf("SELECT * FROM batch WHERE coalesce(%s >= %d, true)", k.startColumn(), before))
}

// all streams the whole table.
func (k *kept) all(ctx context.Context) processor.Records {
	return k.query(ctx, "FROM kept")
}

// query streams the result of a query, so that a state that has spilled to disk is never loaded whole. The first
// batch is empty and carries the schema.
func (k *kept) query(ctx context.Context, query string) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		result, err := k.db.Query(ctx, query)
		if err != nil {
			yield(nil, err)
			return
		}
		defer result.Close()
		empty := processor.None(result.Schema())
		defer empty.Release()
		if yield(empty, nil) {
			result.Records()(yield)
		}
	}
}

// window returns the start of the window that contains the given time. Both times are in microseconds.
func (k *kept) window(ctx context.Context, at int64) (int64, error) {
	start, found, err := k.number(ctx, k.plan.GetWindow().GetOf(), fmt.Sprint(at))
	if err == nil && !found {
		err = fmt.Errorf("the time %d has no window", at)
	}
	return start, err
}
