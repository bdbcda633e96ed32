package pg

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/jackc/pgx/v5"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// testDatabase is a test's own database, with one connection.
type testDatabase struct {
	*testing.T
	url  string
	conn *pgx.Conn
}

func TestTable_ReadsFromRealServer(t *testing.T) {
	longtest.Skip(t)
	server, err := testservers.StartPostgres()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	must.OK(t, err)
	defer server.Close()
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2))
	url := "postgres://postgres@" + server.Address + "/"
	first := testDatabase{T: t, url: url + "postgres"}.connect()
	for name, test := range map[string]func(testDatabase){
		"one_snapshot": testReadsOneSnapshot, "waiting_alter": testAvoidsDeadlockWithAlter, "changed_columns": testRejectsChangedColumns, "odd_values": testRejectsUnsupportedValues,
		"late_commits": testWaitsForLateCommits, "wrong_cursors": testRejectsInvalidCursors, "attached_partition": testDetectsAttachedPartition, "row_above_sequence": testRejectsRowAboveSequence,
		"future_values": testCursorIgnoresFutureValues, "end_of_summer": testCursorAtEndOfDST, "trends": testCursorTrends, "row_security": testWarnsOfRowSecurity,
		"quoted_names": testResolvesQuotedNames, "timeouts": testStatementTimeoutIsFatal,
	} {
		t.Run(name, func(t *testing.T) {
			first.exec("CREATE DATABASE " + name)
			test(testDatabase{T: t, url: url + name}.connect())
		})
	}
}

// connect returns the same database with a new connection.
func (d testDatabase) connect() testDatabase {
	conn, err := pgx.Connect(d.Context(), d.url)
	must.OK(d.T, err)
	d.Cleanup(func() { conn.Close(context.Background()) })
	return testDatabase{d.T, d.url, conn}
}

func (d testDatabase) exec(statements string) {
	d.Helper()
	_, err := d.conn.Exec(d.Context(), statements)
	must.OK(d.T, err)
}

// waitForRow waits until a query returns a row.
func (d testDatabase) waitForRow(query string) {
	for found := false; !found; {
		must.OK(d.T, d.conn.QueryRow(d.Context(), "SELECT EXISTS ("+query+")").Scan(&found))
	}
}

func (d testDatabase) openTable(parameters string) *Table {
	d.Helper()
	t, err := Open(d.Context(), nil, ParseInput(d.url+"?"+parameters))
	must.OK(d.T, err)
	d.Cleanup(t.Close)
	return t
}

// readCountAndSum reads a table, and returns the number of rows and the sum of their first column. If onBatch is
// not nil, it is called each time a record batch arrives, with the batch's index.
func (d testDatabase) readCountAndSum(t *Table, cursor *workpb.Cursor, notify func(*pb.Note), onBatch func(batch int)) (string, error) {
	defer t.Close()
	rows, sum, n := 0, 0, 0
	for batch, err := range t.Read(d.Context(), t.Columns(), "", &workpb.PostgresRead{Cursor: cursor}, notify) {
		if err != nil {
			return "", err
		}
		if onBatch != nil {
			onBatch(n)
		}
		for _, id := range batch.Column(0).(*array.Int32).Int32Values() {
			rows, sum = rows+1, sum+int(id)
		}
		n++
	}
	return fmt.Sprint(rows, " ", sum), nil
}

func (d testDatabase) wantContains(got string, err error, want string) {
	d.Helper()
	if err != nil {
		got = err.Error()
	}
	if !strings.Contains(got, want) {
		d.Errorf("got %q, want %q", got, want)
	}
}

// createLargeTableSQL creates a table t whose larger partition spans three ranges of pages. Each page has one row.
const createLargeTableSQL = `
	CREATE TABLE t (id int, text text) PARTITION BY RANGE (id);
	CREATE TABLE small PARTITION OF t FOR VALUES FROM (0) TO (11);
	CREATE UNLOGGED TABLE big PARTITION OF t FOR VALUES FROM (11) TO (99999) WITH (fillfactor = 10);
	INSERT INTO t SELECT i, repeat('x', 1900) FROM generate_series(1, 5000) i`

