package stream

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/groupstate"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream of changes writes a group's new result whenever the group changes. A group is pending from the time it
// changes until that result is computed, which normally happens after each epoch. In a dry run, each result is
// computed only once: when the group's window closes, or when the input ends. Checkpoints record the pending
// groups, so that no change is lost after a crash.
//
// If the state is in the DuckDB table `kept`, a second table, `touched`, lists the keys of the pending groups. Its
// contents are valid only while hasPendingGroups is true. If the state is in groupIndex, the index tracks them itself.
// A query without group keys has a single group, for which hasPendingGroups is enough.

// finalizePendingGroups computes the results of the groups that have changed since their last result.
func (l *leasedDriver) finalizePendingGroups() error {
	if !l.state.hasPendingGroups {
		return nil
	}
	return l.finalizeGroups(l.state.takePendingGroups(l.ctx))
}

// takePendingGroups streams the state rows of the groups that have changed since their last result. These groups then
// no longer count as pending.
func (s *queryState) takePendingGroups(ctx context.Context) processor.Records {
	s.hasPendingGroups = false
	if s.groupIndex != nil {
		return s.groupIndex.SnapshotPending(groupstate.NoWindow)
	}
	return s.streamQuery(ctx, s.pendingJoinClause(joinPendingGroups))
}

// commitPendingGroups computes and commits the results of the groups that have changed since their last result.
func (l *leasedDriver) commitPendingGroups() error {
	if l.state == nil || !l.state.hasPendingGroups {
		return nil
	}
	if err := l.finalizePendingGroups(); err != nil {
		return err
	}
	l.Epoch++
	return l.commitResults()
}

// groupKeyColumns returns the columns that identify a group. If the state holds whole records instead of partial
// aggregates, it returns only the window column, so each window counts as one group.
func (s *queryState) groupKeyColumns() []*workpb.Column {
	columns := s.plan.GetKept()
	if s.plan.GetCombine() == nil {
		return columns[len(columns)-1:]
	}
	return columns[:s.plan.GetKeys()]
}

// beginTrackingPending sets hasPendingGroups. If it was false, the list of pending groups is left over from results
// that are now written, and is cleared.
func (s *queryState) beginTrackingPending(ctx context.Context) error {
	begun := s.hasPendingGroups
	s.hasPendingGroups = true
	if begun || len(s.groupKeyColumns()) == 0 {
		return nil
	}
	if s.groupIndex != nil {
		s.groupIndex.MarkAllWritten()
		return nil
	}
	return s.db.Exec(ctx, "CREATE OR REPLACE TABLE touched ("+duckdb.ColumnDefinitionsSQL(s.groupKeyColumns())+")")
}

// markGroupsPending marks the groups of the new rows as pending. If the state is in groupIndex, it only sets
// hasPendingGroups, because the index marks the groups when the rows are added.
func (s *queryState) markGroupsPending(ctx context.Context, rows processor.Records) error {
	if err := s.beginTrackingPending(ctx); err != nil {
		return err
	}
	if len(s.groupKeyColumns()) == 0 || s.groupIndex != nil {
		return nil
	}
	return s.insertRows(ctx, "touched", s.groupKeyColumns(), rows)
}

// markAllGroupsPending marks all groups as pending, so that their results are written again.
func (s *queryState) markAllGroupsPending(ctx context.Context) error {
	if err := s.beginTrackingPending(ctx); err != nil || len(s.groupKeyColumns()) == 0 {
		return err
	}
	if s.groupIndex != nil {
		s.groupIndex.MarkAllPending()
		return nil
	}
	return s.db.Exec(ctx, "INSERT INTO touched SELECT "+duckdb.ColumnNamesSQL(s.groupKeyColumns())+" FROM kept")
}

// These are two ways to join the state with the table `touched`. The first selects the rows of pending groups, and
// the second selects the rows of all other groups.
const (
	joinPendingGroups = "SEMI"
	joinWrittenGroups = "ANTI"
)

// pendingJoinClause returns a FROM clause that selects the rows of the pending groups (joinPendingGroups), or of the
// others (joinWrittenGroups).
func (s *queryState) pendingJoinClause(join string) string {
	if len(s.groupKeyColumns()) == 0 {
		return fmt.Sprintf("FROM (FROM kept WHERE %t)", join == joinPendingGroups) // the only group is pending
	}
	var same []string
	for _, c := range s.groupKeyColumns() {
		same = append(same, fmt.Sprintf("kept.%s IS NOT DISTINCT FROM touched.%[1]s", duckdb.QuoteName(c.GetName())))
	}
	return "FROM kept " + join + " JOIN touched ON " + strings.Join(same, " AND ")
}

// countPendingRows counts the state rows that belong to pending groups. The receiver may be nil.
func (s *queryState) countPendingRows(ctx context.Context) (int64, error) {
	if s == nil || !s.hasPendingGroups {
		return 0, nil
	}
	if s.groupIndex != nil {
		rows, _ := s.groupIndex.CountPendingRows()
		return rows, nil
	}
	rows, _, err := s.queryInt64(ctx, "SELECT count(*) "+s.pendingJoinClause(joinPendingGroups))
	return rows, err
}
