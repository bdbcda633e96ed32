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

// writer is a user who writes tables of one format.
type writer struct {
	*user
	catalog   string // the address of Iceberg's catalog; empty for Delta
	namespace string
	warehouse string
	checks    []string // the arguments for `written.py check`
}

var withKafka = flag.Bool("kafka", false, "also stream from Kafka, which waits for two checkpoints")

// TestWriting runs each test for Delta and for Iceberg. The tests share a catalog, which is slow to start. With
// `make tables`, the tests also cover Kafka, and use Spark as an additional reader.
func TestWriting(t *testing.T) {
	u := newUser(t)
	must.OK(u, os.Mkdir(u.path("warehouse"), 0o700)) // a worker's data root must exist
	catalog, err := testservers.Iceberg(u.path("warehouse"))
	if errors.Is(err, testservers.ErrMissing) {
		t.Skip(err)
	}
	must.OK(u, err)
	t.Cleanup(func() { must.OK(u, catalog.Close()) })
	for name, test := range map[string]func(*writer){
		"others_read": othersReadWhatIsWritten, "refusals": refusedWritesChangeNothing, "retries": retriesLeaveEachRowOnce, "set_back": setBackTableIsRefused,
		"race": eightJobsCommitAtOnce, "cluster": clusterWrites, "ssh": hostsWrite, "kafka": killedStreamContinues,
		"new_columns": nightlyLoadGainsColumns, "foreign": foreignTableGetsAdvice, "new_type": nightlyLoadChangesAType, "skip": changedRowsAreSkipped,
	} {
		t.Run(name+"/delta", func(t *testing.T) { test(&writer{user: newUser(t)}) })
		t.Run(name+"/iceberg", func(t *testing.T) {
			test(&writer{user: newUser(t), catalog: catalog.Address, namespace: name, warehouse: u.path("warehouse")})
		})
	}
}

func (w *writer) isDelta() bool { return w.catalog == "" }

// table returns a table's location.
func (w *writer) table(name string) string {
	if w.isDelta() {
		return name
	}
	return "iceberg://" + w.catalog + "/" + w.namespace + "/" + name
}

// into returns the arguments of a run that adds to a table.
func (w *writer) into(name string, args ...string) []string {
	return append([]string{"run", "-o", w.table(name)}, args...)
}

// creating is like the method into, for a table that may not exist yet.
func (w *writer) creating(name string, args ...string) []string {
	if w.isDelta() {
		args = append(args, "--output-format", "delta")
	}
	return w.into(name, args...)
}

// expect records that a table should have the same rows as a query. The method verify later compares the rows,
// without a filter and with each of the filters.
func (w *writer) expect(table, query string, filters ...string) {
	w.checks = append(w.checks, table, query, strings.Join(filters, ";"))
}

// verify reads the tables with other programs, and checks the expectations that expect has recorded.
func (w *writer) verify() {
	w.Helper()
	if differences := w.succeed(w.others(append([]string{"check"}, w.checks...)...)).out; differences != "" {
		w.Error(differences)
	}
}

func (w *writer) others(args ...string) *exec.Cmd {
	script, err := filepath.Abs("testdata/written.py")
	must.OK(w, err)
	return w.program(cmp.Or(os.Getenv("SPARK_PYTHON"), "python3"), append([]string{script}, args...)...)
}