func testReadsOneSnapshot(d testDatabase) {
	d.exec(createLargeTableSQL)
	got, err := d.readCountAndSum(d.openTable("table=t"), nil, nil, func(batch int) {
		// Change the table while both connections are paused at their first record batch.
		if batch == 0 {
			d.exec("UPDATE t SET id = id + 10000 WHERE id % 2 = 0; DELETE FROM t WHERE id % 3 = 0")
			d.waitForRow("SELECT FROM pg_stat_activity WHERE query LIKE 'SELECT \"id\"%ctid%' HAVING count(*) = 2")
		}
	})
	d.wantContains(got, err, "5000 12502500")

	// A connection that joins the snapshot after a change must not see it.
	t := d.openTable("table=small")
	d.exec("TRUNCATE t; INSERT INTO t VALUES (1)")
	var snapshot string
	_, err = t.conn.Exec(d.Context(), beginReadOnlySQL)
	must.OK(d.T, errors.Join(err, t.conn.QueryRow(d.Context(), "SELECT pg_export_snapshot()").Scan(&snapshot)))
	d.exec("INSERT INTO t VALUES (2)")
	s := &tableScan{Table: t, selectStatement: t.newSelectStatement(nil), schema: format.ToArrowSchema(t.Columns()), batches: make(chan arrow.RecordBatch, 1), pageRangeCount: 1}
	must.OK(d.T, s.readOnExtraConnection(d.Context(), d.Context(), snapshot))
	d.wantContains(fmt.Sprint((<-s.batches).Column(0)), nil, "[1]")
}

func testDetectsAttachedPartition(d testDatabase) {
	d.exec(createLargeTableSQL + "; CREATE TABLE loaded (LIKE t); INSERT INTO loaded VALUES (100000)")
	for _, test := range []struct{ change, want string }{
		{"CREATE TABLE empty (LIKE t); ALTER TABLE t ATTACH PARTITION empty FOR VALUES FROM (-9) TO (0)", "5000 12502500"},
		{"ALTER TABLE t ATTACH PARTITION loaded FOR VALUES FROM (99999) TO (MAXVALUE)", "a partition was attached"},
	} {
		got, err := d.readCountAndSum(d.openTable("table=t"), nil, nil, func(batch int) {
			if batch == 0 {
				d.exec(test.change)
			}
		})
		d.wantContains(got, err, test.want)
	}
}

// testAvoidsDeadlockWithAlter tests a possible deadlock. An ALTER TABLE is waiting for the first connection's lock when
// a second connection asks for its own lock.
func testAvoidsDeadlockWithAlter(d testDatabase) {
	d.exec(createLargeTableSQL)
	t, other, done := d.openTable("table=t"), d.connect(), make(chan error, 1)
	_, err := t.conn.Exec(d.Context(), beginReadOnlySQL+"; LOCK TABLE t IN ACCESS SHARE MODE")
	must.OK(d.T, err)
	go func() { _, err := other.conn.Exec(d.Context(), "TRUNCATE t"); done <- err }()
	d.waitForRow("SELECT FROM pg_locks WHERE NOT granted")
	got, err := d.readCountAndSum(t, nil, nil, nil)
	d.wantContains(got, err, "5000 12502500")
	must.OK(d.T, <-done)
}

func testRejectsChangedColumns(d testDatabase) {
	d.exec("CREATE TABLE t (id int, price numeric(5, 2))")
	t := d.openTable("table=t")
	d.exec("ALTER TABLE t ALTER price TYPE numeric(5, 3)")
	got, err := d.readCountAndSum(t, nil, nil, nil)
	d.wantContains(got, err, "have changed since the job was planned")
}

func testRejectsUnsupportedValues(d testDatabase) {
	for value, want := range map[string]string{
		"'NaN'::numeric(5, 2)": "NaN", "'{{1}}'::int[]": "2 dimensions", "'[0:1]={1,2}'::int[]": "first index is 0",
		"'294270-01-01'::timestamp": "after the year", "'3000000 hours'::interval": "million hours",
	} {
		got, err := d.readCountAndSum(d.openTable("query=SELECT 1, "+value+" AS odd"), nil, nil, nil)
		d.wantContains(got, err, want)
		d.wantContains(got, err, `the column "odd"`)
	}
	d.exec("CREATE SEQUENCE s")
	got, err := d.readCountAndSum(d.openTable("query=SELECT nextval('s')::int"), nil, nil, nil)
	d.wantContains(got, err, "read-only transaction")
	_, err = Open(d.Context(), nil, Input{URL: d.url, Query: "SELECT 1) q; COMMIT; DROP SEQUENCE s; SELECT (1"})
	d.wantContains("", err, "multiple commands")
	_, err = Open(d.Context(), nil, Input{URL: d.url, Query: "SELECT 1 WHERE 2 = $1"})
	d.wantContains("", err, "the parameter $1")
}

