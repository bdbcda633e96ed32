//go:build linux && cgo

package tables

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// This file tests PostgreSQL as an input, with psql as the reference. The subtests share a server, but each has its own
// database.

// postgresFixture is a user with a database of their own.
type postgresFixture struct {
	snapshotFixture
	serverAddress, databaseURL string
}

func TestPostgresInput_MatchesPsql(t *testing.T) {
	u := newTestUser(t)
	server, err := testservers.StartPostgres()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	}
	must.OK(u, err)
	t.Cleanup(func() { server.Close() })

	url := "postgres://postgres@" + server.Address + "/"
	for name, test := range map[string]func(postgresFixture){
		"types": postgresFixture.testTypeRoundTrip, "filters": postgresFixture.testPredicatePushdown,
		"steps": postgresFixture.testJoinsAndPrograms, "retried": postgresFixture.testRetryUsesOriginalRows,
		"incremental": postgresFixture.testIncrementalCursor, "cluster": postgresFixture.testSnapshotAfterWorkerKill,
		"guide": postgresFixture.testGuideCommands, "future": postgresFixture.testFutureCursorValues,
	} {
		t.Run(name, func(t *testing.T) {
			c := postgresFixture{snapshotFixture{testUser: newTestUser(t)}, server.Address, url + "postgres"}
			c.runPsql("CREATE DATABASE " + name)
			c.databaseURL = url + name
			test(c)
		})
	}
}

// runPsql runs statements, and returns the last one's rows as sorted lines of CSV.
func (f postgresFixture) runPsql(statements string) string {
	f.Helper()
	return sortedLines(f.mustRun(f.programCommand("psql", "-qXt", "--csv", "-v", "ON_ERROR_STOP=1", "-c", statements,
		f.databaseURL)).stdout)
}

func sortedLines(text string) string {
	return strings.Join(slices.Sorted(strings.Lines(text)), "")
}

func (f postgresFixture) tableURL(name string) string { return f.databaseURL + "?table=" + name }

// expectSameRowsAsPsql runs a job, and checks that its rows equal the result of a query in psql. It returns the job's
// messages.
func (f postgresFixture) expectSameRowsAsPsql(query string, args ...string) string {
	f.Helper()
	e := f.mustRun(f.millraceCommand(args...))
	if _, rows, _ := strings.Cut(e.stdout, "\n"); sortedLines(rows) != f.runPsql(query) {
		f.Errorf("%q gives\n%.1000s\nbut psql gives\n%.1000s", args, sortedLines(rows), f.runPsql(query))
	}
	return e.stderr
}

// testTypeRoundTrip copies a table with many types to Parquet and back, which must preserve every value.
func (f postgresFixture) testTypeRoundTrip() {
	types, err := os.ReadFile("testdata/types.sql")
	must.OK(f, err)
	f.runPsql(string(types) + "CREATE TABLE same (LIKE types)")
	log := f.mustRun(f.millraceCommand("run", "FROM input", f.tableURL("types"), "-o", "types.parquet")).stderr
	f.runMillrace("run", "FROM input", "types.parquet", "-o", f.tableURL("same"))
	if got, want := f.runPsql("TABLE same"), f.runPsql("TABLE types"); got != want {
		f.Errorf("the rows came back as\n%s\nbut were\n%s", got, want)
	}

	// Write the data to a new table. Each column's type must be in the same category as the original type, except
	// that an array becomes jsonb. A note must report any other change of type.
	f.runMillrace("run", "FROM input", "types.parquet", "-o", f.tableURL("created"))
	for column := range strings.FieldsSeq(f.runPsql(`
		SELECT a.attname FROM pg_attribute a JOIN pg_type at ON at.oid = a.atttypid JOIN pg_attribute b USING (attname) JOIN pg_type bt ON bt.oid = b.atttypid
		WHERE a.attrelid = 'types'::regclass AND b.attrelid = 'created'::regclass AND at.typcategory NOT IN (bt.typcategory, 'A')`)) {
		if !strings.Contains(log, `the column "`+column+`" has the type`) {
			f.Errorf("the column %s has another type, without a note:\n%s", column, log)
		}
	}

	f.expectFailure(`"free" has the type numeric`, "run", "SELECT sum(free) FROM input", f.tableURL("types"))
	f.expectFailure(`"span" can't be written`, "run", "FROM input",
		f.databaseURL+"?query=SELECT interval '-1 microsecond' AS span", "-o", "span.parquet")
}

