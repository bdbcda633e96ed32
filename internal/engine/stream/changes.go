package stream

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/keyed"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// In a stream of changes, a group is pending from the time it changes until its result is computed. Results are
// computed after each epoch. In a dry run, they are computed only once: when the group's window closes, or when
// the input ends. Checkpoints record the pending groups, so that a retry loses none.

// finalizePending makes the results of the pending groups.
func (l *lease) finalizePending() error {
	if !l.kept.pending {
		return nil
	}
	return l.finalize(l.kept.takePending(l.ctx))
}

// takePending streams the rows of the pending groups, and marks these groups as written.
func (k *kept) takePending(ctx context.Context) processor.Records {
	if k.pending = false; k.groups != nil {
		return k.groups.Pending(keyed.Forever)
	}
	return k.query(ctx, k.from(ofPending))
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
func (k *kept) keys() []*workpb.Column {
	columns := k.plan.GetKept()
	if k.plan.GetCombine() == nil {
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
	if k.groups != nil {
		k.groups.Commit()
		return nil
	}
	return k.db.Exec(ctx, "CREATE OR REPLACE TABLE touched ("+duckdb.ColumnList(k.keys())+")")
}

// touch marks the groups of new rows as pending. keyed.Groups does that itself, when the rows are added.
func (k *kept) touch(ctx context.Context, rows processor.Records) error {
	if err := k.beginPending(ctx); err != nil || len(k.keys()) == 0 || k.groups != nil {
		return err
	}
	return k.insert(ctx, "touched", k.keys(), rows)
}

// touchAll makes all groups pending.
func (k *kept) touchAll(ctx context.Context) error {
	if err := k.beginPending(ctx); err != nil || len(k.keys()) == 0 {
		return err
	}
	if k.groups != nil {
		k.groups.TouchAll()
		return nil
	}
	return k.db.Exec(ctx, "INSERT INTO touched SELECT "+duckdb.NameList(k.keys())+" FROM kept")
}

// These joins with the table `touched` select the rows of pending groups, and the rows of all other groups.
const (
	ofPending = "SEMI"
	ofWritten = "ANTI"
)

// from returns a FROM clause that selects the rows of the pending groups (ofPending), or of the others (ofWritten).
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
	if k.groups != nil {
		rows, _ := k.groups.PendingRows()
		return rows, nil
	}
	rows, _, err := k.number(ctx, "SELECT count(*) "+k.from(ofPending))
	return rows, err
}