// The rows with an id of 2 or 3 have NULL in the last columns.
const everyType = `SELECT range AS id, [range, 0.5]::FLOAT[2] AS vector, v.* FROM range(6), LATERAL (SELECT IF(range IN (2, 3), NULL, {
	yes: range % 2 = 0, tiny: (range - 3)::TINYINT, unsigned: (4294967295 - range)::UINTEGER, wide: (18446744073709551615 - range)::UBIGINT,
	total: (range - 3)::HUGEINT * 10000000000000000000000, price: (range - 2.25)::DECIMAL(9, 2), single: (range / 10)::FLOAT,
	ratio: IF(range = 4, 'nan'::DOUBLE, range / 3), essay: repeat('é', 40) || range, word: 'w' || range, "raw bytes": encode('b' || range),
	day: DATE '1969-12-30' + range::INTEGER, local: TIMESTAMP '2026-01-02 03:04:05.678901' + to_hours(range),
	instant: TIMESTAMPTZ '2026-01-02 03:04:05.678901+02' + to_hours(range), nanos: TIMESTAMP_NS '2026-01-02 03:04:05.678901',
	kind: 'a'::ENUM('a', 'b'), doc: '{"a":1}'::JSON, uid: ('00000000-0000-0000-0000-00000000000' || range)::UUID,
	nested: {a: [{b: range, c: NULL::VARCHAR}, NULL], m: MAP {'k': [range::UTINYINT]}}}) AS v)`

const partitions = `SELECT range AS id, ['a/b é', 'x+y%20', NULL, 'NULL', 'k=v:1'][range % 5 + 1] AS place, DATE '2026-01-01' + (range % 2)::INTEGER AS day,
	TIMESTAMPTZ '2026-01-02 03:04:05.25+02' AS since FROM range`

func othersReadWhatIsWritten(w *writer) {
	w.millrace(w.creating("types", "--row-group-size", "2", everyType)...)
	w.expect(w.table("types"), everyType, "word >= 'w5'", "word IS NULL", "essay > '"+strings.Repeat("é", 39)+"'", "price < -2.00", "day < '1969-12-31'", "id = 5")

	w.millrace(w.creating("parts", "--partition-by", "place,day,since", partitions+"(20)")...)
	w.millrace(w.into("parts", "--append", "SELECT since, day, place, id::INTEGER AS ID FROM ("+partitions+"(20, 30))")...)
	want := partitions + "(30)"
	if w.isDelta() {
		w.millrace(w.into("parts", "--overwrite-partitions", partitions+"(40, 43)")...)
		want += " WHERE id % 10 > 2 UNION ALL " + partitions + "(40, 43)"
	}
	w.expect(w.table("parts"), want, "place = 'a/b é'", "place IS NULL", "day = '2026-01-02'")

	// The statistics must not exclude empty or very long strings.
	const texts = "SELECT ['', 'a', 'b'][range + 1] AS short, ['a', 'b', repeat('z', 5000)][range + 1] AS long FROM range(3)"
	w.millrace(w.creating("texts", "--row-group-size", "2", texts)...)
	w.expect(w.table("texts"), texts, "short = ''", "long > 'y'")

	// These columns have several pages, a dictionary with runs, and NULLs both in runs and between values.
	const paged = `SELECT range AS id, 'k' || range // 50 % 300 AS word, IF(range % 7 = 0 OR range < 100, NULL, range % 1000) AS n,
		range % 3 = 0 AS third, [range] AS l, md5(range::VARCHAR) AS sum FROM range(40000)`
	w.millrace(w.creating("paged", paged)...)
	w.expect(w.table("paged"), paged, "word = 'k7'", "n = 999")

	const required = `SELECT range AS id, IF(range = 1, NULL, {n: range, word: 'w', x: 0.5::DOUBLE}) AS s, IF(range = 2, NULL, [range, 7]) AS l,
		MAP {'k': {n: range}} AS m FROM range(4)`
	w.succeed(w.others("strict", w.table("required")))
	w.millrace(w.into("required", required)...)
	w.refused("allows no NULL", w.into("required", "--append", "SELECT 1 AS id, {n: 1} AS s")...)
	w.expect(w.table("required"), required, "id = 1")

	w.millrace(w.creating("empty", "SELECT 1 AS id WHERE false")...)
	w.expect(w.table("empty"), "SELECT 1 AS id WHERE false")

	w.write("embed.py", "class Embed:\n  def __call__(self, row): return {'id': row['id'], 'vector': [row['id'] / 2], 'about': {'words': 1}}\n")
	for id := range 2 {
		w.millrace(w.creating("docs", "--append", fmt.Sprintf("SELECT %d AS id", id))...)
		w.millrace(w.creating("vectors", "--incremental", "--python", "embed.py:Embed", w.table("docs"))...)
	}
	w.expect(w.table("vectors"), "SELECT range AS id, [range / 2] AS vector, {words: 1} AS about FROM range(2)")

	stream := w.command(w.creating("clicks", "--follow", "--partition-by", "day", "FROM input", "-")...)
	stream.Stdin = strings.NewReader(`{"day":"2026-01-01","n":1}` + "\n" + `{"day":"2026-01-02","n":2}` + "\n")
	w.succeed(stream)
	w.expect(w.table("clicks"), "SELECT DATE '2026-01-01' + range::INTEGER AS day, range + 1 AS n FROM range(2)")
	w.verify()
}

