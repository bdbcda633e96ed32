package postgres

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
)

// This file commits the epochs of a stream. The stream's row in millrace_progress holds its committed offsets and the
// fencing token of its current writer. Fence replaces the token, and each Commit updates the row only if the token is
// still its own, in the same transaction as the epoch's rows. A replaced writer therefore can't commit.

// streamCommitState is the state that a TableSink keeps between the commits of a stream.
type streamCommitState struct {
	fencingToken           string // identifies this writer; only the latest writer of a job may commit
	hasWrittenSuccessfully bool   // the database has accepted a row or a commit of this job
	committedOffsetsBase   []byte // the rarely changing part of the stored offsets; see sink.SplitOffsets

	markerHasTableIdentity bool     // the bookmark's marker already describes the table; see saveTableIdentityInMarker
	existingColumns        []column // the table's columns; nil before the first write
	mustRejectNullKeys     bool     // see indexTreatsNullsAsDistinct
	needsInsert            bool     // COPY would refuse the table, or bypass its rules

	upsertTempTable      string // the temporary table last used for upserts; see ensureUpsertTempTable
	tempTableMayHaveRows bool   // the open transaction may have put rows into the temporary table
}

// LastOffsets returns the last committed offsets.
func (t *TableSink) LastOffsets(ctx context.Context) ([]byte, error) {
	if err := t.connect(ctx); err != nil {
		return nil, err
	}
	return t.loadCommittedOffsets(ctx)
}

// offsetsBaseKeySuffix is appended to a job's name to form the key of a second row in the progress table. That row
// holds the base of the job's committed offsets; see sink.SplitOffsets.
const offsetsBaseKeySuffix = "/base"

// loadCommittedOffsets reads the job's committed offsets, or nil if it has none, and initializes the state that depends
// on them.
func (t *TableSink) loadCommittedOffsets(ctx context.Context) ([]byte, error) {
	var head, base string
	err := t.conn.QueryRow(ctx, `SELECT committed_offsets, coalesce((SELECT committed_offsets FROM millrace_progress WHERE job = $2), '')
		FROM millrace_progress WHERE job = $1`, t.writerID, t.writerID+offsetsBaseKeySuffix).Scan(&head, &base)
	if errors.Is(err, pgx.ErrNoRows) || hasSQLState(err, "42P01") { // the table doesn't exist yet
		return nil, nil
	}
	if err != nil {
		return nil, explainSinkError("read the sink's progress", err)
	}

	t.committedOffsetsBase = []byte(base)
	t.hasWrittenSuccessfully = head != ""
	return sink.JoinOffsets([]byte(head), t.committedOffsetsBase), nil
}

// Fence fences the job's earlier writers, and returns the last committed offsets.
func (t *TableSink) Fence(ctx context.Context) ([]byte, error) {
	if err := t.connect(ctx); err != nil {
		return nil, err
	}

	const table = `CREATE TABLE IF NOT EXISTS millrace_progress (job text PRIMARY KEY, owner text NOT NULL, committed_offsets text NOT NULL, at timestamptz NOT NULL)`
	// Ignore "already exists" errors, because another job may be creating the table at the same time.
	if _, err := t.conn.Exec(ctx, table); err != nil && !hasSQLState(err, "23505", "42P07") {
		return nil, explainSinkError("create the table millrace_progress", err)
	}

	if err := t.fenceEarlierWriters(ctx); err != nil {
		return nil, explainSinkError("begin to write to PostgreSQL", err)
	}
	return t.loadCommittedOffsets(ctx)
}

