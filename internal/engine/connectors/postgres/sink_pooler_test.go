package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/jackc/pgx/v5"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// newPooledDatabase creates a database whose defaults differ from all formats that Millrace needs. It returns the
// database's URL behind a new PgBouncer with the given settings.
func newPooledDatabase(t *testing.T, db *TableSink, settings string) string {
	pooler, err := testservers.StartPgBouncer(&testservers.Server{Address: fmt.Sprint("127.0.0.1:", db.conn.Config().Port)}, settings)
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	must.OK(t, err)
	t.Cleanup(func() { must.OK(t, pooler.Close()) })
	must.OK(t, db.execf(t.Context(), "CREATE DATABASE %s", db.writerID))
	for _, setting := range []string{"IntervalStyle = iso_8601", "DateStyle = 'SQL, DMY'", "extra_float_digits = -5", "array_nulls = off"} {
		must.OK(t, db.execf(t.Context(), "ALTER DATABASE %s SET %s", db.writerID, setting))
	}
	return "postgres://postgres@" + pooler.Address + "/" + db.writerID
}

// queryAsOtherClient runs a query as another client of the database, on a new connection.
func queryAsOtherClient(t *testing.T, url, sql string) []string {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), url+"?default_query_exec_mode=exec")
	must.OK(t, err)
	defer conn.Close(context.Background())
	rows, _ := conn.Query(t.Context(), sql) // any error is reported by rows
	values, err := pgx.CollectRows(rows, pgx.RowTo[string])
	must.OK(t, err)
	return values
}

func openInput(t *testing.T, url string) *pg.Table {
	table, err := pg.Open(t.Context(), nil, pg.ParseInput(url))
	must.OK(t, err)
	return table
}

// readFirstColumn reads a table or a query, and returns the values of its first column as text.
func readFirstColumn(t *testing.T, url string) (values string) {
	table := openInput(t, url)
	defer table.Close()
	for batch, err := range table.Read(t.Context(), table.Columns(), "", nil, nil) {
		must.OK(t, err)
		for row := range int(batch.NumRows()) {
			values += batch.Column(0).ValueStr(row)
		}
	}
	return values
}

// maxCursorValue returns the greatest value of an incremental job's cursor column.
func maxCursorValue(t *testing.T, url string) string {
	table := openInput(t, url)
	defer table.Close()
	cursor, err := table.CaptureCursor(t.Context())
	must.OK(t, err)
	return cursor.GetUntil()
}

// All clients share the pooler's only server connection, so each of them would see a setting that a job has left.
func testLeavesNoStateInPooler(t *testing.T, db *TableSink) {
	url := newPooledDatabase(t, db, "")
	const state = `SELECT concat(interval '1 day') UNION ALL SELECT concat(name, '=', setting) FROM pg_settings
		UNION ALL SELECT statement FROM pg_prepared_statements UNION ALL SELECT 'a lock' FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()`
	queryAsOtherClient(t, url, "CREATE TABLE ids (id serial)")
	before := queryAsOtherClient(t, url, state)
	if before[0] != "P1D" {
		t.Fatalf("the database shows the interval %s", before[0])
	}
	wantNoChange := func(action string) {
		t.Helper()
		left := slices.DeleteFunc(queryAsOtherClient(t, url, state), func(s string) bool { return slices.Contains(before, s) })
		if len(left) > 0 {
			t.Errorf("%s leaves %q", action, left)
		}
	}
	one := singleRowBatch(t, `{"n": 1}`, arrow.Field{Name: "n", Type: arrow.PrimitiveTypes.Int32})
	must.OK(t, runJob(t, nil, newJobContext(&pb.PostgresSink{Url: url, Table: "x"}, "job"), one))
	wantNoChange("a job")
	wantError(t, runJob(t, nil, newJobContext(&pb.PostgresSink{Url: url, Table: "x"}, "job"), one), "is not empty")
	wantNoChange("a failed job")
	must.OK(t, runStream(t, nil, newJobContext(&pb.PostgresSink{Url: url, Table: "y", Key: []string{"n"}}, "stream"), one, nil))
	wantNoChange("a stream")
	must.OK(t, stageIncrementalJob(t, newBookmarks(), newTestSink(&pb.PostgresSink{Url: url, Table: "z"}, ""), "a")())
	wantNoChange("an incremental job")
	maxCursorValue(t, url+"?table=ids")
	wantNoChange("finding a cursor")
	readFirstColumn(t, url+"?table=x")
	wantNoChange("reading")
}

// The pooler gives each transaction a new server connection, which has only the database's defaults.
func testSurvivesPoolerReconnects(t *testing.T, db *TableSink) {
	url := newPooledDatabase(t, db, "server_lifetime = 0")
	const settings = `concat_ws(' ', interval '1 day', date '2001-02-03', 1 / 3::float8, current_setting('array_nulls'),
		current_setting('tcp_keepalives_idle'), current_setting('tcp_keepalives_interval'), current_setting('tcp_keepalives_count'))`
	const want = "1 day 2001-02-03 0.3333333333333333 on 10 5 3"
	// The domain checks the settings in each statement that converts a value, such as the COPY to a staging table.
	queryAsOtherClient(t, url, "CREATE DOMAIN checked AS text CHECK ("+settings+" = '"+want+"')")
	queryAsOtherClient(t, url, "CREATE TABLE t (v checked UNIQUE, words text[], seen text DEFAULT "+settings+", day date NOT NULL DEFAULT '2001-02-03')")
	fields := []arrow.Field{{Name: "v", Type: arrow.BinaryTypes.String}, {Name: "words", Type: arrow.ListOf(arrow.BinaryTypes.String)}}
	to := &pb.PostgresSink{Url: url, Table: "t", Key: []string{"v"}}
	must.OK(t, runJob(t, nil, newJobContext(to, "job"), singleRowBatch(t, `{"v": "job", "words": [null]}`, fields...)))
	must.OK(t, runStream(t, nil, newJobContext(to, "stream"), singleRowBatch(t, `{"v": "stream", "words": [null]}`, fields...), nil))
	if got := queryAsOtherClient(t, url, "SELECT seen FROM t WHERE words[1] IS NULL"); !slices.Equal(got, []string{want, want}) {
		t.Errorf("writing: got %q, want %q twice", got, want)
	}
	if got := readFirstColumn(t, url+"?query=SELECT "+settings+", '{NULL}'::int[]"); got != want {
		t.Errorf("reading: got %q, want %q", got, want)
	}
	if got := maxCursorValue(t, url+"?table=t&cursor=day"); got != "2001-02-03" {
		t.Errorf("the cursor is %q", got)
	}
}