func notEmpty(kind *note.Kind, table string) string { return kind.New("name", table).GetText() }

func refusedWritesChangeNothing(w *writer) {
	const row = "SELECT 1 AS id, 'a' AS k, {x: 1} AS s"
	w.millrace(w.creating("t", "--partition-by", "k", row)...)
	for text, args := range map[string][]string{
		"is partitioned by k":                {"--append", "--partition-by", "id", row},
		"nor any other column of the result": {"--append", "SELECT 1 AS other"},
		`lacks the column "k"`:               {"--append", "SELECT 1 AS id"},
		`(it has the value "1.5")`:           {"--append", "SELECT 1.5 AS id, 'a' AS k"},
		"is parquet, but the output is":      {"--append", "--output-format", "parquet", row},
	} {
		w.refused(text, w.into("t", args...)...)
	}
	w.refused(`select CAST("span" AS VARCHAR[]) AS "span"`, w.creating("new", "SELECT [INTERVAL 1 DAY] AS span")...)
	w.refused("is both the input and the output", w.into("t", "--append", "--incremental", "FROM input", w.table("t"))...)
	if w.isDelta() {
		w.refused(notEmpty(note.DeltaNotEmpty, "t"), w.into("t", row)...)
		w.refused("nullif()", w.into("t", "--append", "SELECT 1 AS id, '' AS k")...)
		w.refused("is a Delta table", w.into("t/_delta_log", "--overwrite", row)...)
		w.write("plain/a.csv", "a\n1\n")
		w.refused("holds a.csv, but is no Delta table", w.creating("plain", "--overwrite", row)...)
		w.refused("only through a REST catalog", "run", "-o", "new/", "--output-format", "iceberg", row)
	} else {
		w.refused("only appends", w.into("t", "--overwrite", row)...)
		w.refused(notEmpty(note.IcebergNotEmpty, w.table("t")), w.into("t", row)...)
	}
	w.expect(w.table("t"), row)
	w.verify()
}