const createOrdersSQL = `
	CREATE COLLATION other (provider = icu, locale = 'en');
	CREATE TABLE orders AS SELECT i AS id, (i % 7)::smallint AS shop, nullif(i % 3, 2) = 0 AS paid, date '2026-01-01' + i AS day,
		time '23:00' + i * interval '1.000001 min' AS clock, timestamptz '2026-03-29 00:00+00' + i * interval '1.000001 min' AS placed,
		(ARRAY['a', 'B', 'é', 'it''s', NULL])[i % 5 + 1] COLLATE other AS name, (i / 4.0)::numeric(6, 2) AS price FROM generate_series(1, 100) i;
	CREATE TABLE "Shops" AS SELECT i AS shop, 'shop ' || i AS title FROM generate_series(0, 5) i;`

// testPredicatePushdown checks each condition's result, and whether the database evaluates the condition. The number of
// records that the job reads shows where it was evaluated.
func (f postgresFixture) testPredicatePushdown() {
	f.runPsql(createOrdersSQL)
	for condition, inDatabase := range map[string]bool{
		"id > 90 AND id <> 95": true, "shop IN (1, 5)": true, "paid": true, "NOT paid": true, "paid = false": true,
		"day BETWEEN '2026-01-10' AND '2026-01-12'": true, "clock <= '00:03:00.000063'": true,
		"placed >= '2026-03-29 03:30:00.000090+02'": true,
		"name = 'it''s'": true, "name IS NULL": true,
		"name > 'a'": false, "price < 1.5": false, "id = 1 OR shop = 2": false, "day < '-infinity' OR id % 50 = 0": false,
	} {
		binary := strings.ReplaceAll(condition, "name >", `name COLLATE "C" >`)
		log := f.expectSameRowsAsPsql("SELECT id FROM orders WHERE "+binary, "run", "SELECT id FROM input WHERE "+condition,
			f.tableURL("orders"))
		if sentAll := strings.Contains(log, ": 100 records"); sentAll == inDatabase {
			f.Errorf("%s should run in the database: %v\n%s", condition, inDatabase, log)
		}
	}

	// Reading the column `fails` is an error, which shows whether a job selects only the columns that it needs.
	f.runPsql("CREATE VIEW guarded AS SELECT id, 1 / (id - 5) AS fails FROM orders")
	f.expectSameRowsAsPsql("SELECT sum(id) FROM orders", "run", "SELECT sum(id) FROM input", f.tableURL("guarded"))
	f.expectFailure("division by zero", "run", "FROM input", f.tableURL("guarded"))
}

// testJoinsAndPrograms uses tables in joins and as the input of programs, and checks the errors for unsupported uses.
func (f postgresFixture) testJoinsAndPrograms() {
	f.runPsql(createOrdersSQL)
	const join = `SELECT title, sum(price) FROM orders JOIN "Shops" USING (shop) WHERE id > 10 GROUP BY 1`
	f.writeFile("shops.csv", "shop,title\n"+f.runPsql(`TABLE "Shops"`))
	f.expectSameRowsAsPsql(join, "run", join, "--table", "orders="+f.tableURL("orders"), "--table", "Shops="+f.tableURL("public.shops"))
	f.expectSameRowsAsPsql(join, "run", strings.Replace(join, `"Shops"`, "input", 1), "shops.csv", "--table",
		"orders="+f.tableURL("orders"), "--partitions", "3")
	f.expectSameRowsAsPsql(join, "run", strings.NewReplacer("orders", "'"+f.tableURL("orders")+"'", `"Shops"`, "'shops.csv'").Replace(join))

	const twice = "SELECT a.id, b.name FROM orders a JOIN orders b ON a.id = b.shop WHERE a.id < 3 AND b.id > 50"
	f.expectSameRowsAsPsql(twice, "run", strings.ReplaceAll(twice, "orders", "input"), f.tableURL("orders"))
	f.expectSameRowsAsPsql("SELECT count(*) FROM orders WHERE id > 3", "run", "--table", "o="+f.tableURL("orders"),
		"--sql", "SELECT id FROM o WHERE id = 3", "--sql", "SELECT count(*) FROM o WHERE id > (FROM input)")
	f.expectSameRowsAsPsql("SELECT name FROM orders WHERE name LIKE '%ab' OR id < 4", "run", "FROM input",
		f.databaseURL+"?query=SELECT name FROM orders WHERE name LIKE '%ab' OR id < 4;")

	inTokyo := []string{"--time-zone", "Asia/Tokyo", f.tableURL("orders")}
	if copied, queried := f.runMillrace(append([]string{"run", "FROM input"}, inTokyo...)...),
		f.runMillrace(append([]string{"run", "FROM input LIMIT 100"}, inTokyo...)...); copied != queried {
		f.Errorf("a plain copy gives\n%.300s\nbut a query gives\n%.300s", copied, queried)
	}
	f.expectColumnValues("100", "run", "--command", "wc -l", "--sql", "SELECT line::INT - 1 AS n FROM input", f.tableURL("orders"))
	f.expectColumnValues("0 1 2 3 4 5", "run", "--each-line", "--command", "echo {shop}", "--sql", "FROM input ORDER BY ALL",
		f.tableURL("shops"))

	if got := f.runMillrace("describe", f.tableURL("orders")); !strings.HasPrefix(got, "format   postgres\n") {
		f.Errorf("describe prints\n%s", got)
	}
	f.expectFailure("has no table or view order:", "run", "FROM input", f.tableURL("order"))
	f.expectFailure("has a password", "run", "FROM input", "postgres://me:secret@db/shop?table=t")
	f.expectFailure("PGPASSWORD", "run", "FROM 'postgres://me:secret@db/shop?table=t'")
	f.expectFailure("a stream can't read", "run", "--follow", "FROM input", f.tableURL("orders"))
	f.expectFailure("has no files", "run", "--command", "wc -c {}", f.tableURL("orders"))
	f.expectFailure("can't get it beside its input", "run", "--table", "t="+f.tableURL("orders"), "--command", "cat", "shops.csv")
}