// testWaitsForLateCommits commits a row after a job has already recorded a greater cursor value.
func testWaitsForLateCommits(d testDatabase) {
	defer func(usual time.Duration) { openTransactionWaitTimeout = usual }(openTransactionWaitTimeout)
	d.exec("CREATE TABLE t (id serial, at timestamptz NOT NULL DEFAULT now())")
	for _, test := range []struct{ parameters, before, after string }{
		{"table=t", "BEGIN; INSERT INTO t DEFAULT VALUES", "COMMIT"},
		{"table=t", "BEGIN; SELECT nextval('t_id_seq')", "INSERT INTO t VALUES (1); COMMIT"},
		{"table=t&cursor=AT", "BEGIN; SELECT now()", "INSERT INTO t VALUES (1); COMMIT"},
	} {
		d.exec("TRUNCATE t RESTART IDENTITY")
		late := d.connect()
		late.exec(test.before)
		d.exec("INSERT INTO t VALUES (setval('t_id_seq', 2))")
		cursor, err := d.openTable(test.parameters).CaptureCursor(d.Context())
		must.OK(d.T, err)

		openTransactionWaitTimeout = 0
		got, err := d.readCountAndSum(d.openTable(test.parameters), cursor, nil, nil)
		d.wantContains(got, err, fmt.Sprint("the process ", late.conn.PgConn().PID()))

		openTransactionWaitTimeout = time.Hour
		younger := d.connect()
		// This transaction starts after the cursor was taken, so the job must not wait for it.
		younger.exec("BEGIN; INSERT INTO t VALUES (100)")
		got, err = d.readCountAndSum(d.openTable(test.parameters), cursor, func(n *pb.Note) {
			if _, err := late.conn.Exec(d.Context(), test.after); err != nil || !note.WaitingForTransactions.Is(n) {
				d.Error(err, n)
			}
		}, nil)
		d.wantContains(got, err, "2 3")
		younger.exec("ROLLBACK")
	}
}

func testRejectsInvalidCursors(d testDatabase) {
	d.exec(`CREATE TABLE t (a serial, b int GENERATED ALWAYS AS IDENTITY (CACHE 10), c int, d text NOT NULL); CREATE VIEW v AS TABLE t`)
	for parameters, want := range map[string]string{
		"table=t": "name it in the URL", "table=t&cursor=b": "out of order", "table=t&cursor=c": "allows NULL", "table=t&cursor=d": "has the type text",
		"table=t&cursor=e": "no column", "table=v&cursor=a": "allows NULL", "query=TABLE t": "rows of a query",
	} {
		_, err := d.openTable(parameters).CaptureCursor(d.Context())
		d.wantContains("", err, want)
	}
}

func testRejectsRowAboveSequence(d testDatabase) {
	d.exec("CREATE TABLE t (id serial); INSERT INTO t VALUES (DEFAULT), (999); CREATE USER guest PASSWORD 'a'; GRANT SELECT ON t TO guest")
	_, err := d.openTable("table=t").CaptureCursor(d.Context())
	d.wantContains("", err, "setval('public.t_id_seq', 999)")

	// A user who may only read the table can still get the cursor. The cursor's identity includes the server's ID,
	// because different servers can have the same OIDs.
	var server string
	must.OK(d.T, d.conn.QueryRow(d.Context(), "SELECT system_identifier::text FROM pg_control_system()").Scan(&server))
	cursor, err := d.openTable("table=t&user=guest&password=a").CaptureCursor(d.Context())
	d.wantContains(cursor.GetIdentity(), err, server)
}

