//go:build unix

package e2e

import (
	"fmt"
	"net"
	"os/exec"
	"regexp"
	"slices"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// userTablesSQL creates the jobs' input and outputs. Cursors and markers recognize a table by its OID, which a new
// server assigns in order. Constraints and defaults come last, because their number of OIDs depends on its version.
const userTablesSQL = `CREATE SEQUENCE numbers_n;
CREATE TABLE numbers (n bigint);
CREATE TABLE appended (n bigint);
CREATE TABLE streamed (n bigint);
CREATE TABLE loaded (n bigint);
ALTER TABLE numbers ALTER n SET NOT NULL, ALTER n SET DEFAULT nextval('numbers_n');
ALTER SEQUENCE numbers_n OWNED BY numbers.n;
`

// serverIdentitySQL makes a new server pass for the recorded one, because a cursor is refused on any other server. Its
// arguments are the OID of the last table in userTablesSQL and the recorded server's system identifier.
const serverIdentitySQL = `DO $$ BEGIN ASSERT 'loaded'::regclass::oid = %s, 'this server assigns other OIDs than the recorded one'; END $$;
ALTER FUNCTION pg_control_system RENAME TO original_control_system;
CREATE FUNCTION pg_catalog.pg_control_system() RETURNS TABLE (system_identifier bigint) LANGUAGE sql AS 'SELECT %s';
`

func TestRecord_Postgres(t *testing.T) {
	d := startFixtureDatabase(newRecordingEnv(t, "postgres"))
	d.query(userTablesSQL)
	b := startFixtureBroker(d.testEnv, nil)
	must.OK(t, b.fake.CreateTopic(wideTopic, wideTopicPartitions, nil))

	d.streamWideTopic(b, 1, wideTopicPartitions, syscall.SIGINT)
	d.streamWideTopic(b, wideTopicPartitions+1, wideTopicPartitions+2, syscall.SIGKILL)
	d.wantRows("SELECT count(*) FROM millrace_progress WHERE job LIKE '%/base'", "1")
	d.appendNewRows()
	d.appendNewRows()

	killer := make(chan func(), 1)
	d.connectRunsTo(d.startTripwireProxy(func() { (<-killer)() }, receiptStatement, commitStatement))
	d.runUntilServerKills(killer, keyedLoadArgs...)
	d.wantNumbers("loaded", d.readNumbers("loaded"), numberRange(1, 3))

	b.saveDump()
	d.saveDump()
}

// The database contains a stream's offsets in millrace_progress, and the marker of an incremental job with a serial
// cursor in millrace_bookmarks. A third job was killed before the response to its COMMIT arrived, so only its receipt
// in millrace_commits prevents its staged rows from being inserted again.
func TestUpgrade_ResumesPostgresJobs(t *testing.T) {
	needSQL(t)
	longtest.Skip(t)
	forEachRelease(t, "postgres", func(w *testEnv) {
		d := startFixtureDatabase(w)
		d.query(w.read("dump.sql"))

		d.streamWideTopic(restoreFixtureBroker(w), wideTopicPartitions+3, 2*wideTopicPartitions+2, syscall.SIGINT)
		w.wantNumbers("streamed", d.readNumbers("streamed"), numberRange(1, 2*wideTopicPartitions+2))

		d.appendNewRows()
		w.wantNumbers("appended", d.readNumbers("appended"), numberRange(1, 6))

		w.wantSuccess(w.run(keyedLoadArgs...), "")
		w.wantNumbers("loaded", d.readNumbers("loaded"), numberRange(1, 3))
		d.wantRows(stagingTables, "")
	})
}

// An incremental job has found that its table was restored from a backup, so that its serial column has fallen.
func TestRecord_FallenCursor(t *testing.T) {
	d := startFixtureDatabase(newRecordingEnv(t, "fallen-cursor"))
	d.query(userTablesSQL)
	d.appendNewRows()
	d.query("DELETE FROM numbers WHERE n = 2; SELECT setval('numbers_n', 1)")
	d.wantFailure(d.run(appendNumbersArgs...), "only smaller values")
	d.saveDump()
}

// The new rows have passed the old position, so only the bookmark shows that the job would miss one of them.
func TestUpgrade_RemembersFallenCursor(t *testing.T) {
	needSQL(t)
	longtest.Skip(t)
	forEachRelease(t, "fallen-cursor", func(w *testEnv) {
		d := startFixtureDatabase(w)
		d.query(w.read("dump.sql"))
		d.query("INSERT INTO numbers VALUES (DEFAULT), (DEFAULT)")
		w.wantFailure(w.run(appendNumbersArgs...), "only smaller values")
		w.runOK(append(appendNumbersArgs, "--if-changed", "keep")...)
		w.wantNumbers("appended", d.readNumbers("appended"), []int{1, 2, 2, 3})
	})
}

// fixtureTableURL lacks a table's name at its end. The port comes from PGPORT, so that it is no part of a job's identity.
const fixtureTableURL = "postgres://postgres@127.0.0.1/postgres?sslmode=disable&table="

var appendNumbersArgs = bookmarkedRunArgs("--incremental", "--sql", "FROM input", fixtureTableURL+"numbers", "-o", fixtureTableURL+"appended")

var keyedLoadArgs = []string{
	"run", "--store", "store", "--keep", "3650d", "--key", "load", "--time-zone", "UTC", "FROM range(1, 4) AS t(n)", "--append", "-o", fixtureTableURL + "loaded",
}

// fixtureDatabase is a PostgreSQL server whose tables can be saved in a fixture.
type fixtureDatabase struct{ *postgresSchema }

func startFixtureDatabase(w *testEnv) fixtureDatabase {
	w.Helper()
	server := startServerForTest(w.T, testservers.StartPostgres)
	conn, err := pgconn.Connect(w.Context(), "postgres://postgres@"+server.Address+"/postgres")
	must.OK(w, err)
	w.Cleanup(func() { conn.Close(w.Context()) })

	d := fixtureDatabase{&postgresSchema{testEnv: w, server: server.Address, conn: conn}}
	if d.query("SELECT current_setting('server_version_num')::int >= 150000") != "t" {
		w.Skip("SKIPPED: a cursor contains its database's OID, which is constant only from PostgreSQL 15 on")
	}
	d.connectRunsTo(server.Address)
	return d
}

// connectRunsTo makes later runs connect to the port of an address, which is that of the server or of a proxy.
func (d fixtureDatabase) connectRunsTo(address string) {
	_, port, err := net.SplitHostPort(address)
	must.OK(d, err)
	d.extraEnv = append(d.extraEnv, "PGPORT="+port)
}

// streamWideTopic produces numbers, and runs a stream until it has copied them.
func (d fixtureDatabase) streamWideTopic(b *fixtureBroker, first, last int, stop syscall.Signal) {
	d.Helper()
	b.produceNumbers(wideTopic, first, last)
	isCaughtUp := func() bool { return len(slices.Compact(d.readNumbers("streamed"))) >= last }
	d.runUntilCaughtUp(isCaughtUp, stop, bookmarkedRunArgs("--key", "stream", "--sql", "SELECT n FROM input", b.url(wideTopic), "-o", fixtureTableURL+"streamed")...)
}

// appendNewRows inserts the next two numbers, and runs the incremental job.
func (d fixtureDatabase) appendNewRows() {
	d.Helper()
	d.query("INSERT INTO numbers VALUES (DEFAULT), (DEFAULT)")
	d.wantSuccess(d.run(appendNumbersArgs...), "")
}

func (d fixtureDatabase) readNumbers(table string) []int {
	d.Helper()
	return parseNumberColumn(d.query("SELECT to_json(t) FROM " + table + " t"))
}

// saveDump writes dump.sql, which restores the database on a new server.
func (d fixtureDatabase) saveDump() {
	d.Helper()
	dump := userTablesSQL + fmt.Sprintf(serverIdentitySQL,
		d.query("SELECT 'loaded'::regclass::oid"), d.query("SELECT system_identifier FROM pg_control_system()"))

	// Leave out comments, commands for psql, and settings that a server of another version may lack.
	unportable := regexp.MustCompile(`(?m)^(--.*|\\.*|SET .*|SELECT pg_catalog.set_config.*|)\n`)
	for _, selection := range [][]string{{"--data-only", "--exclude-table=*millrace*"}, {"--table=*millrace*"}} {
		got := d.runCommand(exec.Command("pg_dump", append(selection, "--inserts", "--no-owner", "postgres://postgres@"+d.server+"/postgres")...))
		if got.status != 0 {
			d.Fatalf("pg_dump: %s", got.stderr)
		}
		dump += unportable.ReplaceAllString(got.stdout, "")
	}
	d.write("dump.sql", dump)
}