// testGuideCommands runs the commands in docs/guides/locations.md#read-and-write-postgresql. Each code block runs in
// its own folder.
func (f postgresFixture) testGuideCommands() {
	f.runPsql(`CREATE TABLE orders (id serial, note text, updated_at timestamptz NOT NULL DEFAULT now()); INSERT INTO orders (note) VALUES ('a gift');
		CREATE TABLE users AS SELECT 1 AS user_id, 'AT' AS country; CREATE SCHEMA reports`)
	page, err := os.ReadFile("../../../docs/guides/locations.md")
	must.OK(f, err)
	_, section, _ := strings.Cut(string(page), "\n## Read and write PostgreSQL\n")
	section, _, _ = strings.Cut(section, "\n## ")
	text := strings.NewReplacer("postgres://me@db/shop", f.databaseURL, "postgres://me@reports/shop?table=",
		f.tableURL("reports."), "\nmillrace run", "\n$0 run").Replace(section)
	for i, block := range regexp.MustCompile("(?s)```sh\n(\\$0 run.*?)```").FindAllStringSubmatch(text, -1) {
		f.writeFile(fmt.Sprint(i, "/clicks/a.json"), `{"user_id": 1}`)
		f.mustRun(f.programCommand("sh", "-ec", fmt.Sprint("cd ", i, "\n", block[1]), f.millraceCommand().Path))
	}
	f.expectSameRowsAsPsql("SELECT id, note FROM orders", "run", "SELECT id, note FROM input", f.tableURL("reports.orders"))
}

// testRetryUsesOriginalRows changes a table between a job and its retry.
func (f postgresFixture) testRetryUsesOriginalRows() {
	f.runPsql("CREATE TABLE t AS SELECT generate_series(1, 3) AS id")
	f.writeFile("needs.py", "import os\ndef token(row):\n    assert row['id'] != 2 or os.environ['TOKEN']\n    return row\n")
	f.expectWarning("millrace retry", "run", "--retries", "0", "--max-bad", "1", "--python", "needs.py:token",
		f.tableURL("t"), "-o", "out/")
	f.runPsql("UPDATE t SET id = id + 10")
	f.runMillrace("retry", "--env", "TOKEN=1")
	f.expectColumnValues("1 2 3", "run", "SELECT id FROM input ORDER BY id", "out")
}

