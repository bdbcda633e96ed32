package pg

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job finds a table's new rows by a cursor: a column whose values only grow, such as a serial ID or a
// timestamp. However, transactions don't commit in the order in which they take these values. If row 7 commits after
// row 8, a run in between would record 8, and no run would ever read row 7. So:
//
//  1. CaptureCursor records the column's greatest value, and then lists the open transactions. Only those can still
//     commit smaller values.
//  2. The job's reader calls waitForOpenTransactions, and takes its snapshot only after they have ended.

// openTransactionWaitTimeout limits the wait for open transactions. Tests shorten it.
var openTransactionWaitTimeout = time.Minute

// cursorTypeOIDs are the types that a cursor column may have.
var cursorTypeOIDs = []uint32{pgtype.Int2OID, pgtype.Int4OID, pgtype.Int8OID, pgtype.TimestamptzOID, pgtype.TimestampOID, pgtype.DateOID}

// cursorCandidate is a column that could serve as the cursor of an incremental job.
type cursorCandidate struct {
	Name                string
	IsNotNull           bool
	IsSerial            bool
	IsSequenceMonotonic bool   // whether the column's sequence hands out ascending numbers across all sessions
	CatalogFingerprint  string // the OIDs and numbers that change if the table or its sequence is recreated
}

// CaptureCursor returns the cursor of an incremental job. It leaves the field `after` unset.
func (t *Table) CaptureCursor(ctx context.Context) (*workpb.Cursor, error) {
	if t.Query != "" {
		return nil, processor.Fatal("--incremental can't tell which rows of a query are new: name a table with ?table=, and filter it in the job's query")
	}

	chosen, err := t.chooseCursorColumn(ctx)
	if err != nil {
		return nil, t.explainReadError(err)
	}
	at := slices.IndexFunc(t.columns, func(c *column) bool { return c.nameInDatabase == chosen.Name })
	if at < 0 {
		return nil, fmt.Errorf("the columns of %s have just changed", t.DisplayName())
	}
	switch {
	case !slices.Contains(cursorTypeOIDs, t.columns[at].ElementOID) || t.columns[at].ArrayDimensions > 0:
		return nil, processor.Fatal("the cursor %q of %s has the type %s: choose a column of integers, dates or timestamps",
			chosen.Name, t.DisplayName(), t.columns[at].Name)
	case !chosen.IsNotNull:
		return nil, processor.Fatal("the cursor %q of %s allows NULL, and no later run would read such rows: choose a NOT NULL column of a table",
			chosen.Name, t.DisplayName())
	case chosen.IsSerial && !chosen.IsSequenceMonotonic:
		return nil, processor.Fatal("the sequence of %q in %s gives its numbers out of order: alter it to CACHE 1 NO CYCLE with a positive increment, or choose another column with &cursor=",
			chosen.Name, t.DisplayName())
	}

	// Find the greatest value. For a time cursor, ignore values in the future; see cursor_time.go.
	t.maxTimeCursorValue, err = t.queryCurrentTimeAs(ctx, t.columns[at])
	if err != nil {
		return nil, t.explainReadError(err)
	}
	var args []any
	query := fmt.Sprintf("SELECT coalesce(max(%s)::text, ''), pg_is_in_recovery() FROM %s", quoteIdentifier(chosen.Name), t.fromSQL)
	if t.maxTimeCursorValue != "" {
		query += fmt.Sprintf(" WHERE %s <= $1", quoteIdentifier(chosen.Name))
		args = []any{t.maxTimeCursorValue}
	}
	cursor := &workpb.Cursor{Column: chosen.Name, Serial: chosen.IsSerial, Identity: chosen.CatalogFingerprint}
	isStandby := false
	err = t.conn.RunInTransaction(ctx, beginReadOnlySQL, func() error {
		return t.conn.QueryRow(ctx, query, args...).Scan(&cursor.Until, &isStandby)
	})
	if err != nil {
		return nil, t.explainReadError(err)
	}
	if isStandby {
		return nil, processor.Fatal("--incremental must see which transactions are open, and a standby doesn't show them: connect to the primary")
	}
	if err := t.checkSequenceNotBehind(ctx, cursor); err != nil {
		return nil, t.explainReadError(err)
	}

	// Add the server's ID, because two servers that were set up by the same script have the same OIDs. Errors are
	// ignored, because an operator may hide the ID.
	var server string
	_ = t.conn.QueryRow(ctx, "SELECT system_identifier::text FROM pg_control_system()").Scan(&server)
	cursor.Identity += " " + server

	transactions, err := t.listOpenTransactions(ctx, cursor)
	if err != nil {
		return nil, t.explainReadError(err)
	}
	for _, w := range transactions {
		cursor.Writers = append(cursor.Writers, w.ID)
	}
	return cursor, nil
}

