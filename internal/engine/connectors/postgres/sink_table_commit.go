package postgres

import (
	"cmp"
	"context"
	"fmt"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// List plans the commit of the winning attempts' rows, which are in source order.
func (t *Table) List(_ context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	return &workpb.CommitList{Files: files}, nil
}

// Place moves the winning attempts' rows into the output table, unless a receipt shows that the job has already
// committed. Then it drops the staging table.
func (t *Table) Place(ctx context.Context, list *workpb.CommitList) error {
	return t.with(ctx, outage, func(s *session) error {
		conflictingJobs, err := t.conflictingJobs(ctx, s)
		if err == nil {
			err = s.locked(ctx, s.table(), func() error { return t.moveOnce(ctx, s, list.GetFiles()) })
		}
		if err != nil {
			return err
		}
		for _, staging := range append(conflictingJobs, t.staging) {
			// Ignore the error: the rows are committed, so the job must succeed. Discard tries to drop the table
			// again.
			_ = s.drop(ctx, staging)
		}
		return nil
	})
}

// moveOnce moves the winning attempts' rows to the output table, and stores the job's receipt or bookmark marker.
// It does nothing if an earlier try has already done so.
func (t *Table) moveOnce(ctx context.Context, s *session, files []*workpb.OutputFile) error {
	// Store no receipt for a retry that adds no rows, because the job doesn't count such a retry as a commit.
	if t.repair == workpb.RepairMode_REPAIR_MODE_ADD && len(files) == 0 && t.draft == nil {
		return nil
	}
	if done, err := s.finds(ctx, "FROM "+s.beside(receipts)+" WHERE marker = $1", t.marker); err != nil || done {
		return err
	}
	if isNew, err := t.claim(ctx, s); err != nil || !isNew {
		return err
	}
	written, err := t.move(ctx, s, files)
	if err != nil {
		return err
	}
	if t.draft != nil {
		return s.writeMarker(ctx, t.draft)
	}
	return t.addReceipt(ctx, s, written)
}

// move writes the winning attempts' rows to the output table, within the commit's transaction. The returned
// receipt covers all rows of the job, including those of earlier commits.
func (t *Table) move(ctx context.Context, s *session, files []*workpb.OutputFile) (r receipt, err error) {
	var d destination
	d.columns, err = t.stagedColumns(ctx, s)
	if len(d.columns) > 0 {
		d.key, err = s.keyIn(d.columns, "result")
	}
	if err != nil {
		return r, err
	}
	winners, err := t.winners(ctx, s, files)
	if err == nil && t.repair != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED {
		r, err = t.lastReceipt(ctx, s)
	}
	if err != nil {
		return r, err
	}
	if exists, err := t.makeRoom(ctx, s, d); err != nil || !exists {
		return r, err
	}
	if t.repair == workpb.RepairMode_REPAIR_MODE_REPLACE {
		return t.replace(ctx, s, d, winners, r)
	}
	return t.insert(ctx, s, d, winners, r)
}

// insert inserts or upserts the winning attempts' rows, and records them in the receipt r.
func (t *Table) insert(ctx context.Context, s *session, d destination, winners string, r receipt) (receipt, error) {
	if len(d.columns) == 0 {
		return r, nil
	}
	statement := fmt.Sprintf("INSERT INTO %s (%s) SELECT %[2]s FROM %s", s.table(), nameList(d.columns), winners)
	if len(d.key) > 0 {
		err := t.checkUpsert(ctx, s, d.key, winners)
		if err != nil {
			return r, err
		}
		r.updated, err = t.mayUpdateOthers(ctx, s, d.key, winners, r)
		if err != nil {
			return r, err
		}
		statement = s.merge(winners, d, "_millrace_batch DESC, _millrace_row DESC")
	}
	written, err := s.conn.Exec(ctx, statement)
	r.rows += written.RowsAffected()
	return r, err
}

// winners returns the FROM clause that selects the winning attempts' rows from the staging table. It checks their
// number, because a database failover may have lost some rows.
func (t *Table) winners(ctx context.Context, s *session, files []*workpb.OutputFile) (string, error) {
	var attempts []byte
	var written int64
	for _, file := range files {
		var attempt, rows int64
		if _, err := fmt.Sscanf(file.GetAside(), stagedName, &attempt, &rows); err != nil {
			return "", processor.Fatal("worker %s reports the rows %.100q: tell the operator, because it may be compromised", file.GetWorker(), file.GetAside())
		}
		attempts = fmt.Appendf(attempts, ",%d", attempt)
		written += rows
	}
	from := fmt.Sprintf("%s JOIN unnest('{%s}'::bigint[]) WITH ORDINALITY AS winners (_millrace_attempt, _millrace_batch) USING (_millrace_attempt)",
		s.beside(t.staging), attempts[min(1, len(attempts)):])
	found, err := s.count(ctx, from)
	if err != nil || found == written {
		return from, err
	}
	return "", processor.InputMissing("the staging table %s has %d rows of the result, and workers wrote %d: run the job again", t.staging, found, written)
}

// makeRoom prepares the output table for the commit. It creates a missing table, and empties a table that the job
// overwrites. Otherwise it checks the table again, because another job may have written to it since this job was
// planned.
func (t *Table) makeRoom(ctx context.Context, s *session, d destination) (exists bool, err error) {
	existing, err := s.columns(ctx, s.table())
	switch err = cmp.Or(err, t.checkUnchanged(d.columns, existing)); {
	case err != nil, len(existing) == 0 && len(d.columns) == 0:
		return false, err
	case len(existing) == 0:
		return true, s.create(ctx, d)
	case t.overwrites(): // use TRUNCATE, because DELETE could cascade into other tables
		return true, s.exec(ctx, "TRUNCATE %s", s.table())
	case t.repair == workpb.RepairMode_REPAIR_MODE_REPLACE: // lock the table, so that its rows can't change after the check
		if err := s.exec(ctx, "LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE", s.table()); err != nil {
			return true, err
		}
	}
	return true, t.check(ctx, s, existing)
}
