package postgres

import (
	"cmp"
	"context"
	"fmt"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// List plans the commit of the winners' rows, which are in source order.
func (t *Table) List(_ context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	return &workpb.CommitList{Files: files}, nil
}

// Place moves the winners' rows into the table, unless the job has a receipt. Then it drops the staging table.
func (t *Table) Place(ctx context.Context, list *workpb.CommitList) error {
	return t.with(ctx, outage, func(s *session) error {
		rivals, err := t.rivals(ctx, s)
		if err == nil {
			err = s.locked(ctx, s.table(), func() error { return t.moveOnce(ctx, s, list.GetFiles()) })
		}
		if err != nil {
			return err
		}
		for _, staging := range append(rivals, t.staging) {
			_ = s.drop(ctx, staging) // the rows are committed, so the job must succeed; Discard tries again
		}
		return nil
	})
}

// moveOnce moves the winners' rows and stores their receipt or marker, unless an earlier try has done so.
func (t *Table) moveOnce(ctx context.Context, s *session, files []*workpb.OutputFile) error {
	if t.repair == workpb.Repair_REPAIR_ADD && len(files) == 0 && t.draft == nil { // the job doesn't count it as a commit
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

// move writes the winners' rows, within the commit's transaction. It returns the receipt for all rows of the job.
func (t *Table) move(ctx context.Context, s *session, files []*workpb.OutputFile) (r receipt, err error) {
	var d destination
	if d.columns, err = t.stagedColumns(ctx, s); len(d.columns) > 0 {
		d.key, err = s.keyIn(d.columns, "result")
	}
	if err != nil {
		return r, err
	}
	winners, err := t.winners(ctx, s, files)
	if err == nil && t.repair != workpb.Repair_REPAIR_UNSPECIFIED {
		r, err = t.lastReceipt(ctx, s)
	}
	if err != nil {
		return r, err
	}
	if exists, err := t.makeRoom(ctx, s, d); err != nil || !exists {
		return r, err
	}
	if t.repair == workpb.Repair_REPAIR_REPLACE {
		return t.replace(ctx, s, d, winners, r)
	}
	return t.insert(ctx, s, d, winners, r)
}

// insert inserts or upserts the winners' rows, and adds them to a receipt.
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
		if r.updated, err = t.mayUpdateOthers(ctx, s, d.key, winners, r); err != nil {
			return r, err
		}
		statement = s.merge(winners, d, "_millrace_batch DESC, _millrace_row DESC")
	}
	written, err := s.conn.Exec(ctx, statement)
	r.rows += written.RowsAffected()
	return r, err
}

// winners returns the FROM clause for the winners' rows. It counts them, because a database that has failed over
// may have lost some.
func (t *Table) winners(ctx context.Context, s *session, files []*workpb.OutputFile) (string, error) {
	var attempts []byte
	var written int64
	for _, file := range files {
		var attempt, rows int64
		if _, err := fmt.Sscanf(file.GetAside(), stagedName, &attempt, &rows); err != nil {
			return "", processor.Fatal("worker %s reports the rows %.100q: tell the operator, because it may be compromised", file.GetWorker(), file.GetAside())
		}
		attempts, written = fmt.Appendf(attempts, ",%d", attempt), written+rows
	}
	from := fmt.Sprintf("%s JOIN unnest('{%s}'::bigint[]) WITH ORDINALITY AS winners (_millrace_attempt, _millrace_batch) USING (_millrace_attempt)",
		s.beside(t.staging), attempts[min(1, len(attempts)):])
	found, err := s.count(ctx, from)
	if err != nil || found == written {
		return from, err
	}
	return "", processor.InputGone("the staging table %s has %d rows of the result, and workers wrote %d: run the job again", t.staging, found, written)
}

// makeRoom creates or empties the table, or checks it again, because another job may have written to it since this
// job was planned.
func (t *Table) makeRoom(ctx context.Context, s *session, d destination) (exists bool, err error) {
	existing, err := s.columns(ctx, s.table())
	switch err = cmp.Or(err, t.checkUnchanged(d.columns, existing)); {
	case err != nil, len(existing) == 0 && len(d.columns) == 0:
		return false, err
	case len(existing) == 0:
		return true, s.create(ctx, d)
	case t.overwrites(): // use TRUNCATE, because DELETE could cascade into other tables
		return true, s.exec(ctx, "TRUNCATE %s", s.table())
	case t.repair == workpb.Repair_REPAIR_REPLACE: // the rows must not change after the check
		if err := s.exec(ctx, "LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE", s.table()); err != nil {
			return true, err
		}
	}
	return true, t.check(ctx, s, existing)
}