// testIncrementalCursor checks that incremental jobs find new and updated rows through a cursor column, and notice when
// the table was rolled back or replaced.
func (f postgresFixture) testIncrementalCursor() {
	f.runPsql("CREATE TABLE t (id bigint GENERATED BY DEFAULT AS IDENTITY, n int, changed date NOT NULL DEFAULT '2026-01-01')")
	run := func(kind *note.Kind, args ...string) {
		f.Helper()
		e := f.mustRun(f.millraceCommand(append([]string{"run", "--incremental", "--events=events"}, args...)...))
		if events, _ := os.ReadFile(f.path("events")); kind != nil && !strings.Contains(string(events), kind.Name) {
			f.Errorf("%q lacks the note %s:\n%s", args, kind.Name, e.stderr)
		}
	}

	rows, totals := []string{"SELECT id, n FROM input", f.tableURL("t"), "-o", "rows/"},
		[]string{"SELECT sum(n) FROM '" + f.tableURL("t") + "'", "-o", "totals/"}
	run(note.NothingNew, rows...)
	for _, kind := range []*note.Kind{note.UnseenChanges, nil} {
		f.runPsql("INSERT INTO t (n) VALUES (1), (2)")
		run(kind, rows...)
		run(kind, totals...)
		run(note.NothingNew, rows...)
		f.expectSameRowsAsPsql("SELECT id, n FROM t", "run", "FROM input", "rows")
		f.expectSameRowsAsPsql("SELECT sum(n) FROM t", "run", "FROM input", "totals")
	}

	byDay := []string{"SELECT id, n FROM input", f.tableURL("t&cursor=changed"), "-o"}
	f.expectFailure("with a key", append([]string{"run", "--incremental"}, append(byDay, "days/")...)...)
	f.expectFailure("count twice", "run", "--incremental", "SELECT n, count(*) c FROM input GROUP BY n",
		f.tableURL("t&cursor=changed"), "-o", f.tableURL("counts&key=n"))
	for _, change := range []string{"SELECT", "INSERT INTO t (n) VALUES (3)",
		"UPDATE t SET n = 4, changed = '9999-01-01' WHERE id = 1", "UPDATE t SET n = 5, changed = '2026-01-02' WHERE id = 2"} {
		f.runPsql(change)
		run(nil, append(byDay, f.tableURL("copy&key=id"))...)
		f.expectSameRowsAsPsql("SELECT id, n FROM t", "run", "FROM input", f.tableURL("copy"))
	}

	f.runPsql("DELETE FROM t WHERE id > 2")
	run(note.NothingNew, rows...) // the sequence shows that the rows were only deleted
	f.runPsql("SELECT setval('t_id_seq', 2); INSERT INTO t (n) VALUES (7)")
	for _, job := range [][]string{rows, totals} {
		f.expectFailure("--if-changed keep", append([]string{"run", "--incremental"}, job...)...)
	}
	f.runPsql("INSERT INTO t (n) VALUES (8), (9), (10)") // the IDs pass the saved ones
	for _, job := range [][]string{rows, totals} {
		f.expectFailure("--if-changed keep", append([]string{"run", "--incremental"}, job...)...)
	}
	run(nil, append(totals, "--overwrite")...)
	run(note.NothingNew, totals...)
	f.expectSameRowsAsPsql("SELECT sum(n) FROM t", "run", "FROM input", "totals")
	run(nil, append(rows, "--if-changed", "keep")...)
	f.runPsql("INSERT INTO t (n) VALUES (11)")
	run(nil, rows...)
	f.expectColumnValues("4,8 5,9 6,10 7,11", "run", "FROM input WHERE n > 5 ORDER BY n", "rows")
	f.runPsql("DELETE FROM t; SELECT setval('t_id_seq', 1)")
	f.expectFailure("--if-changed keep", append([]string{"run", "--incremental"}, rows...)...)

	f.runPsql("INSERT INTO t (n) VALUES (9)")
	byDayToCopy := append(byDay, f.tableURL("copy&key=id"))
	f.expectFailure("--if-changed keep", append([]string{"run", "--incremental"}, byDayToCopy...)...)
	run(nil, append(byDayToCopy, "--if-changed", "keep")...)
	run(nil, byDayToCopy...)
	f.runPsql("TRUNCATE t RESTART IDENTITY; INSERT INTO t (n) VALUES (6)")
	f.expectFailure("is not the table", append([]string{"run", "--incremental"}, rows...)...)
	run(nil, append(rows, "--overwrite")...)
	f.expectColumnValues("1,6", "run", "FROM input", "rows")
}

