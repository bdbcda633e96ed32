package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job that has committed can be retried later, to process its dead letters. The retry either adds rows
// (REPAIR_MODE_ADD), or replaces the job's whole result, as after an aggregation (REPAIR_MODE_REPLACE). To replace it,
// the retry must tell the job's rows from those of other writers, for which each commit stores a receipt. If there is
// any doubt, the retry fails rather than delete a row that may not be its own.

// commitReceipt identifies the rows that a job has written to its table, by listing the job's transactions. PostgreSQL
// stores the transaction that last wrote a row in the hidden column xmin, so the job's rows are those whose xmin is in
// the list. If their number differs from the receipt's count, another writer has changed some of them.
type commitReceipt struct {
	transactionIDs           []int64
	rowCount                 int64
	mayHaveUpdatedOthersRows bool // the job's upserts may have overwritten rows of other writers
}

const (
	receiptsTableColumnsSQL = `marker text PRIMARY KEY, job text NOT NULL, at timestamptz NOT NULL, output text NOT NULL,
		transactions bigint[] NOT NULL, rows bigint NOT NULL, updated boolean NOT NULL`
	// writtenByJobSQL is an SQL condition that selects the rows written by the transactions in $1.
	writtenByJobSQL = "xmin::text::bigint = ANY (coalesce($1::bigint[], '{}'))"
)

// readLastReceipt returns the receipt of the job's last commit, or an empty receipt if the job has not committed.
func (t *TableSink) readLastReceipt(ctx context.Context, s *sinkSession) (r commitReceipt, err error) {
	err = s.conn.QueryRow(ctx,
		"SELECT transactions, rows, updated FROM "+s.nameInOutputSchema(commitReceiptsTable)+" WHERE job = $1 AND output = $2 ORDER BY at DESC LIMIT 1",
		t.writerID, s.quotedTableName()).Scan(&r.transactionIDs, &r.rowCount, &r.mayHaveUpdatedOthersRows)
	if errors.Is(err, pgx.ErrNoRows) {
		return r, nil
	}
	return r, err
}

// insertReceipt adds the current transaction to a receipt and stores it. It keeps the low 32 bits of the
// transaction's number, as xmin does.
func (t *TableSink) insertReceipt(ctx context.Context, s *sinkSession, r commitReceipt) error {
	_, err := s.conn.Exec(ctx,
		"INSERT INTO "+s.nameInOutputSchema(commitReceiptsTable)+" VALUES ($1, $2, clock_timestamp(), $3, $4::bigint[] || txid_current() % 4294967296, $5, $6)",
		t.stagingTableToken, t.writerID, s.quotedTableName(), r.transactionIDs, r.rowCount, r.mayHaveUpdatedOthersRows)
	return err
}

func (t *TableSink) cannotReplaceRowsError(reason string) error {
	return processor.Fatal("this retry must replace the job's earlier rows in the table %s, but %s: delete the job's rows, and run it as a new job",
		t.spec.GetTable(), reason)
}

// checkRetryCanReplaceRows fails unless the rows that the job wrote earlier can be distinguished from all other rows in
// the table.
func (t *TableSink) checkRetryCanReplaceRows(ctx context.Context, s *sinkSession) error {
	earlier, err := t.readLastReceipt(ctx, s)
	if err != nil {
		return err
	}

	var own, all int64
	err = s.conn.QueryRow(ctx, "SELECT count(*) FILTER (WHERE "+writtenByJobSQL+"), count(*) FROM "+s.quotedTableName(),
		earlier.transactionIDs).Scan(&own, &all)
	switch {
	case hasSQLState(err, "42703"): // the table has no xmin
		return t.cannotReplaceRowsError("it is a view")
	case err != nil || all == 0:
		return err
	case len(earlier.transactionIDs) == 0:
		return t.cannotReplaceRowsError("the job's row in " + commitReceiptsTable + " is gone")
	case own != earlier.rowCount:
		return t.cannotReplaceRowsError("some of them were changed or deleted since")
	case own < all && len(t.spec.GetKey()) == 0:
		return t.cannotReplaceRowsError("the table also has other rows, and the job has no key")
	}
	return nil
}

// checkRetryAddsNoDuplicates fails if the database has recorded more commits of this job than the job knows of. This
// happens if an earlier retry was stopped after its commit. Unless the job has a key, this retry would then add the
// same rows again.
func (t *TableSink) checkRetryAddsNoDuplicates(ctx context.Context, s *sinkSession) error {
	// No check is needed: a bookmark tracks its own commits, and an upsert by key can't add a row twice.
	if t.bookmarkDraft != nil || len(t.spec.GetKey()) > 0 {
		return nil
	}
	earlier, err := t.readLastReceipt(ctx, s)
	if len(earlier.transactionIDs) > t.earlierCommitCount {
		return processor.Fatal("an earlier retry was stopped after it had added its rows to the table %s, and this one would add them again: "+
			"run any records that the table still lacks as a new job", t.spec.GetTable())
	}
	return err
}

