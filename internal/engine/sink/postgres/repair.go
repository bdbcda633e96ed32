package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/engine/processor"
)

// receipt describes the rows that a job has in its table. PostgreSQL labels each row with the transaction that
// wrote it last, in the hidden column xmin. So the job's rows are those of its transactions, and their count shows
// whether any were changed since.
type receipt struct {
	transactions []int64
	rows         int64
	updated      bool // some of the rows took the place of other writers' rows
}

const (
	receiptColumns = `marker text PRIMARY KEY, job text NOT NULL, at timestamptz NOT NULL, output text NOT NULL,
		transactions bigint[] NOT NULL, rows bigint NOT NULL, updated boolean NOT NULL`
	// isOwn is the condition for the rows of the transactions in the first argument.
	isOwn = "xmin::text::bigint = ANY (coalesce($1::bigint[], '{}'))"
)

// lastReceipt returns the receipt of the job's last commit. It is empty if there is none.
func (t *Table) lastReceipt(ctx context.Context, s *session) (r receipt, err error) {
	err = s.conn.QueryRow(ctx, "SELECT transactions, rows, updated FROM "+s.beside(receipts)+" WHERE job = $1 AND output = $2 ORDER BY at DESC LIMIT 1",
		t.job, s.table()).Scan(&r.transactions, &r.rows, &r.updated)
	if errors.Is(err, pgx.ErrNoRows) {
		return r, nil
	}
	return r, err
}

// addReceipt stores a receipt, with the current transaction added. xmin has the low 32 bits of its number.
func (t *Table) addReceipt(ctx context.Context, s *session, r receipt) error {
	_, err := s.conn.Exec(ctx, "INSERT INTO "+s.beside(receipts)+" VALUES ($1, $2, clock_timestamp(), $3, $4::bigint[] || txid_current() % 4294967296, $5, $6)",
		t.marker, t.job, s.table(), r.transactions, r.rows, r.updated)
	return err
}

func (t *Table) cannotReplace(reason string) error {
	return processor.Fatal("this retry must replace the job's earlier rows in the table %s, but %s: delete the job's rows, and run it as a new job", t.to.GetTable(), reason)
}

// checkReplace fails unless the job's earlier rows can be told from all others.
func (t *Table) checkReplace(ctx context.Context, s *session) error {
	earlier, err := t.lastReceipt(ctx, s)
	if err != nil {
		return err
	}
	var own, all int64
	switch err := s.conn.QueryRow(ctx, "SELECT count(*) FILTER (WHERE "+isOwn+"), count(*) FROM "+s.table(), earlier.transactions).Scan(&own, &all); {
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

// deleteEarlier deletes the rows that are left of the job's earlier commits. After an error the caller rolls back.
func (t *Table) deleteEarlier(ctx context.Context, s *session, earlier receipt) error {
	deleted, err := s.conn.Exec(ctx, "DELETE FROM "+s.table()+" WHERE "+isOwn, earlier.transactions)
	if err != nil || deleted.RowsAffected() == 0 {
		return err
	}
	if earlier.updated {
		return t.cannotReplace("some keys have left the result, and the rows that the table had before the job can't be restored")
	}
	cascades, err := s.finds(ctx, "FROM pg_constraint WHERE confrelid = to_regclass($1) AND confdeltype NOT IN ('a', 'r')", s.table())
	if cascades {
		return t.cannotReplace("a foreign key could pass their deletion on to other rows")
	}
	return err
}

// replace puts the winners' rows in place of the job's earlier rows. With a key, rows are updated, so that they
// keep their other columns. The earlier rows that are left then have keys that the result has lost.
func (t *Table) replace(ctx context.Context, s *session, d destination, winners string, earlier receipt) (receipt, error) {
	if len(d.key) == 0 {
		if err := t.deleteEarlier(ctx, s, earlier); err != nil {
			return receipt{}, err
		}
		return t.insert(ctx, s, d, winners, receipt{})
	}
	both, err := t.insert(ctx, s, d, winners, earlier)
	if err == nil {
		err = t.deleteEarlier(ctx, s, earlier)
	}
	return receipt{rows: both.rows - earlier.rows, updated: both.updated}, err
}

// hasOthersRows reports whether the table has a row of another writer under one of the winners' keys.
func (s *session) hasOthersRows(ctx context.Context, key []column, winners string, own receipt) (bool, error) {
	query := fmt.Sprintf("FROM %s WHERE (%s) IN (SELECT %[2]s FROM %s)", s.table(), nameList(key), winners)
	if len(own.transactions) == 0 { // a first commit needs no xmin, which a view lacks
		return s.finds(ctx, query)
	}
	return s.finds(ctx, query+" AND NOT "+isOwn, own.transactions)
}