func retriesLeaveEachRowOnce(w *writer) {
	w.write("in/a.csv", "id\n1\n2\n3\n")
	w.write("f.py", "import os\ndef f(row):\n  assert row['id'] != 2 or os.path.exists('"+w.path("mended")+"')\n  return row\n")
	partly := func(table string, args ...string) {
		must.OK(w, os.RemoveAll(w.path("mended")))
		w.warned("sent to the dead letters", w.creating(table, append([]string{"--max-bad", "1", "in/", "--python", "f.py:f", "--retries", "0"}, args...)...)...)
		w.write("mended", "")
	}
	w.millrace(w.creating("added", "SELECT 0 AS id")...)
	partly("added", "--append")
	w.millrace("retry")
	w.expect(w.table("added"), "SELECT range AS id FROM range(4)")

	const sum = "SELECT sum(id) AS total FROM input"
	if partly("replaced", "--sql", sum); !w.isDelta() {
		w.refused("only appends", "retry")
		w.refused("only appends", w.into("totals", "--incremental", sum, "in/")...)
		w.verify()
		return
	}
	w.millrace("retry")
	w.expect("replaced", "SELECT 6 AS total")

	w.millrace(w.creating("totals", "--incremental", sum, "in/")...)
	w.write("in/b.csv", "id\n4\n")
	w.millrace(w.into("totals", "--incremental", sum, "in/")...)
	w.expect("totals", "SELECT 10 AS total")

	// An incremental job must refuse to update its totals if another job has rewritten their rows.
	const groups = "SELECT id % 2 AS k, sum(id) AS total FROM input GROUP BY ALL"
	w.millrace(w.creating("groups", "--incremental", "--partition-by", "k", groups, "in/")...)
	w.millrace(w.into("groups", "--overwrite-partitions", "FROM 'groups' WHERE k = 0")...)
	w.write("more/c.csv", "id\n5\n")
	w.refused("compute all totals again", w.into("groups", "--incremental", groups, "in/", "more/")...)

	w.millrace(w.creating("own", "FROM input", "in/")...)
	w.millrace(w.into("own", "--overwrite", "SELECT id * 2 AS id FROM 'own'")...)
	w.expect("own", "SELECT range * 2 AS id FROM range(1, 5)")
	w.verify()
}

// An incremental job must refuse a table from which another program has removed the job's earlier rows. The
// table's log still has the job's last epoch, so the epoch alone doesn't show the loss.
func setBackTableIsRefused(w *writer) {
	for _, name := range []string{"a", "b"} {
		w.write("in/"+name+".csv", "id\n1\n")
		w.millrace(w.creating("restored", "--incremental", "FROM input", "in/")...)
	}
	w.millrace(w.creating("emptied", "--incremental", "FROM input", "in/")...)
	w.succeed(w.others("undo", w.table("restored"), w.table("emptied")))
	for _, name := range []string{"restored", "emptied"} {
		w.refused("lacks the rows of earlier runs", w.into(name, "--incremental", "FROM input", "in/")...)
	}
	if w.isDelta() {
		w.millrace(w.into("restored", "--incremental", "--overwrite", "FROM input", "in/")...)
		w.millrace(w.into("restored", "--incremental", "FROM input", "in/")...)
	}
}

func clusterWrites(w *writer) {
	printed := w.start("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", w.TempDir()).Printed
	w.env = append(w.env, "MILLRACE_SERVER="+printed["listen"])
	worker := []string{"worker", "--join", printed["gossip"], "--data-root", w.dir}
	if !w.isDelta() {
		worker = append(worker, "--data-root", w.warehouse, "--allow-connect", w.catalog)
	}
	w.start(worker...)
	for _, run := range [][]string{w.creating("t", "--partition-by", "day", partitions+"(10)"), w.into("t", "--append", partitions+"(10, 20)")} {
		w.millrace(append([]string{"submit", "--wait"}, run[1:]...)...)
	}
	w.expect(w.table("t"), partitions+"(20)")
	w.verify()
}

func hostsWrite(w *writer) {
	if !w.isDelta() {
		w.Skip("the hosts have a network of their own, without the catalog")
	}
	hosts := sshhosts.Start(w.T)
	self := harness.Self()
	home := hosts.Home("head")
	w.succeed(w.program("install", self, filepath.Join(home, "millrace")))
	hosts.Write("head", "tmp/empty", "")
	hosts.Write("head", "a.csv", "id,k\n0,0\n1,1\n2,0\n")
	run := w.creating("t", "--ssh", "1/node1", "--partition-by", "k", "FROM input", "a.csv")
	w.succeed(hosts.Command("head", append([]string{"TMPDIR=/home/try/tmp", "/home/try/millrace"}, run...)...))
	w.expect(filepath.Join(home, "t"), "SELECT range AS id, range % 2 AS k FROM range(3)")
	w.verify()
}
