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
		"types": postgresFixture.testTypeRoundTrip, "filters": postgresFixture.testPredicatePushdown, "steps": postgresFixture.testJoinsAndPrograms, "retried": postgresFixture.testRetryUsesOriginalRows,
		"incremental": postgresFixture.testIncrementalCursor, "cluster": postgresFixture.testSnapshotAfterWorkerKill, "guide": postgresFixture.testGuideCommands, "future": postgresFixture.testFutureCursorValues,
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
func (c postgresFixture) runPsql(statements string) string {
	c.Helper()
	return sortedLines(c.mustRun(c.programCommand("psql", "-qXt", "--csv", "-v", "ON_ERROR_STOP=1", "-c", statements, c.databaseURL)).stdout)
}

func sortedLines(text string) string {
	return strings.Join(slices.Sorted(strings.Lines(text)), "")
}

func (c postgresFixture) tableURL(name string) string { return c.databaseURL + "?table=" + name }

// expectSameRowsAsPsql runs a job, and checks that its rows equal the result of a query in psql. It returns the job's messages.
func (c postgresFixture) expectSameRowsAsPsql(query string, args ...string) string {
	c.Helper()
	e := c.mustRun(c.millraceCommand(args...))
	if _, rows, _ := strings.Cut(e.stdout, "\n"); sortedLines(rows) != c.runPsql(query) {
		c.Errorf("%q gives\n%.1000s\nbut psql gives\n%.1000s", args, sortedLines(rows), c.runPsql(query))
	}
	return e.stderr
}

func (c postgresFixture) testTypeRoundTrip() {
	types, err := os.ReadFile("testdata/types.sql")
	must.OK(c, err)
	c.runPsql(string(types) + "CREATE TABLE same (LIKE types)")
	log := c.mustRun(c.millraceCommand("run", "FROM input", c.tableURL("types"), "-o", "types.parquet")).stderr
	c.runMillrace("run", "FROM input", "types.parquet", "-o", c.tableURL("same"))
	if got, want := c.runPsql("TABLE same"), c.runPsql("TABLE types"); got != want {
		c.Errorf("the rows came back as\n%s\nbut were\n%s", got, want)
	}

	// Write the data to a new table. Each column's type must be in the same category as the original type, except
	// that an array becomes jsonb. A note must report any other change of type.
	c.runMillrace("run", "FROM input", "types.parquet", "-o", c.tableURL("created"))
	for column := range strings.FieldsSeq(c.runPsql(`
		SELECT a.attname FROM pg_attribute a JOIN pg_type at ON at.oid = a.atttypid JOIN pg_attribute b USING (attname) JOIN pg_type bt ON bt.oid = b.atttypid
		WHERE a.attrelid = 'types'::regclass AND b.attrelid = 'created'::regclass AND at.typcategory NOT IN (bt.typcategory, 'A')`)) {
		if !strings.Contains(log, `the column "`+column+`" has the type`) {
			c.Errorf("the column %s has another type, without a note:\n%s", column, log)
		}
	}
	c.expectFailure(`"free" has the type numeric`, "run", "SELECT sum(free) FROM input", c.tableURL("types"))
	c.expectFailure(`"span" can't be written`, "run", "FROM input", c.databaseURL+"?query=SELECT interval '-1 microsecond' AS span", "-o", "span.parquet")
}

const createOrdersSQL = `
	CREATE COLLATION other (provider = icu, locale = 'en');
	CREATE TABLE orders AS SELECT i AS id, (i % 7)::smallint AS shop, nullif(i % 3, 2) = 0 AS paid, date '2026-01-01' + i AS day,
		time '23:00' + i * interval '1.000001 min' AS clock, timestamptz '2026-03-29 00:00+00' + i * interval '1.000001 min' AS placed,
		(ARRAY['a', 'B', 'é', 'it''s', NULL])[i % 5 + 1] COLLATE other AS name, (i / 4.0)::numeric(6, 2) AS price FROM generate_series(1, 100) i;
	CREATE TABLE "Shops" AS SELECT i AS shop, 'shop ' || i AS title FROM generate_series(0, 5) i;`

