package postgres

import (
	"context"
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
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
		err := s.locked(ctx, s.table(), func() error {
			added, err := s.conn.Exec(ctx, "INSERT INTO "+beside(t.to, receipts)+" VALUES ($1, $2, now()) ON CONFLICT DO NOTHING", t.marker, t.job)
			if err != nil || added.RowsAffected() == 0 {
				return err
			}
			return t.move(ctx, s, list.GetFiles())
		})
		if err == nil {
			_ = t.drop(ctx, s) // the rows are committed, so the job must succeed; Discard tries again
		}
		return err
	})
}

// move inserts the winners' rows, within the commit's transaction.
func (t *Table) move(ctx context.Context, s *session, files []*workpb.OutputFile) error {
	columns, err := t.stagedColumns(ctx, s)
	if err != nil {
		return err
	}
	winners, err := t.winners(ctx, s, files)
	if err != nil {
		return err
	}
	if err := t.makeRoom(ctx, s, columns); err != nil || len(columns) == 0 {
		return err
	}
	if len(s.keys()) > 0 {
		return s.exec(ctx, "%s", s.merge(winners, columns, "_millrace_batch DESC, _millrace_row DESC"))
	}
	return s.exec(ctx, "INSERT INTO %s (%s) SELECT %[2]s FROM %s", s.table(), nameList(columns), winners)
}

// winners returns the FROM clause for the winners' rows. It counts them, because a database that has failed over
// may have lost some.
func (t *Table) winners(ctx context.Context, s *session, files []*workpb.OutputFile) (string, error) {
	var attempts []byte
	var written, found int64
	for _, file := range files {
		var attempt, rows int64
		if _, err := fmt.Sscanf(file.GetAside(), stagedName, &attempt, &rows); err != nil {
			return "", processor.Fatal("worker %s reports the rows %.100q: tell the operator, because it may be compromised", file.GetWorker(), file.GetAside())
		}
		attempts, written = fmt.Appendf(attempts, ",%d", attempt), written+rows
	}
	from := fmt.Sprintf("%s JOIN unnest('{%s}'::bigint[]) WITH ORDINALITY AS winners (_millrace_attempt, _millrace_batch) USING (_millrace_attempt)",
		t.staging, attempts[min(1, len(attempts)):])
	if err := s.conn.QueryRow(ctx, "SELECT count(*) FROM "+from).Scan(&found); err != nil || found == written {
		return from, err
	}
	return "", processor.InputGone("the staging table %s has %d rows of the result, and workers wrote %d: run the job again", t.staging, found, written)
}

// makeRoom creates, empties or checks the table. Another job may have written there since this one was planned.
func (t *Table) makeRoom(ctx context.Context, s *session, columns []column) error {
	switch exists, err := s.exists(ctx, s.table()); {
	case err != nil, !exists && len(columns) == 0:
		return err
	case !exists:
		return s.create(ctx, columns)
	case t.to.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE: // DELETE could cascade into other tables
		return s.exec(ctx, "TRUNCATE %s", s.table())
	}
	return t.check(ctx, s)
}
