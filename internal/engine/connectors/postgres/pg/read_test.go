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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// database is a test's own database, with one connection.
type database struct {
	*testing.T
	url  string
	conn *pgx.Conn
}

func TestReading(t *testing.T) {
	longtest.Skip(t)
	server, err := testservers.Postgres()
	if errors.Is(err, testservers.ErrMissing) {
		t.Skipf("SKIPPED: %v", err)
	}
	must.OK(t, err)
	defer server.Close()
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2))
	url := "postgres://postgres@" + server.Address + "/"
	first := database{T: t, url: url + "postgres"}.connect()
	for name, test := range map[string]func(database){
		"one_snapshot": oneSnapshot, "waiting_alter": waitingAlter, "changed_columns": changedColumns, "odd_values": oddValues,
		"late_commits": lateCommits, "wrong_cursors": wrongCursors, "attached_partition": attachedPartition, "row_above_sequence": rowAboveSequence,
		"future_values": futureValues, "end_of_summer": endOfSummer, "trends": trends, "row_security": rowSecurity,
		"quoted_names": quotedNames, "timeouts": timeouts,
	} {
		t.Run(name, func(t *testing.T) {
			first.exec("CREATE DATABASE " + name)
			test(database{T: t, url: url + name}.connect())
		})
	}
}

// connect returns the same database with a new connection.
func (d database) connect() database {
	conn, err := pgx.Connect(d.Context(), d.url)
	must.OK(d.T, err)
	d.Cleanup(func() { conn.Close(context.Background()) })
	return database{d.T, d.url, conn}
}

func (d database) exec(statements string) {
	d.Helper()
	_, err := d.conn.Exec(d.Context(), statements)
	must.OK(d.T, err)
}

// await waits until a query returns a row.
func (d database) await(query string) {
	for found := false; !found; {
		must.OK(d.T, d.conn.QueryRow(d.Context(), "SELECT EXISTS ("+query+")").Scan(&found))
	}
}

func (d database) open(parameters string) *Table {
	d.Helper()
	t, err := Open(d.Context(), nil, ParseInput(d.url+"?"+parameters))
	must.OK(d.T, err)
	d.Cleanup(t.Close)
	return t
}

// sum reads a table, and returns the number of rows and the sum of their first column. If the function between is
// not nil, sum calls it each time a record batch arrives, with the batch's index.
func (d database) sum(t *Table, cursor *workpb.Cursor, tell func(*pb.Note), between func(batch int)) (string, error) {
	defer t.Close()
	rows, sum, n := 0, 0, 0
	for batch, err := range t.Read(d.Context(), t.Columns(), "", &workpb.PostgresRead{Cursor: cursor}, tell) {
		if err != nil {
			return "", err
		}
		if between != nil {
			between(n)
		}
		for _, id := range batch.Column(0).(*array.Int32).Int32Values() {
			rows, sum = rows+1, sum+int(id)
		}
		n++
	}
	return fmt.Sprint(rows, " ", sum), nil
}

func (d database) want(got string, err error, want string) {
	d.Helper()
	if err != nil {
		got = err.Error()
	}
	if !strings.Contains(got, want) {
		d.Errorf("got %q, want %q", got, want)
	}
}

// large creates a table t whose larger partition spans three ranges of pages. Each page has one row.
const large = `
	CREATE TABLE t (id int, text text) PARTITION BY RANGE (id);
	CREATE TABLE small PARTITION OF t FOR VALUES FROM (0) TO (11);
	CREATE UNLOGGED TABLE big PARTITION OF t FOR VALUES FROM (11) TO (99999) WITH (fillfactor = 10);
	INSERT INTO t SELECT i, repeat('x', 1900) FROM generate_series(1, 5000) i`

func oneSnapshot(d database) {
	d.exec(large)
	got, err := d.sum(d.open("table=t"), nil, nil, func(batch int) {
		// Change the table while both connections are paused at their first record batch.
		if batch == 0 {
			d.exec("UPDATE t SET id = id + 10000 WHERE id % 2 = 0; DELETE FROM t WHERE id % 3 = 0")
			d.await("SELECT FROM pg_stat_activity WHERE query LIKE 'SELECT \"id\"%ctid%' HAVING count(*) = 2")
		}
	})
	d.want(got, err, "5000 12502500")

	// A connection that joins the snapshot after a change must not see it.
	t := d.open("table=small")
	d.exec("TRUNCATE t; INSERT INTO t VALUES (1)")
	var snapshot string
	_, err = t.conn.Exec(d.Context(), begin)
	must.OK(d.T, errors.Join(err, t.conn.QueryRow(d.Context(), "SELECT pg_export_snapshot()").Scan(&snapshot)))
	d.exec("INSERT INTO t VALUES (2)")
	s := &scan{Table: t, statement: t.newStatement(nil), schema: format.SchemaOf(t.Columns()), batches: make(chan arrow.RecordBatch, 1), ranges: 1}
	must.OK(d.T, s.help(d.Context(), d.Context(), snapshot))
	d.want(fmt.Sprint((<-s.batches).Column(0)), nil, "[1]")
}