func (c postgresFixture) testPredicatePushdown() {
	c.runPsql(createOrdersSQL)
	for condition, inDatabase := range map[string]bool{
		"id > 90 AND id <> 95": true, "shop IN (1, 5)": true, "paid": true, "NOT paid": true, "paid = false": true,
		"day BETWEEN '2026-01-10' AND '2026-01-12'": true, "clock <= '00:03:00.000063'": true, "placed >= '2026-03-29 03:30:00.000090+02'": true,
		"name = 'it''s'": true, "name IS NULL": true,
		"name > 'a'": false, "price < 1.5": false, "id = 1 OR shop = 2": false, "day < '-infinity' OR id % 50 = 0": false,
	} {
		binary := strings.ReplaceAll(condition, "name >", `name COLLATE "C" >`)
		log := c.expectSameRowsAsPsql("SELECT id FROM orders WHERE "+binary, "run", "SELECT id FROM input WHERE "+condition, c.tableURL("orders"))
		if sentAll := strings.Contains(log, ": 100 records"); sentAll == inDatabase {
			c.Errorf("%s should run in the database: %v\n%s", condition, inDatabase, log)
		}
	}
	c.runPsql("CREATE VIEW guarded AS SELECT id, 1 / (id - 5) AS fails FROM orders")
	c.expectSameRowsAsPsql("SELECT sum(id) FROM orders", "run", "SELECT sum(id) FROM input", c.tableURL("guarded"))
	c.expectFailure("division by zero", "run", "FROM input", c.tableURL("guarded"))
}

func (c postgresFixture) testJoinsAndPrograms() {
	c.runPsql(createOrdersSQL)
	const join = `SELECT title, sum(price) FROM orders JOIN "Shops" USING (shop) WHERE id > 10 GROUP BY 1`
	c.writeFile("shops.csv", "shop,title\n"+c.runPsql(`TABLE "Shops"`))
	c.expectSameRowsAsPsql(join, "run", join, "--table", "orders="+c.tableURL("orders"), "--table", "Shops="+c.tableURL("public.shops"))
	c.expectSameRowsAsPsql(join, "run", strings.Replace(join, `"Shops"`, "input", 1), "shops.csv", "--table", "orders="+c.tableURL("orders"), "--partitions", "3")
	c.expectSameRowsAsPsql(join, "run", strings.NewReplacer("orders", "'"+c.tableURL("orders")+"'", `"Shops"`, "'shops.csv'").Replace(join))
	const twice = "SELECT a.id, b.name FROM orders a JOIN orders b ON a.id = b.shop WHERE a.id < 3 AND b.id > 50"
	c.expectSameRowsAsPsql(twice, "run", strings.ReplaceAll(twice, "orders", "input"), c.tableURL("orders"))
	c.expectSameRowsAsPsql("SELECT count(*) FROM orders WHERE id > 3", "run", "--table", "o="+c.tableURL("orders"),
		"--sql", "SELECT id FROM o WHERE id = 3", "--sql", "SELECT count(*) FROM o WHERE id > (FROM input)")
	c.expectSameRowsAsPsql("SELECT name FROM orders WHERE name LIKE '%ab' OR id < 4", "run", "FROM input", c.databaseURL+"?query=SELECT name FROM orders WHERE name LIKE '%ab' OR id < 4;")
	inTokyo := []string{"--time-zone", "Asia/Tokyo", c.tableURL("orders")}
	if copied, queried := c.runMillrace(append([]string{"run", "FROM input"}, inTokyo...)...), c.runMillrace(append([]string{"run", "FROM input LIMIT 100"}, inTokyo...)...); copied != queried {
		c.Errorf("a plain copy gives\n%.300s\nbut a query gives\n%.300s", copied, queried)
	}
	c.expectColumnValues("100", "run", "--command", "wc -l", "--sql", "SELECT line::INT - 1 AS n FROM input", c.tableURL("orders"))
	c.expectColumnValues("0 1 2 3 4 5", "run", "--each-line", "--command", "echo {shop}", "--sql", "FROM input ORDER BY ALL", c.tableURL("shops"))

	if got := c.runMillrace("describe", c.tableURL("orders")); !strings.HasPrefix(got, "format   postgres\n") {
		c.Errorf("describe prints\n%s", got)
	}
	c.expectFailure("has no table or view order:", "run", "FROM input", c.tableURL("order"))
	c.expectFailure("has a password", "run", "FROM input", "postgres://me:secret@db/shop?table=t")
	c.expectFailure("PGPASSWORD", "run", "FROM 'postgres://me:secret@db/shop?table=t'")
	c.expectFailure("a stream can't read", "run", "--follow", "FROM input", c.tableURL("orders"))
	c.expectFailure("has no files", "run", "--command", "wc -c {}", c.tableURL("orders"))
	c.expectFailure("can't get it beside its input", "run", "--table", "t="+c.tableURL("orders"), "--command", "cat", "shops.csv")
}