// testCursorIgnoresFutureValues has a row from an hour ago, and rows in the future. The cursor must stop at the first.
func testCursorIgnoresFutureValues(d testDatabase) {
	d.exec(`CREATE TABLE t (plain timestamp NOT NULL, zoned timestamptz NOT NULL, day date NOT NULL);
		CREATE USER traveler PASSWORD 'a'; ALTER USER traveler SET timezone = 'Pacific/Kiritimati'; GRANT SELECT ON t TO traveler`)
	const traveler = "&user=traveler&password=a"
	for _, zone := range []string{"DEFAULT", "'Asia/Tokyo'", "'Pacific/Honolulu'", "9"} {
		d.exec("ALTER DATABASE future_values SET timezone = " + zone)
		writer := d.connect()
		writer.exec(`TRUNCATE t; INSERT INTO t VALUES ('infinity', 'infinity', 'infinity'), (now() - interval '3 days', now() - interval '3 days', current_date - 4),
			(now() - interval '150 min', now() - interval '150 min', current_date - 1), (now() + interval '90 min', now() + interval '90 min', current_date + 2)`)
		for _, session := range []string{"", "&timezone=Pacific/Kiritimati", "&options=-cTimeZone%3DEtc/GMT%2B12", traveler} {
			for _, column := range []string{"plain", "zoned", "day"} {
				cursor, err := d.openTable("table=t&cursor=" + column + session).CaptureCursor(d.Context())
				must.OK(d.T, err)
				var rows int
				must.OK(d.T, writer.conn.QueryRow(d.Context(), "SELECT count(*) FROM t WHERE "+column+" <= '"+cursor.GetUntil()+"'").Scan(&rows))
				// The user's zone hides the server's, so the cursor may stay further behind.
				if mayLag := session == traveler && zone == "DEFAULT"; rows != 2 && !(mayLag && rows == 1) {
					d.Errorf("with the zone %s and %q, %s stops at %s, after %d rows", zone, session, column, cursor.GetUntil(), rows)
				}
			}
		}
	}
}

// testCursorAtEndOfDST checks the hours in which Vienna's clocks go back from 03:00 to 02:00, at 01:00 UTC.
func testCursorAtEndOfDST(d testDatabase) {
	d.exec("ALTER DATABASE end_of_summer SET timezone = 'Europe/Vienna'")
	for utc, want := range map[string]string{
		"2025-10-25 23:30:07": "01:30:07", "2025-10-26 00:50:07": "02:00:00", "2025-10-26 01:10:07": "02:10:07", "2025-03-30 00:50:07": "01:50:07",
	} {
		got, err := d.openTable("query=SELECT 1").evalInDatabaseTimeZone(d.Context(), fmt.Sprintf(earliestLocalTimeSQL, "timestamptz '"+utc+"Z'"))
		d.wantContains(got, err, want)
	}
}

func testCursorTrends(d testDatabase) {
	d.exec("CREATE TABLE t (day date NOT NULL)")
	for _, test := range []struct {
		values, after string
		want          CursorTrend
	}{
		{"2001-01-02", "2001-01-01", CursorAdvanced}, {"2001-01-01", "2001-01-01", CursorUnchanged}, {"", "2001-01-01", CursorUnchanged},
		{"2000-01-01", "2001-01-01", CursorDecreased}, {"2000-01-01, infinity", "2001-01-01", CursorUnchanged}, {"2000-01-01, 9000-01-01", "9000-01-01", CursorInFuture},
	} {
		d.exec("TRUNCATE t; INSERT INTO t SELECT unnest('{" + test.values + "}'::date[])")
		t := d.openTable("table=t&cursor=day")
		cursor, err := t.CaptureCursor(d.Context())
		must.OK(d.T, err)
		cursor.After = test.after
		if got, err := t.QueryCursorTrend(d.Context(), cursor); got != test.want {
			d.Errorf("%v: got %q, %v", test, got, err)
		}
	}
}

