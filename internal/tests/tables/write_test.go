//go:build linux && cgo

package tables

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sshhosts"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// writeFixture is a user who writes tables of one format.
type writeFixture struct {
	*testUser
	catalogAddress   string // the address of Iceberg's catalog; empty for Delta
	namespace        string
	warehouseDir     string
	pendingCheckArgs []string // the arguments for `written.py check`
}

var withKafka = flag.Bool("kafka", false, "also stream from Kafka, which waits for two checkpoints")

// TestTableWrite_WorksForDeltaAndIceberg runs each test for Delta and for Iceberg. The tests share a catalog, which is
// slow to start. With `make tables`, the tests also cover Kafka, and use Spark as an additional reader.
func TestTableWrite_WorksForDeltaAndIceberg(t *testing.T) {
	u := newTestUser(t)
	must.OK(u, os.Mkdir(u.path("warehouse"), 0o700)) // a worker's data root must exist
	catalog, err := testservers.StartIceberg(u.path("warehouse"))
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skip(err)
	}
	must.OK(u, err)
	t.Cleanup(func() { must.OK(u, catalog.Close()) })

	for name, test := range map[string]func(*writeFixture){
		"others_read": testOtherToolsReadOutput, "refusals": testRefusedWritesChangeNothing,
		"retries": testRetryWritesEachRowOnce, "set_back": testRolledBackTableIsRefused,
		"race": testConcurrentCommits, "cluster": testWriteFromCluster, "ssh": testWriteFromSSHHosts, "kafka": testKilledStreamResumes,
		"new_columns": testIncrementalAddsColumns, "foreign": testForeignTableSuggestsAlter, "new_type": testColumnTypeChange,
		"skip": testSkipChangedRows,
	} {
		t.Run(name+"/delta", func(t *testing.T) { test(&writeFixture{testUser: newTestUser(t)}) })
		t.Run(name+"/iceberg", func(t *testing.T) {
			test(&writeFixture{
				testUser: newTestUser(t), catalogAddress: catalog.Address, namespace: name, warehouseDir: u.path("warehouse"),
			})
		})
	}
}

func (w *writeFixture) isDelta() bool { return w.catalogAddress == "" }

// tableLocation returns a table's location.
func (w *writeFixture) tableLocation(name string) string {
	if w.isDelta() {
		return name
	}
	return "iceberg://" + w.catalogAddress + "/" + w.namespace + "/" + name
}

// writeArgs returns the arguments of a run that adds to a table.
func (w *writeFixture) writeArgs(name string, args ...string) []string {
	return append([]string{"run", "-o", w.tableLocation(name)}, args...)
}

// createOrWriteArgs is like writeArgs, for a table that may not exist yet.
func (w *writeFixture) createOrWriteArgs(name string, args ...string) []string {
	if w.isDelta() {
		args = append(args, "--output-format", "delta")
	}
	return w.writeArgs(name, args...)
}

// addExpectedRows records that a table should have the same rows as a query. verifyExpectedRows later compares the
// rows, without a filter and with each of the filters.
func (w *writeFixture) addExpectedRows(table, query string, filters ...string) {
	w.pendingCheckArgs = append(w.pendingCheckArgs, table, query, strings.Join(filters, ";"))
}

// verifyExpectedRows reads the tables with other programs, and checks the expectations that addExpectedRows has
// recorded.
func (w *writeFixture) verifyExpectedRows() {
	w.Helper()
	if differences := w.mustRun(w.otherToolCommand(append([]string{"check"}, w.pendingCheckArgs...)...)).stdout; differences != "" {
		w.Error(differences)
	}
}

// otherToolCommand returns a command that reads or changes a table with another tool, through testdata/written.py.
func (w *writeFixture) otherToolCommand(args ...string) *exec.Cmd {
	script, err := filepath.Abs("testdata/written.py")
	must.OK(w, err)
	return w.programCommand(cmp.Or(os.Getenv("SPARK_PYTHON"), "python3"), append([]string{script}, args...)...)
}

