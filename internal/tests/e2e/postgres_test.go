package e2e

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/tests/testservers"
)

// postgresSchema is a PostgreSQL schema that belongs to one test.
type postgresSchema struct {
	*testEnv
	server, name string
	conn         *pgconn.PgConn
}

const tablePassword = "s3cr3t-w0rd"

func TestPostgres_JobsWriteTablesAtomically(t *testing.T) {
	needSQL(t)
	t.Parallel()
	server := startServerForTest(t, testservers.StartPostgres)
	for name, test := range map[string]func(*postgresSchema){
		"modes": testTableModes, "types": testTableTypes, "restart": testTableTypeWidening, "faults": testTableFailedJob, "kills": testTableKilledCommit, "fleet": testTableOnCluster,
		"retries": testTableRetries,
	} {
		t.Run(name, func(t *testing.T) {
			s := &postgresSchema{testEnv: newLongEnv(t, map[string]string{"a.csv": "k,n\na,1\nb,2\n", "b.csv": "k,n\na,3\na,4\n"}), server: server.Address, name: name}
			var err error
			if s.conn, err = pgconn.Connect(t.Context(), "postgres://postgres@"+s.server+"/postgres?search_path="+name); err != nil {
				t.Fatal(err)
			}
			defer s.conn.Close(t.Context())
			s.query("CREATE SCHEMA " + name)
			test(s)
			s.wantRows(stagingTables, "")
		})
	}
}

const stagingTables = "SELECT tablename FROM pg_tables WHERE schemaname = current_schema AND starts_with(tablename, '_millrace')"

// url returns the URL of a table in the schema. The address is that of the server or of a proxy.
func (s *postgresSchema) url(address, table string) string {
	return fmt.Sprintf("postgres://postgres@%s/postgres?sslmode=disable&table=%s.%s", address, s.name, table)
}

func (s *postgresSchema) runIntoTable(table string, args ...string) runResult {
	return s.run(append([]string{"run", "-o", s.url(s.server, table)}, args...)...)
}

// query runs SQL statements, and returns the rows of the last statement, separated by spaces.
func (s *postgresSchema) query(sql string) string {
	s.Helper()
	results, err := s.conn.Exec(s.Context(), sql).ReadAll()
	if err != nil {
		s.Fatalf("%s: %v", sql, err)
	}
	var rows []string
	for _, row := range results[len(results)-1].Rows {
		rows = append(rows, string(bytes.Join(row, []byte("|"))))
	}
	return strings.Join(rows, " ")
}

func (s *postgresSchema) wantRows(sql, want string) {
	s.Helper()
	if got := s.query(sql); got != want {
		s.Errorf("%s:\n got %s\nwant %s", sql, got, want)
	}
}

// startTripwireProxy starts a proxy for the database, and returns its address. The proxy waits until clients have sent all
// the given texts, in order. It then withholds the server's answer to the last text, calls the function trip, and
// closes that connection.
func (s *postgresSchema) startTripwireProxy(trip func(), texts ...string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		s.Fatal(err)
	}
	s.Cleanup(func() { listener.Close() })
	var lock sync.Mutex
	isLast := func(sent []byte) bool {
		lock.Lock()
		defer lock.Unlock()
		if len(texts) == 0 || !bytes.Contains(sent, []byte(texts[0])) {
			return false
		}
		texts = texts[1:]
		return len(texts) == 0
	}
	serve := func(client net.Conn) {
		defer client.Close()
		server, err := net.Dial("tcp", s.server)
		if err != nil {
			return
		}
		tripped := make(chan struct{})
		go func() {
			defer server.Close()
			relay(server, client, func(sent []byte) bool {
				if isLast(sent) {
					close(tripped)
				}
				return true
			})
		}()
		relay(client, server, func([]byte) bool {
			select {
			case <-tripped:
				trip()
				return false
			default:
				return true
			}
		})
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go serve(client)
		}
	}()
	return listener.Addr().String()
}

