package stream

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/processor"
)

// kept is what is kept of the input for results to come: partials, or rows, of groups that
// are not final. It is a table that is only ever appended to, made anew and dropped, since
// DuckDB's memory grows with rows that are updated or deleted.
type kept struct {
	db      *duckdb.DB
	plan    *pb.StreamStep
	rows    int64 // that the table has
	settled int64 // that it had when it was made anew
}

// newKept opens an instance of its own for the table.
func newKept(ctx context.Context, plan *pb.StreamStep, o duckdb.Options) (*kept, error) {
	db, err := duckdb.Open()
	if err != nil {
		return nil, err
	}
	if o.TempDir != "" { // SQL may use every file in the spill folder, which DuckDB creates and removes
		o.TempDir = filepath.Join(o.TempDir, "stream-"+rand.Text())
	}
	k := &kept{db: db, plan: plan}
	if err = db.Lock(ctx, o); err == nil {
		err = db.Exec(ctx, fmt.Sprintf("CREATE TEMP TABLE kept (%s)", duckdb.ColumnList(plan.GetKept())))
	}
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return k, nil
}

func (k *kept) close() error { return k.db.Close() }

// columns selects those of the table from a stream, in their types.
func (k *kept) columns() string {
	list := make([]string, len(k.plan.GetKept()))
	for i, c := range k.plan.GetKept() {
		name := duckdb.QuoteName(c.GetName())
		list[i] = fmt.Sprintf("CAST(%s AS %s) AS %[1]s", name, c.GetType())
	}
	return strings.Join(list, ", ")
}

// add adds rows. Those that are new are in the table `fresh` until the next are.
func (k *kept) add(ctx context.Context, batches []arrow.RecordBatch) error {
	stream, err := duckdb.NewStream(ctx, records(batches))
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
	from := fmt.Sprintf("SELECT %s FROM %s()", k.columns(), duckdb.StreamFunction)
	if !k.plan.GetChanges() {
		err = k.db.Exec(ctx, "INSERT INTO kept "+from)
	} else {
		err = k.db.Exec(ctx, "CREATE OR REPLACE TEMP TABLE fresh AS "+from+"; INSERT INTO kept FROM fresh")
	}
	for _, batch := range batches {
		k.rows += batch.NumRows()
	}
	return err
}

// records are batches as a stream, which leaves them to their owner.
func records(batches []arrow.RecordBatch) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for _, batch := range batches {
			if !yield(batch, nil) {
				return
			}
		}
	}
}

// settle makes one row of those that belong to a group, once half of them are new.
func (k *kept) settle(ctx context.Context) error {
	const few = 10_000
	combine := k.plan.GetCombine().GetSql().GetQuery()
	if combine == "" || k.rows < 2*k.settled+few {
		return nil
	}
	return k.anew(ctx, combine)
}

// anew puts the answer of a query over `batch`, which is all that is kept, in its place.
func (k *kept) anew(ctx context.Context, query string) error {
	err := k.db.Exec(ctx, "CREATE OR REPLACE TEMP VIEW batch AS FROM kept; CREATE TEMP TABLE next AS "+query+
		"; DROP VIEW batch; DROP TABLE kept; ALTER TABLE next RENAME TO kept")
	if err != nil {
		return err
	}
	rows, err := k.db.Rows(ctx, "SELECT CAST(count(*) AS VARCHAR) FROM kept")
	if err != nil {
		return err
	}
	_, err = fmt.Sscan(rows[0][0], &k.rows)
	k.settled = k.rows
	return err
}

// lastStart returns the latest start of a kept window before a time, in microseconds.
func (k *kept) lastStart(ctx context.Context, before int64) (last int64, found bool, err error) {
	latest, err := k.db.Rows(ctx, fmt.Sprintf("SELECT CAST(max(%s) AS VARCHAR) FROM kept WHERE %[1]s < %d", k.plan.GetWindow().GetStart(), before))
	if err != nil || latest[0][0] == "" {
		return 0, false, err
	}
	_, err = fmt.Sscan(latest[0][0], &last)
	return last, true, err
}

// windows streams the rows of the windows that start before a time.
func (k *kept) windows(ctx context.Context, before int64) processor.Records {
	return k.query(ctx, fmt.Sprintf("FROM kept WHERE %s < %d", k.plan.GetWindow().GetStart(), before))
}

// drop removes the windows that start before a time.
func (k *kept) drop(ctx context.Context, before int64) error {
	return k.anew(ctx, fmt.Sprintf("SELECT * FROM batch WHERE coalesce(%s >= %d, true)", k.plan.GetWindow().GetStart(), before))
}

// starts are those of the windows of which something is kept, before a time.
func (k *kept) starts(ctx context.Context, before int64) (starts []int64, err error) {
	rows, err := k.db.Rows(ctx, fmt.Sprintf("SELECT DISTINCT CAST(%s AS VARCHAR) AS start FROM kept WHERE %[1]s < %d", k.plan.GetWindow().GetStart(), before))
	for _, row := range rows {
		var start int64
		if _, err := fmt.Sscan(row[0], &start); err != nil {
			return nil, err
		}
		starts = append(starts, start)
	}
	slices.Sort(starts)
	return starts, err
}

// all streams the whole table.
func (k *kept) all(ctx context.Context) processor.Records {
	return k.query(ctx, "FROM kept")
}

// changed gives what is kept of the groups to which the last rows belong.
func (k *kept) changed(ctx context.Context) processor.Records {
	var same []string
	for _, c := range k.plan.GetKept()[:k.plan.GetKeys()] {
		same = append(same, fmt.Sprintf("kept.%s IS NOT DISTINCT FROM fresh.%[1]s", duckdb.QuoteName(c.GetName())))
	}
	if len(same) == 0 {
		return k.all(ctx)
	}
	return k.query(ctx, "SELECT kept.* FROM kept SEMI JOIN fresh ON "+strings.Join(same, " AND "))
}

// query streams an answer, so that spilled rows are never all in memory. The first batch is
// empty and carries the schema.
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

// write writes the table as an Arrow stream.
func (k *kept) write(ctx context.Context, to io.Writer) error {
	w := ipc.NewWriter(to)
	for batch, err := range k.all(ctx) {
		if err == nil {
			err = w.Write(batch)
		}
		if err != nil {
			return err
		}
	}
	return w.Close()
}

func rowsOf(batches []arrow.RecordBatch) (n int64) {
	for _, b := range batches {
		n += b.NumRows()
	}
	return n
}

// window returns the start of the window that a time is in, both in microseconds.
func (k *kept) window(ctx context.Context, at int64) (start int64, err error) {
	rows, err := k.db.Rows(ctx, k.plan.GetWindow().GetOf(), fmt.Sprint(at))
	if err == nil {
		_, err = fmt.Sscan(rows[0][0], &start)
	}
	return start, err
}