// The rows with an id of 2 or 3 have NULL in the last columns.
const allTypesSQL = `SELECT range AS id, [range, 0.5]::FLOAT[2] AS vector, v.* FROM range(6), LATERAL (SELECT IF(range IN (2, 3), NULL, {
	yes: range % 2 = 0, tiny: (range - 3)::TINYINT, unsigned: (4294967295 - range)::UINTEGER, wide: (18446744073709551615 - range)::UBIGINT,
	total: (range - 3)::HUGEINT * 10000000000000000000000, price: (range - 2.25)::DECIMAL(9, 2), single: (range / 10)::FLOAT,
	ratio: IF(range = 4, 'nan'::DOUBLE, range / 3), essay: repeat('é', 40) || range, word: 'w' || range, "raw bytes": encode('b' || range),
	day: DATE '1969-12-30' + range::INTEGER, local: TIMESTAMP '2026-01-02 03:04:05.678901' + to_hours(range),
	instant: TIMESTAMPTZ '2026-01-02 03:04:05.678901+02' + to_hours(range), nanos: TIMESTAMP_NS '2026-01-02 03:04:05.678901',
	kind: 'a'::ENUM('a', 'b'), doc: '{"a":1}'::JSON, uid: ('00000000-0000-0000-0000-00000000000' || range)::UUID,
	nested: {a: [{b: range, c: NULL::VARCHAR}, NULL], m: MAP {'k': [range::UTINYINT]}}}) AS v)`

const partitionedRowsSQL = `SELECT range AS id, ['a/b é', 'x+y%20', NULL, 'NULL', 'k=v:1'][range % 5 + 1] AS place, DATE '2026-01-01' + (range % 2)::INTEGER AS day,
	TIMESTAMPTZ '2026-01-02 03:04:05.25+02' AS since FROM range`

// testOtherToolsReadOutput writes tables with many types and layouts, which other tools must read and filter correctly.
func testOtherToolsReadOutput(w *writeFixture) {
	w.runMillrace(w.createOrWriteArgs("types", "--row-group-size", "2", allTypesSQL)...)
	w.addExpectedRows(w.tableLocation("types"), allTypesSQL, "word >= 'w5'", "word IS NULL",
		"essay > '"+strings.Repeat("é", 39)+"'", "price < -2.00", "day < '1969-12-31'", "id = 5")

	w.runMillrace(w.createOrWriteArgs("parts", "--partition-by", "place,day,since", partitionedRowsSQL+"(20)")...)
	w.runMillrace(w.writeArgs("parts", "--append", "SELECT since, day, place, id::INTEGER AS ID FROM ("+partitionedRowsSQL+"(20, 30))")...)
	want := partitionedRowsSQL + "(30)"
	if w.isDelta() {
		w.runMillrace(w.writeArgs("parts", "--overwrite-partitions", partitionedRowsSQL+"(40, 43)")...)
		want += " WHERE id % 10 > 2 UNION ALL " + partitionedRowsSQL + "(40, 43)"
	}
	w.addExpectedRows(w.tableLocation("parts"), want, "place = 'a/b é'", "place IS NULL", "day = '2026-01-02'")

	// The statistics must not exclude empty or very long strings.
	const texts = "SELECT ['', 'a', 'b'][range + 1] AS short, ['a', 'b', repeat('z', 5000)][range + 1] AS long FROM range(3)"
	w.runMillrace(w.createOrWriteArgs("texts", "--row-group-size", "2", texts)...)
	w.addExpectedRows(w.tableLocation("texts"), texts, "short = ''", "long > 'y'")

	// These columns have several pages, a dictionary with runs, and NULLs both in runs and between values.
	const paged = `SELECT range AS id, 'k' || range // 50 % 300 AS word, IF(range % 7 = 0 OR range < 100, NULL, range % 1000) AS n,
		range % 3 = 0 AS third, [range] AS l, md5(range::VARCHAR) AS sum FROM range(40000)`
	w.runMillrace(w.createOrWriteArgs("paged", paged)...)
	w.addExpectedRows(w.tableLocation("paged"), paged, "word = 'k7'", "n = 999")

	const required = `SELECT range AS id, IF(range = 1, NULL, {n: range, word: 'w', x: 0.5::DOUBLE}) AS s, IF(range = 2, NULL, [range, 7]) AS l,
		MAP {'k': {n: range}} AS m FROM range(4)`
	w.mustRun(w.otherToolCommand("strict", w.tableLocation("required")))
	w.runMillrace(w.writeArgs("required", required)...)
	w.expectFailure("allows no NULL", w.writeArgs("required", "--append", "SELECT 1 AS id, {n: 1} AS s")...)
	w.addExpectedRows(w.tableLocation("required"), required, "id = 1")

	w.runMillrace(w.createOrWriteArgs("empty", "SELECT 1 AS id WHERE false")...)
	w.addExpectedRows(w.tableLocation("empty"), "SELECT 1 AS id WHERE false")

	w.writeFile("embed.py", "class Embed:\n  def __call__(self, row): return {'id': row['id'], 'vector': [row['id'] / 2], 'about': {'words': 1}}\n")
	for id := range 2 {
		w.runMillrace(w.createOrWriteArgs("docs", "--append", fmt.Sprintf("SELECT %d AS id", id))...)
		w.runMillrace(w.createOrWriteArgs("vectors", "--incremental", "--python", "embed.py:Embed", w.tableLocation("docs"))...)
	}
	w.addExpectedRows(w.tableLocation("vectors"), "SELECT range AS id, [range / 2] AS vector, {words: 1} AS about FROM range(2)")

	stream := w.millraceCommand(w.createOrWriteArgs("clicks", "--follow", "--partition-by", "day", "FROM input", "-")...)
	stream.Stdin = strings.NewReader(`{"day":"2026-01-01","n":1}` + "\n" + `{"day":"2026-01-02","n":2}` + "\n")
	w.mustRun(stream)
	w.addExpectedRows(w.tableLocation("clicks"), "SELECT DATE '2026-01-01' + range::INTEGER AS day, range + 1 AS n FROM range(2)")
	w.verifyExpectedRows()
}

