package stream

import (
	"context"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// In a stream of changes, a group is pending from its change until its result is made. That happens after each
// epoch. With follow.until, it happens once: when the group's window closes, or when the input ends.
// Checkpoints record the pending groups, so that an interrupted run loses none.

// defers reports whether pending groups wait for the end of the input.
func (k *keeper) defers() bool { return k.job.GetSpec().GetFollow().GetUntil() != "" }

// finalizePending makes the results of the pending groups.
func (l *lease) finalizePending() error {
	if !l.kept.pending {
		return nil
	}
	l.kept.pending = false
	return l.finalize(l.kept.query(l.ctx, l.kept.from(ofPending)))
}

// commitPending commits the results of the pending groups.
func (l *lease) commitPending() error {
	if l.kept == nil || !l.kept.pending {
		return nil
	}
	if err := l.finalizePending(); err != nil {
		return err
	}
	l.Epoch++
	return l.commit()
}

// keys returns the columns that identify a group. If the state holds whole records, only their window is known.
func (k *kept) keys() []*pb.Column {
	columns := k.plan.GetKept()
	if len(k.plan.GetPartial()) == 0 {
		return columns[len(columns)-1:]
	}
	return columns[:k.plan.GetKeys()]
}

// beginPending empties the table `touched`, unless groups are pending already.
func (k *kept) beginPending(ctx context.Context) error {
	begun := k.pending
	if k.pending = true; begun || len(k.keys()) == 0 {
		return nil
	}
	return k.db.Exec(ctx, "CREATE OR REPLACE TEMP TABLE touched ("+duckdb.ColumnList(k.keys())+")")
}

// touchAll makes all groups pending.
func (k *kept) touchAll(ctx context.Context) error {
	if err := k.beginPending(ctx); err != nil || len(k.keys()) == 0 {
		return err
	}
	return k.db.Exec(ctx, "INSERT INTO touched SELECT "+duckdb.NameList(k.keys())+" FROM kept")
}

// The joins with `touched` that select the rows of pending groups, and the other rows.
const (
	ofPending = "SEMI"
	ofWritten = "ANTI"
)

// from returns the FROM clause for the rows ofPending or ofWritten groups.
func (k *kept) from(join string) string {
	if len(k.keys()) == 0 {
		return fmt.Sprintf("FROM (FROM kept WHERE %t)", join == ofPending)
	}
	var same []string
	for _, c := range k.keys() {
		same = append(same, fmt.Sprintf("kept.%s IS NOT DISTINCT FROM touched.%[1]s", duckdb.QuoteName(c.GetName())))
	}
	return "FROM kept " + join + " JOIN touched ON " + strings.Join(same, " AND ")
}

// pendingRows counts the rows of pending groups. The state may be nil.
func (k *kept) pendingRows(ctx context.Context) (int64, error) {
	if k == nil || !k.pending {
		return 0, nil
	}
	rows, _, err := k.number(ctx, "SELECT count(*) "+k.from(ofPending))
	return rows, err
}