// deleteEarlierCommitRows deletes the remaining rows of the job's earlier commits. It fails if this commit has skipped
// some of the result's rows, because the earlier rows may then be the only copies of the skipped rows. After an error,
// the caller must roll back.
func (t *TableSink) deleteEarlierCommitRows(ctx context.Context, s *sinkSession, earlier commitReceipt, skipped bool) error {
	own := s.quotedTableName() + " WHERE " + writtenByJobSQL
	left, err := s.countRows(ctx, own, earlier.transactionIDs)
	if left == 0 {
		return err
	}

	// Look for foreign keys whose ON DELETE action is neither NO ACTION nor RESTRICT.
	cascades, err := s.queryExists(ctx, `FROM pg_constraint WHERE confdeltype NOT IN ('a', 'r')
		AND confrelid IN (SELECT to_regclass($1) UNION SELECT relid FROM pg_partition_tree(to_regclass($1)))`, s.quotedTableName())
	switch {
	case err != nil:
		return err
	case skipped:
		return t.cannotReplaceRowsError("a trigger skips some of the new rows")
	case earlier.mayHaveUpdatedOthersRows:
		return t.cannotReplaceRowsError("some keys have left the result, and the rows that the table had before the job can't be restored")
	case cascades:
		return t.cannotReplaceRowsError("a foreign key could pass their deletion on to other rows")
	}

	deleted, err := s.conn.Exec(ctx, "DELETE FROM "+own, earlier.transactionIDs)
	if err == nil && deleted.RowsAffected() != left {
		return t.cannotReplaceRowsError("a trigger, rule or policy prevents their deletion")
	}
	return err
}

// replaceEarlierCommitRows replaces the job's earlier rows with the rows of the accepted attempts. If the job has a
// key, the earlier rows are updated in place, so that columns outside the result keep their values. Earlier rows whose
// keys are no longer in the result are then deleted.
func (t *TableSink) replaceEarlierCommitRows(
	ctx context.Context, s *sinkSession, mapping columnMapping, acceptedRowsSQL string, earlier commitReceipt,
) (commitReceipt, error) {
	if len(mapping.keyColumns) == 0 {
		if err := t.deleteEarlierCommitRows(ctx, s, earlier, false); err != nil {
			return commitReceipt{}, err
		}
		return t.insertOrUpsertRows(ctx, s, mapping, acceptedRowsSQL, commitReceipt{})
	}

	keys, err := s.countRows(ctx, fmt.Sprintf("(SELECT DISTINCT %s FROM %s) keys", joinQuotedNames(mapping.keyColumns), acceptedRowsSQL))
	if err != nil {
		return commitReceipt{}, err
	}
	both, err := t.insertOrUpsertRows(ctx, s, mapping, acceptedRowsSQL, earlier)
	if err != nil {
		return commitReceipt{}, err
	}

	// The upsert has given its rows a new xmin, so only the rows that it didn't touch still match the earlier receipt.
	written := both.rowCount - earlier.rowCount
	err = t.deleteEarlierCommitRows(ctx, s, earlier, written < keys)
	return commitReceipt{rowCount: written, mayHaveUpdatedOthersRows: both.mayHaveUpdatedOthersRows}, err
}

// mayUpdateOtherWritersRows reports whether the commit may update rows that other writers wrote; see
// commitReceipt.mayHaveUpdatedOthersRows. The check costs a join, so unless a retry needs the answer, the function
// skips the check and returns true. SQL's IN doesn't match keys that contain NULL, so all such keys are treated as
// equal.
func (t *TableSink) mayUpdateOtherWritersRows(
	ctx context.Context, s *sinkSession, key []column, acceptedRowsSQL string, own commitReceipt,
) (bool, error) {
	isNeeded := t.mayRetryDeadLetters || t.repairMode == workpb.RepairMode_REPAIR_MODE_REPLACE
	if own.mayHaveUpdatedOthersRows || !isNeeded {
		return true, nil
	}

	// Before the job's first commit, all rows belong to others. Don't read xmin then, because a view doesn't have
	// it.
	isOthers := "true"
	args := []any{}
	if len(own.transactionIDs) > 0 {
		isOthers = "NOT " + writtenByJobSQL
		args = []any{own.transactionIDs}
	}
	return s.queryExists(ctx, fmt.Sprintf(`FROM %[1]s WHERE %[2]s AND (%[3]s) IN (SELECT %[3]s FROM %[4]s)
		UNION ALL SELECT FROM %[1]s WHERE %[2]s AND NOT (%[3]s) IS NOT NULL AND EXISTS (SELECT FROM %[4]s WHERE NOT (%[3]s) IS NOT NULL)`,
		s.quotedTableName(), isOthers, joinQuotedNames(key), acceptedRowsSQL), args...)
}