// testGuideCommands runs the commands in docs/guides/postgres.md. Each code block runs in its own folder.
func (c postgresFixture) testGuideCommands() {
	c.runPsql(`CREATE TABLE orders (id serial, note text, updated_at timestamptz NOT NULL DEFAULT now()); INSERT INTO orders (note) VALUES ('a gift');
		CREATE TABLE users AS SELECT 1 AS user_id, 'AT' AS country; CREATE SCHEMA reports`)
	page, err := os.ReadFile("../../../docs/guides/postgres.md")
	must.OK(c, err)
	text := strings.NewReplacer("postgres://me@db/shop", c.databaseURL, "postgres://me@reports/shop?table=", c.tableURL("reports."), "\nmillrace run", "\n$0 run").Replace(string(page))
	for i, block := range regexp.MustCompile("(?s)```sh\n(\\$0 run.*?)```").FindAllStringSubmatch(text, -1) {
		c.writeFile(fmt.Sprint(i, "/clicks/a.json"), `{"user_id": 1}`)
		c.mustRun(c.programCommand("sh", "-ec", fmt.Sprint("cd ", i, "\n", block[1]), c.millraceCommand().Path))
	}
	c.expectSameRowsAsPsql("SELECT id, note FROM orders", "run", "SELECT id, note FROM input", c.tableURL("reports.orders"))
}

// testRetryUsesOriginalRows changes a table between a job and its retry.
func (c postgresFixture) testRetryUsesOriginalRows() {
	c.runPsql("CREATE TABLE t AS SELECT generate_series(1, 3) AS id")
	c.writeFile("needs.py", "import os\ndef token(row):\n    assert row['id'] != 2 or os.environ['TOKEN']\n    return row\n")
	c.expectWarning("millrace retry", "run", "--retries", "0", "--max-bad", "1", "--python", "needs.py:token", c.tableURL("t"), "-o", "out/")
	c.runPsql("UPDATE t SET id = id + 10")
	c.runMillrace("retry", "--env", "TOKEN=1")
	c.expectColumnValues("1 2 3", "run", "SELECT id FROM input ORDER BY id", "out")
}

