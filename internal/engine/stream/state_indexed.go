package stream

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/keyed"
)

// A stream of changes looks up the changed groups in every epoch. With the state in a DuckDB table, each lookup
// scans the whole table. So a large state is moved into keyed.Groups, an in-memory index. If the state outgrows
// its memory allowance, it moves back into the table, which can spill to disk.

// largeRows is the number of rows at which a state becomes slow to scan and to write.
var largeRows int64 = 100_000

// looksUp reports whether each epoch has to look up the partial aggregates of individual groups.
func (d *driver) looksUp() bool {
	hasKeys := d.plan.GetCombine() != nil && d.plan.GetKeys() > 0
	return hasKeys && d.plan.GetChanges()
}

// keyedBytes is the total memory that all streams in this process use for keyed.Groups and keyed.Seen.
var keyedBytes atomic.Int64

// allowance is the memory budget for a stream's in-memory state (keyed.Groups and keyed.Seen), in bytes.
type allowance struct {
	own    int64 // the stream may always use this much; 0 means no limit
	shared int64 // the stream may exceed own while all streams together stay within this limit
	used   int64
}

// use records the state's new size, and reports whether that size is within the allowance.
func (a *allowance) use(bytes int64) bool {
	all := keyedBytes.Add(bytes - a.used)
	a.used = bytes
	return a.own == 0 || bytes <= a.own || all <= a.shared
}

// fits reports whether the in-memory part of the state is within its memory allowance.
func (k *kept) fits() bool {
	var bytes int64
	if k.groups != nil {
		bytes += k.groups.Size().Bytes
	}
	if k.seen != nil {
		bytes += k.seen.Size().Bytes
	}
	return k.memory.use(bytes)
}

// place moves the state between the DuckDB table and keyed.Groups, to wherever epochs are cheaper. The state moves
// into keyed.Groups if it is much larger than the number of rows that an epoch adds. It moves back once a series
// of large epochs has added twice as many rows as the state holds.
func (k *kept) place(ctx context.Context, added int64) error {
	if k.rows >= largeRows+8*added {
		k.bulk = 0
		return k.index(ctx)
	}
	k.bulk += added
	if k.groups == nil || k.bulk < 2*k.rows {
		return nil
	}
	k.mayIndex = true
	return k.unindex(ctx)
}

// index moves the state from the DuckDB table into keyed.Groups. If the rows don't fit into memory, later calls
// don't try again.
func (k *kept) index(ctx context.Context) error {
	if !k.mayIndex || k.pending {
		return nil
	}
	k.mayIndex = false
	for batch, err := range k.query(ctx, k.withStarts("FROM kept")) {
		if err != nil {
			return err
		}
		if k.groups == nil {
			fields := batch.Schema().Fields()[:len(k.plan.GetKept())]
			if !keyed.Supports(fields) {
				return nil
			}
			k.groups = keyed.NewGroups(arrow.NewSchema(fields, nil), len(k.keys()))
		}
		k.groups.Add(batch, false)
		if !k.fits() {
			k.dropGroups()
			return nil
		}
	}
	err := k.replace(ctx, "FROM batch LIMIT 0")
	k.rows = k.groups.Size().Rows
	return err
}

func (k *kept) dropGroups() {
	k.groups = nil
	k.fits()
}

// unindex moves the state from keyed.Groups back into the DuckDB table.
func (k *kept) unindex(ctx context.Context) error {
	groups := k.groups
	pending := k.pending
	k.dropGroups()
	if pending {
		k.pending = false
		if err := k.touch(ctx, groups.Pending(keyed.Forever)); err != nil {
			return err
		}
	}
	groups.Commit()
	k.settled = k.rows
	return k.insert(ctx, "kept", k.plan.GetKept(), groups.Written())
}

// withStarts wraps a query that returns state rows, and appends a column with each row's window start.
// keyed.Groups needs that column.
func (k *kept) withStarts(query string) string {
	return fmt.Sprintf("SELECT *, coalesce(%s, %d) FROM (%s)", k.startColumn(), int64(keyed.Forever), query)
}

// over runs a query over the given rows. The query sees them as the table `batch`, cast to the state's column
// types. Each row of the result gets an extra column with its window start.
func (k *kept) over(ctx context.Context, query string, rows processor.Records) processor.Records {
	casts := ""
	for _, c := range k.plan.GetKept() {
		casts += fmt.Sprintf("CAST(%s AS %s) AS %[1]s, ", duckdb.QuoteName(c.GetName()), c.GetType())
	}
	query = fmt.Sprintf("WITH batch AS (SELECT %s FROM %s()) %s", casts, duckdb.StreamFunction, k.withStarts(query))
	return func(yield func(arrow.RecordBatch, error) bool) {
		err := k.attached(ctx, rows, func() error {
			k.query(ctx, query)(yield)
			return nil
		})
		if err != nil {
			yield(nil, err)
		}
	}
}

// combinesPerRow is the budget for compacting groups: each row that is added allows this many stored rows to be
// combined. With this budget, a group that combines into one row is combined at every change. A group that stays
// large, such as the values of count(DISTINCT), is rarely combined.
const combinesPerRow = 4

// addGroups adds rows to a state that is in keyed.Groups.
func (k *kept) addGroups(ctx context.Context, batches []arrow.RecordBatch, pending bool) error {
	for batch, err := range k.over(ctx, "FROM batch", records(batches)) {
		if err != nil {
			return err
		}
		k.groups.Add(batch, pending)
		k.credit += combinesPerRow * batch.NumRows()
	}
	k.rows = k.groups.Size().Rows
	if !k.fits() {
		return k.unindex(ctx)
	}
	return nil
}

// settleGroups combines the rows of each pending group.
func (k *kept) settleGroups(ctx context.Context, combine string) error {
	rows, repeats := k.groups.PendingRows()
	if !repeats || rows > k.credit {
		return nil
	}
	err := k.groups.Combine(func(rows processor.Records) processor.Records { return k.over(ctx, combine, rows) })
	k.credit -= rows
	k.rows = k.groups.Size().Rows
	return err
}

// startOfGroups is like kept.start, but for a state that is in keyed.Groups.
func (k *kept) startOfGroups(extreme string, before int64) (start int64, found bool) {
	switch starts := k.groups.Starts(before); {
	case len(starts) == 0:
		return 0, false
	case extreme == "min":
		return slices.Min(starts), true
	default:
		return slices.Max(starts), true
	}
}
