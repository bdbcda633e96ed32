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

// A stream of changes looks groups up in each epoch, which makes DuckDB scan the whole table. So a large state
// moves from the table into keyed.Groups. If the state outgrows its memory, it moves back, because the table can
// spill to disk.

// largeRows is the number of rows at which a state becomes slow to scan and to write.
var largeRows int64 = 100_000

// looksUp reports whether each epoch looks up the partials of some keys.
func (k *keeper) looksUp() bool {
	hasKeys := k.plan.GetCombine() != nil && k.plan.GetKeys() > 0
	return hasKeys && k.plan.GetChanges()
}

// keyedBytes is the size of the keyed state of all streams in this process.
var keyedBytes atomic.Int64

// allowance is the memory for a stream's keyed state, in bytes.
type allowance struct {
	own    int64 // the stream may always use this much; 0 means no limit
	shared int64 // it may use more while all streams together stay within this limit
	used   int64
}

// use sets the size of the state, and reports whether it is allowed.
func (a *allowance) use(bytes int64) bool {
	all := keyedBytes.Add(bytes - a.used)
	a.used = bytes
	return a.own == 0 || bytes <= a.own || all <= a.shared
}

// fits reports whether the keyed state is within its allowance.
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

// place moves the state to the table or to keyed.Groups, whichever makes epochs cheaper. A state that is much
// larger than an epoch's added rows goes into keyed.Groups. It moves back into the table once consecutive large
// epochs have added twice as many rows as the state has.
func (k *kept) place(ctx context.Context, added int64) error {
	if k.rows >= largeRows+8*added {
		k.bulk = 0
		return k.index(ctx)
	}
	if k.bulk += added; k.groups == nil || k.bulk < 2*k.rows {
		return nil
	}
	k.mayIndex = true
	return k.unindex(ctx)
}

// index moves the table's rows into groups. If they don't fit, it never tries again.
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
		if k.groups.Add(batch, false); !k.fits() {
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

// unindex moves the groups back into the table.
func (k *kept) unindex(ctx context.Context) error {
	groups, pending := k.groups, k.pending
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

// withStarts extends a query for state rows by the window start column, which keyed.Groups needs.
func (k *kept) withStarts(query string) string {
	return fmt.Sprintf("SELECT *, coalesce(%s, %d) FROM (%s)", k.startColumn(), int64(keyed.Forever), query)
}

// over runs a query over rows, which it reads as the table `batch`, cast to the state's types. It appends each row's
// window start to the answer.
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

// combinesPerRow is how many rows may be combined for each row that is added. With this budget, groups of one row
// are combined at each change. Groups that stay large, such as the values of count(DISTINCT), are rarely combined.
const combinesPerRow = 4

// addGroups adds rows to the groups.
func (k *kept) addGroups(ctx context.Context, batches []arrow.RecordBatch, pending bool) error {
	for batch, err := range k.over(ctx, "FROM batch", records(batches)) {
		if err != nil {
			return err
		}
		k.groups.Add(batch, pending)
		k.credit += combinesPerRow * batch.NumRows()
	}
	if k.rows = k.groups.Size().Rows; !k.fits() {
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
	k.credit, k.rows = k.credit-rows, k.groups.Size().Rows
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