func (c postgresFixture) testIncrementalCursor() {
	c.runPsql("CREATE TABLE t (id bigint GENERATED BY DEFAULT AS IDENTITY, n int, changed date NOT NULL DEFAULT '2026-01-01')")
	run := func(kind *note.Kind, args ...string) {
		c.Helper()
		e := c.mustRun(c.millraceCommand(append([]string{"run", "--incremental", "--events=events"}, args...)...))
		if events, _ := os.ReadFile(c.path("events")); kind != nil && !strings.Contains(string(events), kind.Name) {
			c.Errorf("%q lacks the note %s:\n%s", args, kind.Name, e.stderr)
		}
	}
	rows, totals := []string{"SELECT id, n FROM input", c.tableURL("t"), "-o", "rows/"}, []string{"SELECT sum(n) FROM '" + c.tableURL("t") + "'", "-o", "totals/"}
	run(note.NothingNew, rows...)
	for _, kind := range []*note.Kind{note.UnseenChanges, nil} {
		c.runPsql("INSERT INTO t (n) VALUES (1), (2)")
		run(kind, rows...)
		run(kind, totals...)
		run(note.NothingNew, rows...)
		c.expectSameRowsAsPsql("SELECT id, n FROM t", "run", "FROM input", "rows")
		c.expectSameRowsAsPsql("SELECT sum(n) FROM t", "run", "FROM input", "totals")
	}

	byDay := []string{"SELECT id, n FROM input", c.tableURL("t&cursor=changed"), "-o"}
	c.expectFailure("with a key", append([]string{"run", "--incremental"}, append(byDay, "days/")...)...)
	c.expectFailure("count twice", "run", "--incremental", "SELECT n, count(*) c FROM input GROUP BY n", c.tableURL("t&cursor=changed"), "-o", c.tableURL("counts&key=n"))
	for _, change := range []string{"SELECT", "INSERT INTO t (n) VALUES (3)", "UPDATE t SET n = 4, changed = '9999-01-01' WHERE id = 1", "UPDATE t SET n = 5, changed = '2026-01-02' WHERE id = 2"} {
		c.runPsql(change)
		run(nil, append(byDay, c.tableURL("copy&key=id"))...)
		c.expectSameRowsAsPsql("SELECT id, n FROM t", "run", "FROM input", c.tableURL("copy"))
	}

	c.runPsql("DELETE FROM t WHERE id > 2")
	run(note.CursorFell, rows...)
	c.runPsql("TRUNCATE t RESTART IDENTITY; INSERT INTO t (n) VALUES (6)")
	c.expectFailure("is not the table", append([]string{"run", "--incremental"}, rows...)...)
	run(nil, append(rows, "--overwrite")...)
	c.expectColumnValues("1,6", "run", "FROM input", "rows")
}

// testFutureCursorValues copies a table that has times in the future. The job's time zone is far ahead of the database's.
func (c postgresFixture) testFutureCursorValues() {
	c.runPsql(`ALTER DATABASE future SET timezone = 'Asia/Tokyo'; CREATE TABLE "U" ("Id" int, v text, "At" timestamp NOT NULL DEFAULT now())`)
	copyAfter := func(change string, kinds ...*note.Kind) {
		c.Helper()
		c.runPsql(change)
		c.runMillrace("run", "--incremental", "--events=events", "--time-zone", "Pacific/Kiritimati", "FROM input", c.tableURL(`"U"&cursor="At"`), "-o", c.tableURL(`"u"&key="Id"`))
		if got, want := c.runPsql("TABLE u"), c.runPsql(`TABLE "U"`); got != want {
			c.Errorf("after %s, the copy has\n%s\nbut the table has\n%s", change, got, want)
		}
		events, err := os.ReadFile(c.path("events"))
		must.OK(c, err)
		for _, kind := range kinds {
			if !strings.Contains(string(events), kind.Name) {
				c.Errorf("after %s, the note %s is missing", change, kind.Name)
			}
		}
	}
	copyAfter(`INSERT INTO "U" VALUES (1, 'a', now()), (2, 'b', now() + interval '2 hours'), (3, 'c', 'infinity')`)
	copyAfter(`INSERT INTO "U" VALUES (4, 'new'); UPDATE "U" SET v = 'changed', "At" = now() WHERE "Id" = 1`)
	c.runPsql("ALTER DATABASE future SET timezone = 'UTC'")
	copyAfter(`INSERT INTO "U" VALUES (5, 'nine hours earlier')`, note.CursorAhead)
	copyAfter(`INSERT INTO "U" VALUES (6, 'new')`)

	c.runPsql(`CREATE USER partial PASSWORD 'a'; GRANT SELECT ON u TO partial; ALTER TABLE u ENABLE ROW LEVEL SECURITY`)
	c.extraEnv = append(c.extraEnv, "PGPASSWORD=a")
	c.expectWarning("row-level security may hide rows", "run", "FROM input", c.tableURL("u&user=partial"))
}