func notEmptyMessage(kind *note.Kind, table string) string { return kind.New("name", table).GetText() }

func testRefusedWritesChangeNothing(w *writeFixture) {
	const row = "SELECT 1 AS id, 'a' AS k, {x: 1} AS s"
	w.runMillrace(w.createOrWriteArgs("t", "--partition-by", "k", row)...)
	for text, args := range map[string][]string{
		"is partitioned by k":                {"--append", "--partition-by", "id", row},
		"nor any other column of the result": {"--append", "SELECT 1 AS other"},
		`lacks the column "k"`:               {"--append", "SELECT 1 AS id"},
		`(it has the value "1.5")`:           {"--append", "SELECT 1.5 AS id, 'a' AS k"},
		"is parquet, but the output is":      {"--append", "--output-format", "parquet", row},
	} {
		w.expectFailure(text, w.writeArgs("t", args...)...)
	}

	w.expectFailure(`select CAST("span" AS VARCHAR[]) AS "span"`, w.createOrWriteArgs("new", "SELECT [INTERVAL 1 DAY] AS span")...)
	w.expectFailure("is both the input and the output",
		w.writeArgs("t", "--append", "--incremental", "FROM input", w.tableLocation("t"))...)
	if w.isDelta() {
		w.expectFailure(notEmptyMessage(note.DeltaNotEmpty, "t"), w.writeArgs("t", row)...)
		w.expectFailure("nullif()", w.writeArgs("t", "--append", "SELECT 1 AS id, '' AS k")...)
		w.expectFailure("is a Delta table", w.writeArgs("t/_delta_log", "--overwrite", row)...)
		w.writeFile("plain/a.csv", "a\n1\n")
		w.expectFailure("holds a.csv, but is no Delta table", w.createOrWriteArgs("plain", "--overwrite", row)...)
		w.expectFailure("only through a REST catalog", "run", "-o", "new/", "--output-format", "iceberg", row)
	} else {
		w.expectFailure("only appends", w.writeArgs("t", "--overwrite", row)...)
		w.expectFailure(notEmptyMessage(note.IcebergNotEmpty, w.tableLocation("t")), w.writeArgs("t", row)...)
	}

	w.addExpectedRows(w.tableLocation("t"), row)
	w.verifyExpectedRows()
}