func attachedPartition(d database) {
	d.exec(large + "; CREATE TABLE loaded (LIKE t); INSERT INTO loaded VALUES (100000)")
	for _, test := range []struct{ change, want string }{
		{"CREATE TABLE empty (LIKE t); ALTER TABLE t ATTACH PARTITION empty FOR VALUES FROM (-9) TO (0)", "5000 12502500"},
		{"ALTER TABLE t ATTACH PARTITION loaded FOR VALUES FROM (99999) TO (MAXVALUE)", "a partition was attached"},
	} {
		got, err := d.sum(d.open("table=t"), nil, nil, func(batch int) {
			if batch == 0 {
				d.exec(test.change)
			}
		})
		d.want(got, err, test.want)
	}
}

// waitingAlter tests a possible deadlock. An ALTER TABLE is waiting for the first connection's lock when a second
// connection asks for its own lock.
func waitingAlter(d database) {
	d.exec(large)
	t, other, done := d.open("table=t"), d.connect(), make(chan error, 1)
	_, err := t.conn.Exec(d.Context(), begin+"; LOCK TABLE t IN ACCESS SHARE MODE")
	must.OK(d.T, err)
	go func() { _, err := other.conn.Exec(d.Context(), "TRUNCATE t"); done <- err }()
	d.await("SELECT FROM pg_locks WHERE NOT granted")
	got, err := d.sum(t, nil, nil, nil)
	d.want(got, err, "5000 12502500")
	must.OK(d.T, <-done)
}

func changedColumns(d database) {
	d.exec("CREATE TABLE t (id int, price numeric(5, 2))")
	t := d.open("table=t")
	d.exec("ALTER TABLE t ALTER price TYPE numeric(5, 3)")
	got, err := d.sum(t, nil, nil, nil)
	d.want(got, err, "have changed since the job was planned")
}

func oddValues(d database) {
	for value, want := range map[string]string{
		"'NaN'::numeric(5, 2)": "NaN", "'{{1}}'::int[]": "2 dimensions", "'[0:1]={1,2}'::int[]": "first index is 0",
		"'294270-01-01'::timestamp": "after the year", "'3000000 hours'::interval": "million hours",
	} {
		got, err := d.sum(d.open("query=SELECT 1, "+value+" AS odd"), nil, nil, nil)
		d.want(got, err, want)
		d.want(got, err, `the column "odd"`)
	}
	d.exec("CREATE SEQUENCE s")
	got, err := d.sum(d.open("query=SELECT nextval('s')::int"), nil, nil, nil)
	d.want(got, err, "read-only transaction")
	_, err = Open(d.Context(), nil, Input{URL: d.url, Query: "SELECT 1) q; COMMIT; DROP SEQUENCE s; SELECT (1"})
	d.want("", err, "multiple commands")
	_, err = Open(d.Context(), nil, Input{URL: d.url, Query: "SELECT 1 WHERE 2 = $1"})
	d.want("", err, "the parameter $1")
}

// lateCommits commits a row after a job has already recorded a greater cursor value.
func lateCommits(d database) {
	defer func(usual time.Duration) { writersDeadline = usual }(writersDeadline)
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
		cursor, err := d.open(test.parameters).FindCursor(d.Context())
		must.OK(d.T, err)

		writersDeadline = 0
		got, err := d.sum(d.open(test.parameters), cursor, nil, nil)
		d.want(got, err, fmt.Sprint("the process ", late.conn.PgConn().PID()))

		writersDeadline = time.Hour
		younger := d.connect()
		// This transaction starts after the cursor was taken, so the job must not wait for it.
		younger.exec("BEGIN; INSERT INTO t VALUES (100)")
		got, err = d.sum(d.open(test.parameters), cursor, func(n *pb.Note) {
			if _, err := late.conn.Exec(d.Context(), test.after); err != nil || !note.WaitingForTransactions.Is(n) {
				d.Error(err, n)
			}
		}, nil)
		d.want(got, err, "2 3")
		younger.exec("ROLLBACK")
	}
}

func wrongCursors(d database) {
	d.exec(`CREATE TABLE t (a serial, b int GENERATED ALWAYS AS IDENTITY (CACHE 10), c int, d text NOT NULL); CREATE VIEW v AS TABLE t`)
	for parameters, want := range map[string]string{
		"table=t": "name it in the URL", "table=t&cursor=b": "out of order", "table=t&cursor=c": "allows NULL", "table=t&cursor=d": "has the type text",
		"table=t&cursor=e": "no column", "table=v&cursor=a": "allows NULL", "query=TABLE t": "rows of a query",
	} {
		_, err := d.open(parameters).FindCursor(d.Context())
		d.want("", err, want)
	}
}