// testSnapshotAfterWorkerKill kills a worker and changes a table while a job reads that table in three ranges of pages. To pause
// the job, the test holds a lock. A row security policy makes the job's connections wait for this lock at every
// 1,000th row.
func (c postgresFixture) testSnapshotAfterWorkerKill() {
	c.runPsql(`CREATE UNLOGGED TABLE t WITH (fillfactor = 10) AS SELECT i AS id, 0 AS version, repeat('x', 500) AS text FROM generate_series(1, 5000) i;
		CREATE USER reader PASSWORD 'secret'; GRANT SELECT ON t TO reader; ALTER TABLE t ENABLE ROW LEVEL SECURITY;
		CREATE POLICY gate ON t USING (id % 1000 <> 0 OR pg_advisory_xact_lock_shared(1)::text = '')`)
	gate, err := pgx.Connect(c.Context(), c.databaseURL)
	must.OK(c, err)
	defer gate.Close(c.Context())
	printed := c.startServer("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", c.TempDir()).StartupValues
	c.extraEnv = append(c.extraEnv, "MILLRACE_SERVER="+printed["listen"], "SECRET=secret")
	asReader := strings.Replace(c.databaseURL, "postgres@", "reader@", 1)
	submit := []string{"submit", "--wait", "SELECT id, version FROM input", asReader + "?table=t"}
	worker := func(name, rule string) []string {
		return []string{"worker", "--join", printed["gossip"], "--name", name, "--allow-connect", c.serverAddress + rule}
	}
	writer := c.startServer(worker("writer", "=SECRET")...)
	c.expectFailure("read=true", submit...)
	writer.Kill()
	victim := c.startServer(worker("victim", "=SECRET?read=true")...)
	c.expectFailure("create a view", "submit", "--wait", "FROM input", asReader+"?query=TABLE t")

	awaitReader := func(since time.Time) {
		const query = "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'advisory' AND usename = 'reader' AND backend_start > $1"
		for waits := false; !waits; {
			must.OK(c, gate.QueryRow(c.Context(), query, since).Scan(&waits))
		}
	}
	for _, kills := range []bool{false, true} {
		_, err = gate.Exec(c.Context(), "SELECT pg_advisory_lock(1)")
		must.OK(c, err)
		job, want, out := c.millraceCommand(submit...), c.runPsql("SELECT id, version FROM t"), &strings.Builder{}
		job.Stdout = out
		must.OK(c, job.Start())
		awaitReader(time.Time{})
		c.runPsql("UPDATE t SET version = version + 1; DELETE FROM t WHERE id % 97 = version; INSERT INTO t SELECT id + 10000, version FROM t LIMIT 9")
		if kills {
			victim.Kill()
			killed := time.Now()
			c.startServer(worker("spare", "=SECRET?read=true")...)
			awaitReader(killed)
			want = c.runPsql("SELECT id, version FROM t")
		}
		_, err = gate.Exec(c.Context(), "SELECT pg_advisory_unlock(1)")
		must.OK(c, errors.Join(err, job.Wait()))
		if _, rows, _ := strings.Cut(out.String(), "\n"); sortedLines(rows) != want {
			c.Errorf("with a killed worker: %v; the job's %d rows are not the %d of one snapshot", kills, strings.Count(rows, "\n"), strings.Count(want, "\n"))
		}
	}
}