// checkSequenceNotBehind refuses a serial cursor whose greatest value is ahead of its sequence. Later runs would skip
// all new rows until the sequence catches up. The check passes if the sequence was never used, as on a replication
// subscriber, or if the user may not read it.
func (t *Table) checkSequenceNotBehind(ctx context.Context, cursor *workpb.Cursor) error {
	if !cursor.GetSerial() || cursor.GetUntil() == "" {
		return nil
	}
	sequence, isBehind, err := t.compareSequence(ctx, cursor.GetColumn(), cursor.GetUntil())
	if isBehind != nil && *isBehind {
		return processor.Fatal("%s has a row with %s = %s, which its sequence has not reached, so later runs would miss the new rows: "+
			"run SELECT setval('%s', %[3]s) in PostgreSQL, or choose another column with &cursor=", t.DisplayName(), cursor.GetColumn(), cursor.GetUntil(), sequence)
	}
	return err
}

// compareSequence returns the name of a serial column's sequence, and whether it has yet to reach a value. The answer is
// nil if the sequence was never used, or if the user may not read it.
func (t *Table) compareSequence(ctx context.Context, column, value string) (sequence string, isBehind *bool, _ error) {
	err := t.conn.QueryRow(ctx, `
		SELECT s, CASE WHEN has_sequence_privilege(s, 'SELECT, USAGE') THEN pg_sequence_last_value(s::regclass) END < $3::bigint
		FROM pg_get_serial_sequence($1, $2) s`, t.fromSQL, column, value).Scan(&sequence, &isBehind)
	return sequence, isBehind, err
}

// chooseCursorColumn returns the cursor column that the URL names. If the URL names none, it returns the table's only
// serial column.
func (t *Table) chooseCursorColumn(ctx context.Context) (cursorCandidate, error) {
	rows, _ := t.conn.Query(ctx, `
		SELECT attname, attnotnull, seqrelid IS NOT NULL, coalesce(seqincrement > 0 AND seqcache = 1 AND NOT seqcycle, false),
			concat_ws(' ', (SELECT oid FROM pg_database WHERE datname = current_database()), attrelid, attnum, pg_relation_filenode(seqrelid))
		FROM pg_attribute LEFT JOIN pg_sequence ON seqrelid = pg_get_serial_sequence($1, attname)::regclass
		WHERE attrelid = $1::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum`, t.fromSQL) // any error is reported by rows
	all, err := pgx.CollectRows(rows, pgx.RowToStructByPos[cursorCandidate])
	if err != nil {
		return cursorCandidate{}, err
	}

	if t.CursorColumn == "" {
		all = slices.DeleteFunc(all, func(c cursorCandidate) bool { return !c.IsSerial })
		if len(all) != 1 {
			return cursorCandidate{}, processor.Fatal("--incremental needs a NOT NULL column of %s that only grows: name it in the URL, as in &cursor=updated_at",
				t.DisplayName())
		}
		return all[0], nil
	}

	var names []string
	for _, c := range all {
		names = append(names, c.Name)
	}
	wanted := ParseName(t.CursorColumn)
	at, err := wanted.IndexIn(names)
	if err != nil {
		return cursorCandidate{}, err
	}
	if at < 0 {
		return cursorCandidate{}, processor.Fatal("%s has no column %q for the cursor; it has %.500s",
			t.DisplayName(), wanted.Unquoted, strings.Join(names, ", "))
	}
	return all[at], nil
}

// CursorTrend says how a cursor's column has changed since the previous run.
type CursorTrend string

// The trends, each of which compares the table with the previous run's greatest value.
const (
	CursorAdvanced  CursorTrend = "grown"  // the cursor can move on
	CursorUnchanged CursorTrend = "level"  // the cursor stays
	CursorDecreased CursorTrend = "fallen" // all values are smaller, and new rows may get such values too
	CursorInFuture  CursorTrend = "ahead"  // the previous value is in the future, because the database's clock or time zone has changed
)

// QueryCursorTrend returns the trend of a cursor from CaptureCursor, whose field `after` must be set.
func (t *Table) QueryCursorTrend(ctx context.Context, cursor *workpb.Cursor) (trend CursorTrend, err error) {
	c := t.columns[slices.IndexFunc(t.columns, func(c *column) bool { return c.nameInDatabase == cursor.GetColumn() })]
	// The column's DuckDB type name is valid in PostgreSQL too.
	query := fmt.Sprintf(`SELECT CASE
			WHEN $1::%[1]s > nullif($3, '')::%[1]s THEN 'ahead'
			WHEN $1::%[1]s < nullif($2, '')::%[1]s THEN 'grown'
			WHEN $2 = '' OR EXISTS (SELECT FROM %[2]s WHERE %[3]s >= $1::%[1]s) THEN 'level'
			ELSE 'fallen' END`, c.typeMapping.duckDBType, t.fromSQL, quoteIdentifier(c.nameInDatabase))
	if err := t.conn.QueryRow(ctx, query, cursor.GetAfter(), cursor.GetUntil(), t.maxTimeCursorValue).Scan(&trend); err != nil {
		return "", t.explainReadError(err)
	}

	// If the greatest rows are gone, a sequence shows whether they were only deleted, or their values will be used again.
	if cursor.GetSerial() && (trend == CursorDecreased || cursor.GetUntil() == "") {
		_, isBehind, err := t.compareSequence(ctx, cursor.GetColumn(), cursor.GetAfter())
		switch {
		case err != nil:
			return "", t.explainReadError(err)
		case isBehind == nil:
		case *isBehind:
			trend = CursorDecreased
		default:
			trend = CursorUnchanged
		}
	}
	return trend, nil
}