// fenceEarlierWriters makes this writer the job's only writer. An earlier writer's commit may still hold the lock on
// the job's row. fenceEarlierWriters waits briefly for that commit, and then terminates the earlier writer's
// connection. Waiting longer might not help: if a worker froze during a COPY, no timeout releases the lock.
func (t *TableSink) fenceEarlierWriters(ctx context.Context) error {
	const lockTimedOut = "55P03"
	t.fencingToken = rand.Text()
	for {
		err := t.conn.RunInTransaction(ctx, "BEGIN; SET LOCAL lock_timeout = '1s'; "+idleTransactionTimeoutSQL, func() error {
			_, err := t.conn.Exec(ctx, `INSERT INTO millrace_progress VALUES ($1, $2, '', now())
				ON CONFLICT (job) DO UPDATE SET owner = excluded.owner`, t.writerID, t.fencingToken)
			return err
		})
		if !hasSQLState(err, lockTimedOut) {
			return err
		}
		// Ignore the error. If the database user lacks the right to terminate the connection, the loop keeps
		// waiting.
		_, _ = t.conn.Exec(ctx, `SELECT pg_terminate_backend(pid) FROM pg_stat_activity
			WHERE backend_xid = (SELECT xmax FROM millrace_progress WHERE job = $1)`, t.writerID)
	}
}

// Commit writes the rows of an epoch and its committed offsets in one transaction.
func (t *TableSink) Commit(ctx context.Context, r *sink.EpochResults, offsets []byte) error {
	if len(r.Text) > 0 {
		return processor.Fatal(needsColumnsMessage)
	}

	// Check constraints at once. A deferred constraint would fail at the commit, when it is too late to dead-letter the
	// row.
	tx, err := t.conn.Begin(ctx, "BEGIN; SET CONSTRAINTS ALL IMMEDIATE; "+idleTransactionTimeoutSQL)
	if err != nil {
		return explainSinkError("write to PostgreSQL", err)
	}
	defer tx.Rollback(context.WithoutCancel(ctx)) //nolint:errcheck // the transaction or the connection has ended

	// Store the offsets first. That checks the fencing token, and locks the job's row until the transaction ends.
	if err := t.storeOffsets(ctx, tx, offsets); err != nil {
		return err
	}

	t.tempTableMayHaveRows = false
	if err := t.writeEpochBatches(ctx, r.Records, r.OnNote); err != nil {
		return t.explainWriteError(err)
	}
	final, err := r.FinalOffsets(offsets)
	if err != nil {
		return err
	}
	if !bytes.Equal(final, offsets) {
		if err := t.storeOffsets(ctx, tx, final); err != nil {
			return err
		}
	}
	recordsIdentity := t.bookmarkDraft != nil && !t.markerHasTableIdentity && r.RecordCount() > 0
	if recordsIdentity {
		if err := t.saveTableIdentityInMarker(ctx, t.bookmarkDraft.GetMarker()); err != nil {
			return t.explainWriteError(err)
		}
	}

	if err := tx.Commit(ctx); err != nil {
		return explainSinkError("write to PostgreSQL", err)
	}
	_, t.committedOffsetsBase = sink.SplitOffsets(final)
	t.hasWrittenSuccessfully = true
	t.markerHasTableIdentity = t.markerHasTableIdentity || recordsIdentity
	return nil
}

// storeOffsets writes the offsets in a transaction. It fails if a later writer has fenced this one.
func (t *TableSink) storeOffsets(ctx context.Context, tx pgx.Tx, offsets []byte) error {
	head, base := sink.SplitOffsets(offsets)
	owned, err := tx.Exec(ctx, `UPDATE millrace_progress SET committed_offsets = $3, at = now() WHERE job = $1 AND owner = $2`,
		t.writerID, t.fencingToken, string(head))
	switch {
	case err != nil:
		return explainSinkError("write to PostgreSQL", err)
	case owned.RowsAffected() == 0:
		return errors.New("another worker has taken over this job's writes to PostgreSQL")
	}
	if !bytes.Equal(base, t.committedOffsetsBase) {
		const upsert = `INSERT INTO millrace_progress VALUES ($1, '', $2, now()) ON CONFLICT (job) DO UPDATE SET committed_offsets = excluded.committed_offsets, at = now()`
		if _, err := tx.Exec(ctx, upsert, t.writerID+offsetsBaseKeySuffix, string(base)); err != nil {
			return explainSinkError("write to PostgreSQL", err)
		}
	}
	return nil
}