// testWarnsOfRowSecurity expects the warning exactly where the user sees fewer rows than the administrator.
func testWarnsOfRowSecurity(d testDatabase) {
	d.exec(`CREATE USER etl PASSWORD 'a'; CREATE USER author;
		CREATE TABLE t (id int) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF t DEFAULT; INSERT INTO t VALUES (1), (2);
		ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON t USING (id = 1);
		CREATE VIEW of_admin AS TABLE t; CREATE VIEW of_author AS TABLE t; ALTER VIEW of_author OWNER TO author; CREATE VIEW nested AS TABLE of_author;
		CREATE FUNCTION inlined() RETURNS SETOF t STABLE LANGUAGE sql AS 'TABLE t';
		CREATE TABLE owned AS TABLE t; ALTER TABLE owned OWNER TO etl, ENABLE ROW LEVEL SECURITY;
		CREATE TABLE forced AS TABLE t; ALTER TABLE forced OWNER TO etl, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
		CREATE FUNCTION opaque() RETURNS TABLE (n int) LANGUAGE plpgsql AS 'BEGIN RETURN QUERY SELECT id FROM t; END';
		CREATE FUNCTION as_admin() RETURNS TABLE (n int) SECURITY DEFINER LANGUAGE sql AS 'SELECT * FROM opaque()';
		CREATE VIEW calling AS SELECT opaque();
		CREATE MATERIALIZED VIEW stored_by_admin AS TABLE t; CREATE MATERIALIZED VIEW stored AS TABLE t; ALTER TABLE stored OWNER TO author;
		GRANT SELECT ON ALL TABLES IN SCHEMA public TO etl, author; CREATE TABLE private (id int); REFRESH MATERIALIZED VIEW stored`)
	const asETL = "user=etl&password=a&"
	for _, input := range []string{
		"table=t", "table=part", "table=of_admin", "table=of_author", "table=nested", "table=owned", "table=forced",
		"query=SELECT id FROM part WHERE id IN (TABLE t)", "query=SELECT * FROM inlined()",
		"query=SELECT * FROM opaque()", "query=SELECT * FROM as_admin()", "table=calling", "table=stored_by_admin", "table=stored",
	} {
		t := d.openTable(asETL + input)
		warning, err := t.DetectRowSecurity(d.Context())
		must.OK(d.T, err)
		got, err := d.readCountAndSum(t, nil, nil, nil)
		must.OK(d.T, err)
		if isPartial := got != "2 3"; note.RowSecurity.Is(warning) != isPartial {
			d.Errorf("%s gives %s, and the warning %v", input, got, warning)
		}
	}
	for _, input := range []string{"table=t", asETL + "table=private"} {
		if warning, err := d.openTable(input).DetectRowSecurity(d.Context()); warning != nil || err != nil {
			d.Errorf("%s: %v, %v", input, warning, err)
		}
	}
}

func testResolvesQuotedNames(d testDatabase) {
	d.exec(`CREATE SCHEMA "Sales"; CREATE TABLE "Sales"."Order" AS SELECT 1; CREATE TABLE "Sales"."order" AS SELECT 2;
		CREATE TABLE "a.""b"" c" AS SELECT 3; CREATE TABLE "Ids" ("I.d" serial, "i.d" serial)`)
	for name, want := range map[string]string{`"Sales"."Order"`: "1 1", `sales."order"`: "1 2", `%22Sales%22.Order`: "1 1", `"a.""b"" c"`: "1 3"} {
		got, err := d.readCountAndSum(d.openTable("table="+name), nil, nil, nil)
		d.wantContains(got, err, want)
	}
	_, err := Open(d.Context(), nil, Input{URL: d.url, Table: `"ids"`})
	d.wantContains("", err, "has no table or view")
	cursor, err := d.openTable(`table="Ids"&cursor="i.d"`).CaptureCursor(d.Context())
	d.wantContains(cursor.GetColumn(), err, "i.d")
	_, err = d.openTable(`table="Ids"&cursor="I.D"`).CaptureCursor(d.Context())
	d.wantContains("", err, `no column "I.D"`)
}

// testStatementTimeoutIsFatal checks that a timeout is final, and that a statement which an operator has cancelled is
// tried again.
func testStatementTimeoutIsFatal(d testDatabase) {
	for statements, wantFinal := range map[string]bool{
		"SET LOCAL statement_timeout = 1; SELECT pg_sleep(600)": true, "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(600)": false,
	} {
		_, err := d.connect().conn.Exec(d.Context(), statements)
		err = ExplainError("read", err)
		if _, isFinal := errors.AsType[*processor.Failure](err); isFinal != wantFinal || strings.Contains(err.Error(), "&statement_timeout=0") != wantFinal {
			d.Errorf("%s: %v; final: %v", statements, err, isFinal)
		}
	}
}

// FuzzValues decodes arbitrary bytes as each type, as a hostile server could send them.
func FuzzValues(f *testing.F) {
	f.Add(uint32(numericOID), uint8(0), []byte("\x00\x01\x00\x00\x00\x00\x00\x02\x00\x07"))
	f.Add(uint32(23), uint8(1), []byte("\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x17\x00\x00\x00\x01\x00\x00\x00\x01\x00\x00\x00\x04\x00\x00\x00\x07"))
	f.Fuzz(func(t *testing.T, oid uint32, dimensions uint8, value []byte) {
		c := newColumn("c", "c", postgresType{ElementOID: oid, TypeModifier: 10<<16 + 2 + 4, ArrayDimensions: int(dimensions % 3)})
		b := array.NewBuilder(memory.DefaultAllocator, textreader.ToArrowType(c.duckDBTypeWithDimensions()))
		if c.appendValue(b, value) == nil && b.NewArray().Len() != 1 {
			t.Errorf("%q is not one value", value)
		}
	})
}