// openTransaction identifies a transaction that has neither committed nor rolled back.
type openTransaction struct {
	ID         string
	BackendPID int // 0 for a prepared transaction (two-phase commit)
}

// These queries list the open transactions that may still add rows. For a serial cursor, it is enough to list
// those that hold a lock on the sequence or the table. For a time cursor, all transactions are listed, because
// reading the clock takes no lock.
const (
	lockHoldingTransactionsSQL = `SELECT DISTINCT virtualtransaction, coalesce(pid, 0) FROM pg_locks
		WHERE mode = 'RowExclusiveLock' AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
		AND relation IN (SELECT relid FROM pg_partition_tree($1::regclass) UNION VALUES ($1::regclass), (pg_get_serial_sequence($1::text, $2)::regclass))`
	allOpenTransactionsSQL = `SELECT virtualtransaction, pid FROM pg_locks JOIN pg_stat_activity USING (pid)
		WHERE locktype = 'virtualxid' AND mode = 'ExclusiveLock' AND datname = current_database() AND usesysid IS NOT NULL AND pid <> pg_backend_pid()
		UNION SELECT transaction::text, 0 FROM pg_prepared_xacts WHERE database = current_database()`
)

func (t *Table) listOpenTransactions(ctx context.Context, cursor *workpb.Cursor) ([]openTransaction, error) {
	query := allOpenTransactionsSQL
	args := []any(nil)
	if cursor.GetSerial() {
		query = lockHoldingTransactionsSQL
		args = []any{t.fromSQL, cursor.GetColumn()}
	}
	rows, _ := t.conn.Query(ctx, query, args...) // any error is reported by rows
	return pgx.CollectRows(rows, pgx.RowToStructByPos[openTransaction])
}

// waitForOpenTransactions waits for the end of all transactions that may still add rows within a cursor's range. The
// cursor may be nil.
func (t *Table) waitForOpenTransactions(ctx context.Context, cursor *workpb.Cursor, notify func(*pb.Note)) error {
	if len(cursor.GetWriters()) == 0 {
		return nil
	}

	const warnAfter, maxBackoff = time.Second, 500 * time.Millisecond
	open, err := t.listOpenTransactions(ctx, cursor)
	// Ignore the transactions that began after CaptureCursor. Prepared ones have new IDs, so they all count.
	open = slices.DeleteFunc(open, func(w openTransaction) bool { return w.BackendPID != 0 && !slices.Contains(cursor.GetWriters(), w.ID) })

	for started, polls := time.Now(), 0; err == nil && len(open) > 0; polls++ {
		switch waited := time.Since(started); {
		case waited > openTransactionWaitTimeout:
			return processor.Fatal("open transactions in PostgreSQL may still add rows to %s, and have not ended in %v: %s; run the job again when they have",
				t.Table, openTransactionWaitTimeout, formatOpenTransactions(open))
		case waited > warnAfter && notify != nil:
			notify(note.WaitingForTransactions.New("limit", openTransactionWaitTimeout.String(),
				"table", t.Table, "transactions", formatOpenTransactions(open)))
			notify = nil
		}
		if err := sleep.For(ctx, doubling.Delay(time.Millisecond, maxBackoff, polls)); err != nil {
			return ctx.Err()
		}

		var now []openTransaction
		now, err = t.listOpenTransactions(ctx, cursor)
		// Keep waiting for new prepared transactions too. One of the running transactions may have been prepared
		// in the meantime, and then shows up under another ID.
		mayBePrepared := slices.ContainsFunc(open, func(w openTransaction) bool { return w.BackendPID != 0 })
		open = slices.DeleteFunc(now, func(w openTransaction) bool {
			isNewlyPrepared := w.BackendPID == 0 && mayBePrepared
			return !slices.Contains(open, w) && !isNewlyPrepared
		})
	}
	return err
}

func formatOpenTransactions(open []openTransaction) string {
	first := fmt.Sprintf("that of the process %d (see pg_stat_activity)", open[0].BackendPID)
	if open[0].BackendPID == 0 {
		first = "a prepared one (see pg_prepared_xacts)"
	}
	if len(open) > 1 {
		return fmt.Sprintf("%s, and %d more", first, len(open)-1)
	}
	return first
}
