package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// receipt identifies the rows that a job has written to its table, by listing the job's transactions. PostgreSQL
// stores the transaction that last wrote a row in the hidden column xmin. The job's rows are therefore the rows
// whose xmin is in the list. If their number differs from the receipt's count, another writer has changed some of
// them.
type receipt struct {
	transactions []int64
	rows         int64
	updated      bool // the job's upserts may have overwritten rows of other writers
}

const (
	receiptColumns = `marker text PRIMARY KEY, job text NOT NULL, at timestamptz NOT NULL, output text NOT NULL,
		transactions bigint[] NOT NULL, rows bigint NOT NULL, updated boolean NOT NULL`
	// isOwn is an SQL condition that selects the rows written by the transactions in $1.
	isOwn = "xmin::text::bigint = ANY (coalesce($1::bigint[], '{}'))"
)

// lastReceipt returns the receipt of the job's last commit, or an empty receipt if the job has not committed.
func (t *Table) lastReceipt(ctx context.Context, s *session) (r receipt, err error) {
	err = s.conn.QueryRow(ctx, "SELECT transactions, rows, updated FROM "+s.beside(receipts)+" WHERE job = $1 AND output = $2 ORDER BY at DESC LIMIT 1",
		t.job, s.table()).Scan(&r.transactions, &r.rows, &r.updated)
	if errors.Is(err, pgx.ErrNoRows) {
		return r, nil
	}
	return r, err
}

// addReceipt adds the current transaction to a receipt and stores it. It keeps the low 32 bits of the
// transaction's number, as xmin does.
func (t *Table) addReceipt(ctx context.Context, s *session, r receipt) error {
	_, err := s.conn.Exec(ctx, "INSERT INTO "+s.beside(receipts)+" VALUES ($1, $2, clock_timestamp(), $3, $4::bigint[] || txid_current() % 4294967296, $5, $6)",
		t.marker, t.job, s.table(), r.transactions, r.rows, r.updated)
	return err
}

func (t *Table) cannotReplace(reason string) error {
	return processor.Fatal("this retry must replace the job's earlier rows in the table %s, but %s: delete the job's rows, and run it as a new job", t.to.GetTable(), reason)
}

// checkReplace fails unless the rows that the job wrote earlier can be distinguished from all other rows in the
// table.
func (t *Table) checkReplace(ctx context.Context, s *session) error {
	earlier, err := t.lastReceipt(ctx, s)
	if err != nil {
		return err
	}
	var own, all int64
	switch err := s.conn.QueryRow(ctx, "SELECT count(*) FILTER (WHERE "+isOwn+"), count(*) FROM "+s.table(), earlier.transactions).Scan(&own, &all); {
	case hasCode(err, "42703"): // the table has no xmin
		return t.cannotReplace("it is a view")
	case err != nil || all == 0:
		return err
	case len(earlier.transactions) == 0:
		return t.cannotReplace("the job's row in " + receipts + " is gone")
	case own != earlier.rows:
		return t.cannotReplace("some of them were changed or deleted since")
	case own < all && len(t.to.GetKey()) == 0:
		return t.cannotReplace("the table also has other rows, and the job has no key")
	}
	return nil
}

// checkAdd fails if the database has recorded more commits of this job than the job knows of. This happens if an
// earlier retry was stopped after its commit. Unless the job has a key, this retry would then add the same rows
// again.
func (t *Table) checkAdd(ctx context.Context, s *session) error {
	// No check is needed: a bookmark tracks its own commits, and an upsert by key can't add a row twice.
	if t.draft != nil || len(t.to.GetKey()) > 0 {
		return nil
	}
	earlier, err := t.lastReceipt(ctx, s)
	if len(earlier.transactions) > t.commits {
		return processor.Fatal("an earlier retry was stopped after it had added its rows to the table %s, and this one would add them again: "+
			"run any records that the table still lacks as a new job", t.to.GetTable())
	}
	return err
}

// deleteEarlier deletes the remaining rows of the job's earlier commits. It fails if this commit has skipped some
// of the result's rows, because the earlier rows may then be the only copies of the skipped rows. After an error,
// the caller must roll back.
func (t *Table) deleteEarlier(ctx context.Context, s *session, earlier receipt, skipped bool) error {
	own := s.table() + " WHERE " + isOwn
	left, err := s.count(ctx, own, earlier.transactions)
	if left == 0 {
		return err
	}
	switch cascades, err := s.finds(ctx, `FROM pg_constraint WHERE confdeltype NOT IN ('a', 'r')
		AND confrelid IN (SELECT to_regclass($1) UNION SELECT relid FROM pg_partition_tree(to_regclass($1)))`, s.table()); {
	case err != nil:
		return err
	case skipped:
		return t.cannotReplace("a trigger skips some of the new rows")
	case earlier.updated:
		return t.cannotReplace("some keys have left the result, and the rows that the table had before the job can't be restored")
	case cascades:
		return t.cannotReplace("a foreign key could pass their deletion on to other rows")
	}
	deleted, err := s.conn.Exec(ctx, "DELETE FROM "+own, earlier.transactions)
	if err == nil && deleted.RowsAffected() != left {
		return t.cannotReplace("a trigger, rule or policy prevents their deletion")
	}
	return err
}

// replace replaces the job's earlier rows with the rows of the winning attempts. If the job has a key, the earlier
// rows are updated in place, so that columns outside the result keep their values. Earlier rows whose keys are no
// longer in the result are then deleted.
func (t *Table) replace(ctx context.Context, s *session, d destination, winners string, earlier receipt) (receipt, error) {
	if len(d.key) == 0 {
		if err := t.deleteEarlier(ctx, s, earlier, false); err != nil {
			return receipt{}, err
		}
		return t.insert(ctx, s, d, winners, receipt{})
	}
	keys, err := s.count(ctx, fmt.Sprintf("(SELECT DISTINCT %s FROM %s) keys", nameList(d.key), winners))
	if err != nil {
		return receipt{}, err
	}
	both, err := t.insert(ctx, s, d, winners, earlier)
	written := both.rows - earlier.rows
	if err == nil {
		err = t.deleteEarlier(ctx, s, earlier, written < keys)
	}
	return receipt{rows: written, updated: both.updated}, err
}

// mayUpdateOthers reports whether the commit may update rows that other writers wrote; see receipt.updated. The
// check costs a join, so unless a retry needs the answer, the function skips the check and returns true. SQL's IN
// doesn't match keys that contain NULL, so all such keys are treated as equal.
func (t *Table) mayUpdateOthers(ctx context.Context, s *session, key []column, winners string, own receipt) (bool, error) {
	if isNeeded := t.retriable || t.repair == workpb.RepairMode_REPAIR_MODE_REPLACE; own.updated || !isNeeded {
		return true, nil
	}
	// Before the job's first commit, all rows belong to others. Don't read xmin then, because a view doesn't have
	// it.
	isOthers := "true"
	args := []any{}
	if len(own.transactions) > 0 {
		isOthers = "NOT " + isOwn
		args = []any{own.transactions}
	}
	return s.finds(ctx, fmt.Sprintf(`FROM %[1]s WHERE %[2]s AND (%[3]s) IN (SELECT %[3]s FROM %[4]s)
		UNION ALL SELECT FROM %[1]s WHERE %[2]s AND NOT (%[3]s) IS NOT NULL AND EXISTS (SELECT FROM %[4]s WHERE NOT (%[3]s) IS NOT NULL)`,
		s.table(), isOthers, nameList(key), winners), args...)
}