// relay copies data until a connection ends, or until the callback returns false for a chunk.
func relay(to io.Writer, from io.Reader, passes func([]byte) bool) {
	for buffer := make([]byte, 64<<10); ; {
		n, err := from.Read(buffer)
		if err != nil || !passes(buffer[:n]) {
			return
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

func testTableModes(s *postgresSchema) {
	s.wantSuccess(s.runIntoTable("t", "FROM input WHERE n > 9", "a.csv"), "", "wrote 0 rows")
	s.wantRows("SELECT k, n FROM t", "")
	s.wantSuccess(s.runIntoTable("t", "FROM input", "a.csv"), "", "wrote 2 rows to the table modes.t")
	s.wantFailure(s.runIntoTable("t", "FROM input", "b.csv"), "is not empty", "--append", "--overwrite, which deletes")
	s.wantSuccess(s.runIntoTable("t", "-q", "SELECT n, k FROM input", "b.csv", "--append"), "")
	s.wantRows("TABLE t ORDER BY n", "a|1 b|2 a|3 a|4")
	s.wantSuccess(s.runIntoTable("t", "-q", "FROM input", "b.csv", "--overwrite"), "")
	s.wantRows("TABLE t ORDER BY n", "a|3 a|4")
	s.wantFailure(s.runIntoTable("t", "FROM input", "*.csv", "--store", "store"), "the table modes.t is not empty", "--incremental", "--overwrite")
	s.wantSuccess(s.runIntoTable("t", "FROM input", "*.csv", "--store", "store", "--incremental", "--overwrite"), "", "wrote 4 rows")
	s.wantRows("TABLE t ORDER BY n", "a|1 b|2 a|3 a|4")
	s.wantSuccess(s.runIntoTable("keyed&key=k", "-q", "FROM input", "a.csv"), "")
	s.wantSuccess(s.runIntoTable("keyed&key=k", "-q", "FROM input", "*.csv", "--batch", "1files"), "")
	s.wantRows("TABLE keyed ORDER BY k", "a|4 b|2")
}

// Each value is written as a literal in DuckDB's SQL. The value that arrives in the table must equal the value
// that PostgreSQL parses from the same literal.
func testTableTypes(s *postgresSchema) {
	values := [][3]string{
		{"true", "BOOLEAN", "boolean"}, {"-128", "TINYINT", "smallint"}, {"-9223372036854775808", "BIGINT", "bigint"},
		{"18446744073709551615", "UBIGINT", "numeric"}, {"-1234567890123456789012345", "HUGEINT", "numeric"}, {"-0.050", "DECIMAL(30,3)", "numeric"},
		{"0.1", "FLOAT", "real"}, {"1.7976931348623157e308", "DOUBLE", "float8"}, {"NaN", "DOUBLE", "float8"}, {"-Infinity", "DOUBLE", "float8"},
		{"", "VARCHAR", "text"}, {"ü\t\\N\n\\.", "VARCHAR", "text"}, {`\x00`, "BLOB", "bytea"},
		{"2026-02-28", "DATE", "date"}, {"infinity", "DATE", "date"}, {"0044-03-15 (BC)", "DATE", "date"}, {"23:59:59.999999", "TIME", "time"},
		{"2026-01-01 01:02:03.456789", "TIMESTAMP", "timestamp"}, {"2026-07-01 01:02:03+05:30", "TIMESTAMPTZ", "timestamptz"},
		{"-14 months 3 days -4 microseconds", "INTERVAL", "interval"}, {"01:02:03+05:30", "TIMETZ", "timetz"},
		{"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "UUID", "uuid"}, {`{"a": [1]}`, "JSON", "jsonb"}, {"b", "ENUM('a', 'b')", "text"},
		{"[1, null]", "INT[]", "jsonb"}, {`{"a": 1}`, "STRUCT(a INT)", "jsonb"},
	}
	var items []string
	for i, v := range values {
		items = append(items, fmt.Sprintf("CAST(if(n = 1, '%s', NULL) AS %s) AS c%d", v[0], v[1], i))
	}
	s.wantSuccess(s.runIntoTable("t", "-q", "SELECT "+strings.Join(items, ", ")+" FROM input", "a.csv"), "")
	for i, v := range values {
		want := s.query(fmt.Sprintf("SELECT c, pg_typeof(c) FROM CAST('%s' AS %s) c", v[0], v[2]))
		s.wantRows(fmt.Sprintf("SELECT c%d, pg_typeof(c%[1]d) FROM t WHERE c%[1]d IS NOT NULL", i), want)
	}
}

// A value late in the input needs a wider column type, after the first batches have already been staged.
func testTableTypeWidening(s *postgresSchema) {
	const query = "FROM input WHERE id = 2"
	s.write("z.csv", "id,zip\n"+strings.Repeat("1,12345\n", 900_000)+"2,01234\n"+strings.Repeat("1,12345\n", 50_000))
	s.wantSuccess(s.runIntoTable("z", query, "z.csv", "--batch", "1/4", "--slots", "1"), "", "started again")
	s.wantRows("SELECT zip, pg_typeof(zip) FROM z", "01234|text")
	s.query("CREATE TABLE n (id int, zip bigint)")
	s.wantFailure(s.runIntoTable("n", query, "z.csv", "--keep", "0"), `would change "01234" to "1234"`)
	s.wantSuccess(s.runIntoTable("n", "-q", "SELECT CAST('01234' AS INT) AS zip"), "")
	s.wantRows("SELECT zip FROM n", "1234")
}

// A job that fails leaves the table unchanged, even if the job was meant to overwrite the table.
func testTableFailedJob(s *postgresSchema) {
	s.query("CREATE TABLE t (id serial, k text UNIQUE, n int); INSERT INTO t (k) VALUES ('old')")
	for query, said := range map[string]string{
		"FROM input":                "Key (k)=(a) already exists",
		"SELECT k AS n FROM input":  "column n: invalid input syntax for type integer",
		"SELECT k AS kk FROM input": `has no column "kk"`,
		"SELECT if(n = 4, error('late'), n) AS n FROM input": "late",
	} {
		s.wantFailure(s.runIntoTable("t", query, "*.csv", "--overwrite", "--batch", "1files", "--keep", "0"), said)
	}
	s.wantFailure(s.runIntoTable("t&key=n", "FROM input", "a.csv"), "CREATE UNIQUE INDEX")
	s.wantRows("TABLE t", "1|old|")
}

// These texts identify requests to the database. The first appears in the first statement of a job's commit, and
// the second in every COMMIT.
const (
	receiptStatement = "WHERE marker ="
	commitStatement  = "commit\x00"
)

// The process is killed after each step of the commit. Running the same command again finishes the job.
func testTableKilledCommit(s *postgresSchema) {
	const before, after = "old|0", "old|0 a|1 b|2 a|3 a|4"
	s.query("CREATE TABLE t (k text, n int)")
	for _, step := range []struct {
		texts []string
		rows  string
	}{
		{[]string{"COMMENT ON", commitStatement}, before}, {[]string{"ALTER TABLE"}, before}, {[]string{"COPY ", "COPY "}, before},
		{[]string{receiptStatement}, before}, {[]string{receiptStatement, "INSERT INTO"}, before},
		{[]string{receiptStatement, commitStatement}, after}, {[]string{"DROP TABLE"}, after},
	} {
		s.query("DELETE FROM t; INSERT INTO t VALUES ('old', 0)")
		started := make(chan *os.Process, 1)
		proxy := s.startTripwireProxy(func() { _ = (<-started).Kill() }, step.texts...)
		args := []string{"run", "--store", "store", "--key", fmt.Sprintf("%q", step.texts), "FROM input", "*.csv", "--batch", "1files", "--append", "-o", s.url(proxy, "t")}
		cmd := s.command(args...)
		if err := cmd.Start(); err != nil {
			s.Fatal(err)
		}
		if started <- cmd.Process; cmd.Wait() == nil {
			s.Fatalf("the run has not sent %q", step.texts)
		}
		s.wantRows("TABLE t ORDER BY n", step.rows)
		s.wantSuccess(s.run(args...), "", "wrote 4 rows")
		s.wantRows("TABLE t ORDER BY n", after)
	}
}

// On a cluster, the database password comes from the worker. The worker loses the answer to its COMMIT, and a
// later retry adds the row for a dead letter.
func testTableOnCluster(s *postgresSchema) {
	s.query("CREATE ROLE guarded LOGIN PASSWORD '" + tablePassword + "'; GRANT ALL ON SCHEMA fleet TO guarded")
	proxy := s.startTripwireProxy(func() {}, receiptStatement, commitStatement)
	url := strings.Replace(s.url(proxy, "t"), "postgres@", "guarded@", 1)
	s.extraEnv = append(s.extraEnv, "DB="+tablePassword, "PGPASSWORD="+tablePassword)
	c := s.newCluster(0)
	c.startRestrictedWorker(millraceBinary, "w1", "--data-root", c.dir, "--allow-command", "cat", "--allow-connect", proxy+"=DB", "--allow-connect", s.server)
	s.wantFailure(c.submitAndWait("FROM input", "a.csv", "-o", s.url("127.0.0.1:1", "t")), "--allow-connect 127.0.0.1:1")
	s.wantFailure(c.submitAndWait("FROM input", "a.csv", "-o", strings.Replace(url, proxy, s.server, 1)), "password authentication failed")

	s.write("x", "first\n")
	id := c.submitAsync("-o", url, "--overwrite", "--retries", "1", "--command", "cat {}", ":::", s.path("x"), s.path("y"))
	c.eventually("the job ends", func() bool { return c.job(id).Ended != nil })
	s.wantRows("TABLE t", "first")
	s.write("y", "second\n")
	c.run("retry", id)
	c.awaitJobEnd(id, "done")
	s.wantRows("TABLE t ORDER BY 1", "first second")
	if strings.Contains(c.logs(), tablePassword) {
		s.Error("the password is in a log")
	}
}

// wantRewriteRefused checks that a retry is refused if it would have to replace a row. The test's job dead-letters one
// record, and writes one row whose column k has the value x.
func (w *testEnv) wantRewriteRefused(sink, reason string) {
	w.Helper()
	w.write("xy.txt", "x\ny\n")
	w.write("rewrite.yaml", "source: {files: [xy.txt], format: lines}\nsink: "+sink+
		"\nstages: [{command: \"awk '/y/ { exit 3 } 1'\"}, {sql: SELECT max(line) AS k FROM input}]\n")
	args := []string{"run", "rewrite.yaml", "--store", w.TempDir(), "--key=k", "--batch=1/1", "--retries", "0", "--max-bad", "1"}
	w.wantSuccess(w.run(args...), "", "wrote 1 row")
	w.wantFailure(w.run(args...), reason)
}

func testTableRetries(s *postgresSchema) {
	s.wantRewriteRefused("{postgres: {url: '"+s.url(s.server, "t")+"', if_exists: append}}", "shared table without a key")
	s.wantRows("TABLE t", "x")
	s.query("TRUNCATE t; CREATE VIEW v AS TABLE t")
	s.wantRewriteRefused("{postgres: {url: '"+s.url(s.server, "v")+"'}}", "it is a view")

	for table, flags := range map[string][]string{"plain": {"--key=k"}, "incremental": {"--incremental"}} {
		// The record y fails in the first run and in the first retry. Only the second retry adds its row.
		for i, bad := range []string{"y", "y", "none"} {
			s.extraEnv = append(s.extraEnv, "BAD="+bad)
			if table == "incremental" && i > 0 {
				s.run("retry", "--store", table)
				continue
			}
			s.runIntoTable(table, append(flags, "xy.txt", "--store", table, "--batch=1/1", "--retries", "0", "--max-bad", "1", "--columns", "line VARCHAR",
				"--command", `awk '$0 == ENVIRON["BAD"] { exit 3 } 1'`)...)
		}
		s.wantRows("TABLE "+table, "x y")
	}

	s.write("z.txt", "z\n")
	failsOnZ := []string{"xy.txt", "z.txt", "--store", "runs", "--overwrite", "--columns", "line VARCHAR", "--command", "grep x"}
	s.wantFailure(s.runIntoTable("plain", failsOnZ...), "would replace existing output")
	s.wantRows("TABLE plain", "x y")
	s.wantSuccess(s.run("retry", "--store", "runs", "--max-bad", "1"), "", "1 invocation failed")
	s.wantRows("TABLE plain", "x")
	s.wantFailure(s.runIntoTable("fresh", failsOnZ...), "1 invocation failed")
	s.wantRows("TABLE fresh", "x")

	s.wantSuccess(s.runIntoTable("j", `SELECT '{"a": 1, "a": 2}'::JSON j`), "", "equal keys")
	s.query("ALTER TABLE millrace_commits DROP transactions")
	s.wantFailure(s.runIntoTable("u", "SELECT 1 n"), "another version")
}