// testFutureCursorValues copies a table that has times in the future. The job's time zone is far ahead of the
// database's.
func (f postgresFixture) testFutureCursorValues() {
	f.runPsql(`ALTER DATABASE future SET timezone = 'Asia/Tokyo'; CREATE TABLE "U" ("Id" int, v text, "At" timestamp NOT NULL DEFAULT now())`)
	copyAfter := func(change string, kinds ...*note.Kind) {
		f.Helper()
		f.runPsql(change)
		f.runMillrace("run", "--incremental", "--events=events", "--time-zone", "Pacific/Kiritimati", "FROM input",
			f.tableURL(`"U"&cursor="At"`), "-o", f.tableURL(`"u"&key="Id"`))
		if got, want := f.runPsql("TABLE u"), f.runPsql(`TABLE "U"`); got != want {
			f.Errorf("after %s, the copy has\n%s\nbut the table has\n%s", change, got, want)
		}
		events, err := os.ReadFile(f.path("events"))
		must.OK(f, err)
		for _, kind := range kinds {
			if !strings.Contains(string(events), kind.Name) {
				f.Errorf("after %s, the note %s is missing", change, kind.Name)
			}
		}
	}

	copyAfter(`INSERT INTO "U" VALUES (1, 'a', now()), (2, 'b', now() + interval '2 hours'), (3, 'c', 'infinity')`)
	copyAfter(`INSERT INTO "U" VALUES (4, 'new'); UPDATE "U" SET v = 'changed', "At" = now() WHERE "Id" = 1`)
	f.runPsql("ALTER DATABASE future SET timezone = 'UTC'")
	copyAfter(`INSERT INTO "U" VALUES (5, 'nine hours earlier')`, note.CursorAhead)
	copyAfter(`INSERT INTO "U" VALUES (6, 'new')`)

	f.runPsql(`CREATE USER partial PASSWORD 'a'; GRANT SELECT ON u TO partial; ALTER TABLE u ENABLE ROW LEVEL SECURITY`)
	f.extraEnv = append(f.extraEnv, "PGPASSWORD=a")
	f.expectWarning("row-level security may hide rows", "run", "FROM input", f.tableURL("u&user=partial"))
}

// testSnapshotAfterWorkerKill kills a worker and changes a table while a job reads that table in three ranges of pages.
// To pause the job, the test holds a lock. A row security policy makes the job's connections wait for this lock at
// every 1,000th row.
func (f postgresFixture) testSnapshotAfterWorkerKill() {
	f.runPsql(`CREATE UNLOGGED TABLE t WITH (fillfactor = 10) AS SELECT i AS id, 0 AS version, repeat('x', 500) AS text FROM generate_series(1, 5000) i;
		CREATE USER reader PASSWORD 'secret'; GRANT SELECT ON t TO reader; ALTER TABLE t ENABLE ROW LEVEL SECURITY;
		CREATE POLICY gate ON t USING (id % 1000 <> 0 OR pg_advisory_xact_lock_shared(1)::text = '')`)
	gate, err := pgx.Connect(f.Context(), f.databaseURL)
	must.OK(f, err)
	defer gate.Close(f.Context())

	printed := f.startServer("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", f.TempDir()).StartupValues
	f.extraEnv = append(f.extraEnv, "MILLRACE_SERVER="+printed["listen"], "SECRET=secret")
	asReader := strings.Replace(f.databaseURL, "postgres@", "reader@", 1)
	submit := []string{"submit", "--wait", "SELECT id, version FROM input", asReader + "?table=t"}
	worker := func(name, rule string) []string {
		return []string{"worker", "--join", printed["gossip"], "--name", name, "--allow-connect", f.serverAddress + rule}
	}

	writer := f.startServer(worker("writer", "=SECRET")...)
	f.expectFailure("read=true", submit...)
	writer.Kill()
	victim := f.startServer(worker("victim", "=SECRET?read=true")...)
	f.expectFailure("create a view", "submit", "--wait", "FROM input", asReader+"?query=TABLE t")

	awaitReader := func(since time.Time) {
		const query = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'advisory' AND usename = 'reader' AND backend_start > $1"
		for waits := false; !waits; {
			must.OK(f, gate.QueryRow(f.Context(), query, since).Scan(&waits))
		}
	}

	// Without a kill, the job must return the rows from before the change. After a kill it starts again, and must
	// return the rows from after the change. It must never mix the two.
	for _, kills := range []bool{false, true} {
		_, err = gate.Exec(f.Context(), "SELECT pg_advisory_lock(1)")
		must.OK(f, err)
		job, want, out := f.millraceCommand(submit...), f.runPsql("SELECT id, version FROM t"), &strings.Builder{}
		job.Stdout = out
		must.OK(f, job.Start())
		awaitReader(time.Time{})
		f.runPsql("UPDATE t SET version = version + 1; DELETE FROM t WHERE id % 97 = version; INSERT INTO t SELECT id + 10000, version FROM t LIMIT 9")
		if kills {
			victim.Kill()
			killed := time.Now()
			f.startServer(worker("spare", "=SECRET?read=true")...)
			awaitReader(killed)
			want = f.runPsql("SELECT id, version FROM t")
		}
		_, err = gate.Exec(f.Context(), "SELECT pg_advisory_unlock(1)")
		must.OK(f, errors.Join(err, job.Wait()))
		if _, rows, _ := strings.Cut(out.String(), "\n"); sortedLines(rows) != want {
			f.Errorf("with a killed worker: %v; the job's %d rows are not the %d of one snapshot", kills,
				strings.Count(rows, "\n"), strings.Count(want, "\n"))
		}
	}
}
