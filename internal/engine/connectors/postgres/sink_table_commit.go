package postgres

import (
	"context"
	"fmt"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file commits a finite job, in steps 3 to 5 of the protocol in the package comment. The staging table contains
// the rows of all attempts, so the commit selects those of the accepted attempts, and moves them to the output table in
// one transaction. ApplyCommit may run any number of times, because that transaction also stores a receipt or a
// bookmark marker, which later calls find.

// PlanCommit returns the commit list, which names the accepted attempts in source order.
func (t *TableSink) PlanCommit(_ context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	return &workpb.CommitList{Files: files}, nil
}

// ApplyCommit moves the accepted attempts' rows into the output table, unless a receipt shows that the job has already
// committed. Then it drops the staging table.
func (t *TableSink) ApplyCommit(ctx context.Context, list *workpb.CommitList) error {
	return t.withSession(ctx, databaseOutageTimeout, func(s *sinkSession) error {
		conflictingJobs, err := t.findConflictingStagingTables(ctx, s)
		if err != nil {
			return err
		}
		err = s.withAdvisoryLock(ctx, s.quotedTableName(), func() error { return t.commitStagedRowsOnce(ctx, s, list.GetFiles()) })
		if err != nil {
			return err
		}

		for _, staging := range append(conflictingJobs, t.stagingTable) {
			// Ignore the error: the rows are committed, so the job must succeed. Discard tries to drop the table
			// again.
			_ = s.dropStagingTable(ctx, staging)
		}
		return nil
	})
}

// commitStagedRowsOnce moves the accepted attempts' rows to the output table, and stores the job's receipt or bookmark
// marker. It does nothing if an earlier try has already done so.
func (t *TableSink) commitStagedRowsOnce(ctx context.Context, s *sinkSession, files []*workpb.OutputFile) error {
	// Store no receipt for a retry that adds no rows, because the job doesn't count such a retry as a commit.
	if t.repairMode == workpb.RepairMode_REPAIR_MODE_ADD && len(files) == 0 && t.bookmarkDraft == nil {
		return nil
	}

	done, err := s.queryExists(ctx, "FROM "+s.nameInOutputSchema(commitReceiptsTable)+" WHERE marker = $1", t.stagingTableToken)
	if err != nil || done {
		return err
	}
	if isNew, err := t.checkAndUpdateMarkers(ctx, s); err != nil || !isNew {
		return err
	}

	written, err := t.writeStagedRowsToOutput(ctx, s, files)
	if err != nil {
		return err
	}
	if t.bookmarkDraft != nil {
		return s.writeBookmarkMarker(ctx, t.bookmarkDraft)
	}
	return t.insertReceipt(ctx, s, written)
}

// writeStagedRowsToOutput writes the accepted attempts' rows to the output table, within the commit's transaction. The
// returned receipt covers all rows of the job, including those of earlier commits.
func (t *TableSink) writeStagedRowsToOutput(ctx context.Context, s *sinkSession, files []*workpb.OutputFile) (r commitReceipt, err error) {
	var mapping columnMapping
	mapping.targetColumns, err = t.queryStagedColumns(ctx, s)
	if len(mapping.targetColumns) > 0 {
		mapping.keyColumns, err = s.findKeyColumns(mapping.targetColumns, "result")
	}
	if err != nil {
		return r, err
	}

	acceptedRowsSQL, err := t.verifiedAcceptedRowsSQL(ctx, s, files)
	if err != nil {
		return r, err
	}
	if t.repairMode != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED {
		if r, err = t.readLastReceipt(ctx, s); err != nil {
			return r, err
		}
	}

	if exists, err := t.prepareOutputForCommit(ctx, s, mapping); err != nil || !exists {
		return r, err
	}
	if t.repairMode == workpb.RepairMode_REPAIR_MODE_REPLACE {
		return t.replaceEarlierCommitRows(ctx, s, mapping, acceptedRowsSQL, r)
	}
	return t.insertOrUpsertRows(ctx, s, mapping, acceptedRowsSQL, r)
}

// insertOrUpsertRows inserts or upserts the accepted attempts' rows, and records them in the receipt r.
func (t *TableSink) insertOrUpsertRows(
	ctx context.Context, s *sinkSession, mapping columnMapping, acceptedRowsSQL string, r commitReceipt,
) (commitReceipt, error) {
	if len(mapping.targetColumns) == 0 {
		return r, nil
	}

	statement := fmt.Sprintf("INSERT INTO %s (%s) SELECT %[2]s FROM %s",
		s.quotedTableName(), joinQuotedNames(mapping.targetColumns), acceptedRowsSQL)
	if len(mapping.keyColumns) > 0 {
		err := t.checkIncrementalUpsert(ctx, s, mapping.keyColumns, acceptedRowsSQL)
		if err != nil {
			return r, err
		}
		r.mayHaveUpdatedOthersRows, err = t.mayUpdateOtherWritersRows(ctx, s, mapping.keyColumns, acceptedRowsSQL, r)
		if err != nil {
			return r, err
		}
		// Of several rows with the same key, the last in source order wins.
		statement = s.upsertSQL(acceptedRowsSQL, mapping, "_millrace_batch DESC, _millrace_row DESC")
	}

	written, err := s.conn.Exec(ctx, statement)
	r.rowCount += written.RowsAffected()
	return r, err
}

// verifiedAcceptedRowsSQL returns the FROM clause that selects the accepted attempts' rows from the staging table. It
// checks their number, because a database failover may have lost some rows.
func (t *TableSink) verifiedAcceptedRowsSQL(ctx context.Context, s *sinkSession, files []*workpb.OutputFile) (string, error) {
	var attempts []byte
	var written int64
	for _, file := range files {
		var attempt, rows int64
		if _, err := fmt.Sscanf(file.GetAside(), attemptAndRowCountFormat, &attempt, &rows); err != nil {
			return "", processor.Fatal("worker %s reported its staged rows as %.100q, which is malformed: tell the operator, because the worker may be compromised",
				file.GetWorker(), file.GetAside())
		}
		attempts = fmt.Appendf(attempts, ",%d", attempt)
		written += rows
	}

	from := fmt.Sprintf("%s JOIN unnest('{%s}'::bigint[]) WITH ORDINALITY AS winners (_millrace_attempt, _millrace_batch) USING (_millrace_attempt)",
		s.nameInOutputSchema(t.stagingTable), attempts[min(1, len(attempts)):])
	found, err := s.countRows(ctx, from)
	if err != nil || found == written {
		return from, err
	}
	return "", processor.InputMissing("the staging table %s has %d rows of the result, and workers wrote %d: run the job again",
		t.stagingTable, found, written)
}

// prepareOutputForCommit prepares the output table for the commit. It creates a missing table, and empties a table that
// the job overwrites. Otherwise it checks the table again, because another job may have written to it since this job
// was planned.
func (t *TableSink) prepareOutputForCommit(ctx context.Context, s *sinkSession, mapping columnMapping) (exists bool, err error) {
	existing, err := s.queryColumns(ctx, s.quotedTableName())
	if err != nil {
		return false, err
	}
	if err := t.checkColumnsUnchanged(mapping.targetColumns, existing); err != nil {
		return false, err
	}

	switch {
	case len(existing) == 0 && len(mapping.targetColumns) == 0: // an empty result has no columns to create a table from
		return false, nil
	case len(existing) == 0:
		return true, s.createOutputTable(ctx, mapping)
	case t.shouldTruncate(): // use TRUNCATE, because DELETE could cascade into other tables
		return true, s.execf(ctx, "TRUNCATE %s", s.quotedTableName())
	case t.repairMode == workpb.RepairMode_REPAIR_MODE_REPLACE: // lock the table, so that its rows can't change after the check
		if err := s.execf(ctx, "LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE", s.quotedTableName()); err != nil {
			return true, err
		}
	}
	return true, t.checkExistingTable(ctx, s, existing)
}