// testRetryWritesEachRowOnce checks that a retry completes an append or a total without duplicating rows.
func testRetryWritesEachRowOnce(w *writeFixture) {
	w.writeFile("in/a.csv", "id\n1\n2\n3\n")
	w.writeFile("f.py", "import os\ndef f(row):\n  assert row['id'] != 2 or os.path.exists('"+w.path("mended")+"')\n  return row\n")
	partly := func(table string, args ...string) {
		must.OK(w, os.RemoveAll(w.path("mended")))
		w.expectWarning("sent to the dead letters",
			w.createOrWriteArgs(table, append([]string{"--max-bad", "1", "in/", "--python", "f.py:f", "--retries", "0"}, args...)...)...)
		w.writeFile("mended", "")
	}

	w.runMillrace(w.createOrWriteArgs("added", "SELECT 0 AS id")...)
	partly("added", "--append")
	w.runMillrace("retry")
	w.addExpectedRows(w.tableLocation("added"), "SELECT range AS id FROM range(4)")

	const sum = "SELECT sum(id) AS total FROM input"
	if partly("replaced", "--sql", sum); !w.isDelta() {
		w.expectFailure("only appends", "retry")
		w.expectFailure("only appends", w.writeArgs("totals", "--incremental", sum, "in/")...)
		w.verifyExpectedRows()
		return
	}
	w.runMillrace("retry")
	w.addExpectedRows("replaced", "SELECT 6 AS total")

	w.runMillrace(w.createOrWriteArgs("totals", "--incremental", sum, "in/")...)
	w.writeFile("in/b.csv", "id\n4\n")
	w.runMillrace(w.writeArgs("totals", "--incremental", sum, "in/")...)
	w.addExpectedRows("totals", "SELECT 10 AS total")

	// An incremental job must refuse to update its totals if another job has rewritten their rows.
	const groups = "SELECT id % 2 AS k, sum(id) AS total FROM input GROUP BY ALL"
	w.runMillrace(w.createOrWriteArgs("groups", "--incremental", "--partition-by", "k", groups, "in/")...)
	w.runMillrace(w.writeArgs("groups", "--overwrite-partitions", "FROM 'groups' WHERE k = 0")...)
	w.writeFile("more/c.csv", "id\n5\n")
	w.expectFailure("compute all totals again", w.writeArgs("groups", "--incremental", groups, "in/", "more/")...)

	w.runMillrace(w.createOrWriteArgs("own", "FROM input", "in/")...)
	w.runMillrace(w.writeArgs("own", "--overwrite", "SELECT id * 2 AS id FROM 'own'")...)
	w.addExpectedRows("own", "SELECT range * 2 AS id FROM range(1, 5)")
	w.verifyExpectedRows()
}

// An incremental job must refuse a table from which another program has removed the job's earlier rows. The
// table's log still has the job's last epoch, so the epoch alone doesn't show the loss.
func testRolledBackTableIsRefused(w *writeFixture) {
	for _, name := range []string{"a", "b"} {
		w.writeFile("in/"+name+".csv", "id\n1\n")
		w.runMillrace(w.createOrWriteArgs("restored", "--incremental", "FROM input", "in/")...)
	}
	w.runMillrace(w.createOrWriteArgs("emptied", "--incremental", "FROM input", "in/")...)
	w.mustRun(w.otherToolCommand("undo", w.tableLocation("restored"), w.tableLocation("emptied")))
	for _, name := range []string{"restored", "emptied"} {
		w.expectFailure("lacks the rows of earlier runs", w.writeArgs(name, "--incremental", "FROM input", "in/")...)
	}
	if w.isDelta() {
		w.runMillrace(w.writeArgs("restored", "--incremental", "--overwrite", "FROM input", "in/")...)
		w.runMillrace(w.writeArgs("restored", "--incremental", "FROM input", "in/")...)
	}
}

func testWriteFromCluster(w *writeFixture) {
	printed := w.startServer("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", w.TempDir()).StartupValues
	w.extraEnv = append(w.extraEnv, "MILLRACE_SERVER="+printed["listen"])
	worker := []string{"worker", "--join", printed["gossip"], "--data-root", w.dir}
	if !w.isDelta() {
		worker = append(worker, "--data-root", w.warehouseDir, "--allow-connect", w.catalogAddress)
	}

	w.startServer(worker...)
	for _, run := range [][]string{w.createOrWriteArgs("t", "--partition-by", "day", partitionedRowsSQL+"(10)"),
		w.writeArgs("t", "--append", partitionedRowsSQL+"(10, 20)")} {
		w.runMillrace(append([]string{"submit", "--wait"}, run[1:]...)...)
	}
	w.addExpectedRows(w.tableLocation("t"), partitionedRowsSQL+"(20)")
	w.verifyExpectedRows()
}

func testWriteFromSSHHosts(w *writeFixture) {
	if !w.isDelta() {
		w.Skip("the hosts have a network of their own, without the catalog")
	}
	hosts := sshhosts.Start(w.T)
	self := harness.TestBinaryPath()
	home := hosts.HomeDir("head")

	w.mustRun(w.programCommand("install", self, filepath.Join(home, "millrace")))
	hosts.WriteExecutable("head", "tmp/empty", "")
	hosts.WriteExecutable("head", "a.csv", "id,k\n0,0\n1,1\n2,0\n")
	run := w.createOrWriteArgs("t", "--ssh", "1/node1", "--partition-by", "k", "FROM input", "a.csv")
	w.mustRun(hosts.Command("head", append([]string{"TMPDIR=/home/try/tmp", "/home/try/millrace"}, run...)...))
	w.addExpectedRows(filepath.Join(home, "t"), "SELECT range AS id, range % 2 AS k FROM range(3)")
	w.verifyExpectedRows()
}
