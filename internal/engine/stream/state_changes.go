package stream

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/keyed"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream of changes writes a group's new result whenever the group changes. A group is pending from the time it
// changes until that result is computed, which normally happens after each epoch. In a dry run, each result is
// computed only once: when the group's window closes, or when the input ends. Checkpoints record the pending
// groups, so that no change is lost after a crash.

// finalizePending computes the results of the groups that have changed since their last result.
func (l *lease) finalizePending() error {
	if !l.kept.pending {
		return nil
	}
	return l.finalize(l.kept.takePending(l.ctx))
}

// takePending streams the state rows of the groups that have changed since their last result. These groups then no
// longer count as pending.
func (k *kept) takePending(ctx context.Context) processor.Records {
	k.pending = false
	if k.groups != nil {
		return k.groups.Pending(keyed.Forever)
	}
	return k.query(ctx, k.from(ofPending))
}

// commitPending computes and commits the results of the groups that have changed since their last result.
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

// keys returns the columns that identify a group. If the state holds whole records instead of partial aggregates,
// it returns only the window column, so each window counts as one group.
func (k *kept) keys() []*workpb.Column {
	columns := k.plan.GetKept()
	if k.plan.GetCombine() == nil {
		return columns[len(columns)-1:]
	}
	return columns[:k.plan.GetKeys()]
}

// beginPending empties the table `touched`, which lists the keys of changed groups. It does nothing if there are
// still pending groups.
func (k *kept) beginPending(ctx context.Context) error {
	begun := k.pending
	k.pending = true
	if begun || len(k.keys()) == 0 {
		return nil
	}
	if k.groups != nil {
		k.groups.Commit()
		return nil
	}
	return k.db.Exec(ctx, "CREATE OR REPLACE TABLE touched ("+duckdb.ColumnList(k.keys())+")")
}

// touch marks the groups that the new rows belong to as pending. It isn't needed for a state in keyed.Groups,
// which marks the groups when rows are added.
func (k *kept) touch(ctx context.Context, rows processor.Records) error {
	if err := k.beginPending(ctx); err != nil || len(k.keys()) == 0 || k.groups != nil {
		return err
	}
	return k.insert(ctx, "touched", k.keys(), rows)
}

// touchAll marks all groups as pending, so that their results are written again.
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

// These are two ways to join the state with the table `touched`. The first selects the rows of pending groups, and
// the second selects the rows of all other groups.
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

// pendingRows counts the state rows that belong to pending groups. The receiver may be nil.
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