func rowAboveSequence(d database) {
	d.exec("CREATE TABLE t (id serial); INSERT INTO t VALUES (DEFAULT), (999); CREATE USER guest PASSWORD 'a'; GRANT SELECT ON t TO guest")
	_, err := d.open("table=t").FindCursor(d.Context())
	d.want("", err, "setval('public.t_id_seq', 999)")

	// A user who may only read the table can still get the cursor. The cursor's identity includes the server's ID,
	// because different servers can have the same OIDs.
	var server string
	must.OK(d.T, d.conn.QueryRow(d.Context(), "SELECT system_identifier::text FROM pg_control_system()").Scan(&server))
	cursor, err := d.open("table=t&user=guest&password=a").FindCursor(d.Context())
	d.want(cursor.GetIdentity(), err, server)
}

// futureValues has a row from an hour ago, and rows in the future. The cursor must stop at the first.
func futureValues(d database) {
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
				cursor, err := d.open("table=t&cursor=" + column + session).FindCursor(d.Context())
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

// endOfSummer checks the hours in which Vienna's clocks go back from 03:00 to 02:00, at 01:00 UTC.
func endOfSummer(d database) {
	d.exec("ALTER DATABASE end_of_summer SET timezone = 'Europe/Vienna'")
	for utc, want := range map[string]string{
		"2025-10-25 23:30:07": "01:30:07", "2025-10-26 00:50:07": "02:00:00", "2025-10-26 01:10:07": "02:10:07", "2025-03-30 00:50:07": "01:50:07",
	} {
		got, err := d.open("query=SELECT 1").inDatabaseZone(d.Context(), fmt.Sprintf(localPresent, "timestamptz '"+utc+"Z'"))
		d.want(got, err, want)
	}
}

func trends(d database) {
	d.exec("CREATE TABLE t (day date NOT NULL)")
	for _, test := range []struct {
		values, after string
		want          Trend
	}{
		{"2001-01-02", "2001-01-01", Grown}, {"2001-01-01", "2001-01-01", Level}, {"", "2001-01-01", Level},
		{"2000-01-01", "2001-01-01", Fallen}, {"2000-01-01, infinity", "2001-01-01", Level}, {"2000-01-01, 9000-01-01", "9000-01-01", Ahead},
	} {
		d.exec("TRUNCATE t; INSERT INTO t SELECT unnest('{" + test.values + "}'::date[])")
		t := d.open("table=t&cursor=day")
		cursor, err := t.FindCursor(d.Context())
		must.OK(d.T, err)
		cursor.After = test.after
		if got, err := t.TrendOf(d.Context(), cursor); got != test.want {
			d.Errorf("%v: got %q, %v", test, got, err)
		}
	}
}

// rowSecurity expects the warning exactly where the user sees fewer rows than the administrator.
func rowSecurity(d database) {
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
		t := d.open(asETL + input)
		warning, err := t.RowSecurity(d.Context())
		must.OK(d.T, err)
		got, err := d.sum(t, nil, nil, nil)
		must.OK(d.T, err)
		if isPartial := got != "2 3"; note.RowSecurity.Is(warning) != isPartial {
			d.Errorf("%s gives %s, and the warning %v", input, got, warning)
		}
	}
	for _, input := range []string{"table=t", asETL + "table=private"} {
		if warning, err := d.open(input).RowSecurity(d.Context()); warning != nil || err != nil {
			d.Errorf("%s: %v, %v", input, warning, err)
		}
	}
}

func quotedNames(d database) {
	d.exec(`CREATE SCHEMA "Sales"; CREATE TABLE "Sales"."Order" AS SELECT 1; CREATE TABLE "Sales"."order" AS SELECT 2;
		CREATE TABLE "a.""b"" c" AS SELECT 3; CREATE TABLE "Ids" ("I.d" serial, "i.d" serial)`)
	for name, want := range map[string]string{`"Sales"."Order"`: "1 1", `sales."order"`: "1 2", `%22Sales%22.Order`: "1 1", `"a.""b"" c"`: "1 3"} {
		got, err := d.sum(d.open("table="+name), nil, nil, nil)
		d.want(got, err, want)
	}
	_, err := Open(d.Context(), nil, Input{URL: d.url, Table: `"ids"`})
	d.want("", err, "has no table or view")
	cursor, err := d.open(`table="Ids"&cursor="i.d"`).FindCursor(d.Context())
	d.want(cursor.GetColumn(), err, "i.d")
	_, err = d.open(`table="Ids"&cursor="I.D"`).FindCursor(d.Context())
	d.want("", err, `no column "I.D"`)
}

// timeouts checks that a timeout is final, and that a statement which an operator has cancelled is tried again.
func timeouts(d database) {
	for statements, wantFinal := range map[string]bool{
		"SET LOCAL statement_timeout = 1; SELECT pg_sleep(600)": true, "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(600)": false,
	} {
		_, err := d.connect().conn.Exec(d.Context(), statements)
		err = Describe("read", err)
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
		c := newColumn("c", "c", storedType{Element: oid, Modifier: 10<<16 + 2 + 4, Dimensions: int(dimensions % 3)})
		b := array.NewBuilder(memory.DefaultAllocator, reader.TypeOf(c.typ()))
		if c.appendValue(b, value) == nil && b.NewArray().Len() != 1 {
			t.Errorf("%q is not one value", value)
		}
	})
}
