//go:build linux && cgo

package tables

import (
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sshhosts"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// This file compares Millrace's reads of Delta and Iceberg tables with those of other readers. The tables have deleted
// rows and changed schemas. Each subtest reads them in one way, such as from a bucket or in many batches, and only
// records its results. A single run of testdata/readers.py compares all of them at the end.

var testAllTables = flag.Bool("every-table", false, "read every table in every way")

// rowGroupSkippingFilter returns a SQL condition for a table. The condition lets the scan skip some row groups that lie
// between the table's deleted rows.
func rowGroupSkippingFilter(table string) string {
	later := map[string]int{"sparse": 9100, "iceberg_positions": 640, "iceberg_vectors": 440, "delta_vectors": 1550}[table]
	return fmt.Sprintf("id < 6 OR id = 1700 OR id > %d", max(later, 30))
}

// readComparison runs jobs over the tables of testdata/readers.py, and records the expected rows of each job.
type readComparison struct {
	allTables []string // the tables' names

	lock        sync.Mutex
	compareArgs []string // the arguments for `readers.py compare`
}

// selectTables returns the named tables, or all tables if the flag -every-table is set.
func (r *readComparison) selectTables(names ...string) []string {
	if *testAllTables {
		return r.allTables
	}
	return names
}

// runAndRecord runs a job, and returns its log. It saves the job's result for a comparison at the end of the test. The
// parameter want is a query that computes the expected result from the rows that other programs have read.
func (r *readComparison) runAndRecord(u *testUser, want string, args ...string) string {
	u.Helper()
	return r.runWithAndRecord(u, func(args ...string) commandResult { return u.mustRun(u.millraceCommand(args...)) }, want, args...)
}

// runWithAndRecord is like runAndRecord, but runs the command through the given function.
func (r *readComparison) runWithAndRecord(u *testUser, run func(args ...string) commandResult, want string, args ...string) string {
	u.Helper()
	e := run(slices.Concat([]string{"run", "--output-format", "parquet"}, args)...)
	r.lock.Lock()
	defer r.lock.Unlock()
	name := fmt.Sprintf("%s-%d.parquet", filepath.Base(u.Name()), len(r.compareArgs))
	u.writeFile(name, e.stdout)
	r.compareArgs = append(r.compareArgs, name, want)
	return e.stderr
}

func TestTableRead_MatchesOtherReaders(t *testing.T) {
	u, r := newTestUser(t), &readComparison{}
	script, err := filepath.Abs("testdata/readers.py")
	must.OK(u, err)
	u.mustRun(u.programCommand("python3", script, "make"))

	entries, err := os.ReadDir(u.path("tables"))
	must.OK(u, err)
	for _, e := range entries {
		r.allTables = append(r.allTables, e.Name())
	}

	t.Run("ways", func(t *testing.T) {
		for name, way := range map[string]func(*testUser){
			"local": r.testLocalRead, "split": r.testReadInManyBatches, "joined": r.testReadAsJoinedTable,
			"bucket": r.testReadFromBucket, "ssh": r.testReadOverSSH, "function": r.testReadIntoFunction,
			"bad": r.testBadRowsAmongDeletedRows,
		} {
			t.Run(name, func(t *testing.T) { t.Parallel(); way(u.forSubtest(t)) })
		}
	})

	if wrong := u.mustRun(u.programCommand("python3", append([]string{script, "compare"}, r.compareArgs...)...)).stdout; wrong != "" {
		t.Error(wrong)
	}
}

// testLocalRead reads the tables from local files. It sets a different time zone, which must not shift the timestamps
// that Spark stores without a zone.
func (r *readComparison) testLocalRead(u *testUser) {
	for _, name := range r.allTables {
		r.runAndRecord(u, "FROM "+name, "--time-zone", "Asia/Tokyo", "FROM input", "tables/"+name)
	}
	r.runAndRecord(u, "SELECT count(*) AS n FROM sparse", "SELECT count(*) AS n FROM input", "tables/sparse")
	r.runAndRecord(u, "SELECT min(id) AS low, max(id) AS high FROM delta_vectors",
		"SELECT min(id) AS low, max(id) AS high FROM input", "tables/delta_vectors")
	r.runAndRecord(u, "SELECT id FROM sparse ORDER BY id DESC LIMIT 20",
		"SELECT id FROM (FROM input ORDER BY id DESC LIMIT 20)", "tables/sparse")
	// The cast must not see the deleted rows, whose values are not numbers.
	r.runAndRecord(u, "SELECT id FROM sparse WHERE number::INT > 7", "SELECT id FROM input WHERE number::INT > 7", "tables/sparse")
	r.runAndRecord(u, "SELECT id, 'tables/sparse/0.parquet' AS filename FROM sparse WHERE id < 50",
		"SELECT id, filename FROM input WHERE id < 50", "tables/sparse")
}

func (r *readComparison) testReadInManyBatches(u *testUser) {
	for _, name := range r.selectTables("sparse", "iceberg_positions") {
		r.runAndRecord(u, "FROM "+name, "--batch", "1/23", "FROM input", "tables/"+name)
	}
}

// testReadAsJoinedTable reads each table as a joined table, in a job whose main input is something else. Such a table
// is either loaded once, or read again at each scan.
func (r *readComparison) testReadAsJoinedTable(u *testUser) {
	u.writeFile("one.csv", "one\n1\n")
	for _, name := range r.selectTables("sparse", "delta_renamed") {
		r.runAndRecord(u, "FROM "+name, "--table", "t=tables/"+name, "SELECT t.* FROM input, t", "one.csv")
	}
	const query = "SELECT a.id, b.region FROM %s a JOIN %s b USING (id)"
	r.runAndRecord(u, fmt.Sprintf(query, "sparse", "iceberg_positions"), "--batch", "1/5",
		fmt.Sprintf(query, "delta_scan('tables/sparse')", "iceberg_scan('tables/iceberg_positions')"))
}

// testReadFromBucket reads the tables from a bucket, with a filter for which a job must download only some row groups.
func (r *readComparison) testReadFromBucket(u *testUser) {
	b := storetest.NewBucket(u.T, "s3")
	u.extraEnv = append(u.extraEnv, b.Env()...)

	objects, tables := map[string]string{}, r.selectTables("sparse", "evolved", "delta_renamed", "iceberg_positions")
	for _, name := range tables {
		must.OK(u, fs.WalkDir(os.DirFS(u.path("tables")), name, func(key string, e fs.DirEntry, err error) error {
			if err != nil || e.IsDir() {
				return err
			}
			content, err := os.ReadFile(u.path("tables/" + key))
			objects[key] = string(content)
			return err
		}))
	}
	b.PutAll(objects)
	// This copy of a catalog's metadata must stay the newest file, or its version hint would be refused as stale.
	const hinted = "evolved/metadata/v1.metadata.json"
	b.PutAll(map[string]string{hinted: objects[hinted]})

	for _, name := range tables {
		b.ResetRequests()
		log := r.runAndRecord(u, "FROM "+name+" WHERE "+rowGroupSkippingFilter(name), "--batch", "1/5",
			"FROM input WHERE "+rowGroupSkippingFilter(name), b.URL(name))
		if strings.Contains(log, sql.FetchedAllColumnsCounter) {
			u.Errorf("%s: an excerpt lacked a column:\n%s", name, log)
		}
		if all := int64(len(objects["sparse/2.parquet"])); name == "sparse" && b.BytesRead() > all*2/3 {
			u.Errorf("the job has fetched %d bytes of %d, and so has hardly skipped row groups", b.BytesRead(), all)
		}
	}

	// The columns a and b have swapped their names. In the table's old files, the name "again" belongs to a
	// different column than it does now.
	const swapped = "SELECT b, point.x FROM %s WHERE a > 1005 AND again IS NULL"
	r.runAndRecord(u, fmt.Sprintf(swapped, "evolved"), fmt.Sprintf(swapped, "input"), b.URL("evolved"))
	joined := "SELECT id FROM %s WHERE id IN (SELECT id + 1 FROM %s WHERE " + rowGroupSkippingFilter("sparse") + ")"
	r.runAndRecord(u, fmt.Sprintf(joined, "sparse", "sparse"), "--table", "t="+b.URL("sparse"),
		fmt.Sprintf(joined, "input", "t"), "tables/sparse")
}

// testReadOverSSH reads the tables with `run --ssh`, on a host that can see neither the tables' files nor their lists
// of deleted rows.
func (r *readComparison) testReadOverSSH(u *testUser) {
	hosts := sshhosts.Start(u.T)
	self := harness.TestBinaryPath()
	home := hosts.HomeDir("head")
	u.mustRun(u.programCommand("cp", "-r", self, u.path("tables"), home))
	u.mustRun(u.programCommand("chmod", "-R", "a+rX", filepath.Join(home, "tables"), filepath.Join(home, filepath.Base(self))))

	onHead := func(args ...string) commandResult {
		return u.mustRun(hosts.Command("head", append([]string{"TMPDIR=/home/try/tmp", "/home/try/" + filepath.Base(self)}, args...)...))
	}
	hosts.WriteExecutable("head", "tmp/empty", "")
	for _, name := range r.selectTables("iceberg_positions") {
		r.runWithAndRecord(u, onHead, "FROM "+name+" WHERE "+rowGroupSkippingFilter(name), "--ssh", "1/node1", "--batch", "1/3",
			"FROM input WHERE "+rowGroupSkippingFilter(name), "tables/"+name)
	}
}

func (r *readComparison) testReadIntoFunction(u *testUser) {
	u.writeFile("same.py", "def same(rows):\n    return rows\n")
	u.writeFile("regions.py", `
import millrace

REGIONS = {row["id"]: row["region"] for row in millrace.table("regions")}

def add(row):
    return {"id": row["id"], "region": REGIONS[row["id"]]} if row["id"] in REGIONS else None
`)

	for _, name := range r.selectTables("delta_renamed", "iceberg_positions") {
		r.runAndRecord(u, "FROM "+name, "--python-batches", "--python", "same.py:same", "tables/"+name)
	}
	r.runAndRecord(u, "SELECT id, region FROM delta_vectors JOIN iceberg_positions USING (id)",
		"--table", "regions=tables/iceberg_positions", "--python", "regions.py:add", "tables/delta_vectors")

	u.expectFailure("can't use their paths", "run", "--command", "wc -c {}", "tables/sparse")
	u.expectFailure("a program can't get them", "run", "--table", "t=tables/sparse", "--command", "cat", ":::", "a")
}

// testBadRowsAmongDeletedRows dead-letters bad rows that lie between deleted rows. If a row's position were computed
// wrongly, the job would lose a neighbouring row or report it as bad.
func (r *readComparison) testBadRowsAmongDeletedRows(u *testUser) {
	u.writeFile("bad.py", "def check(row):\n    assert row['id'] % 100 != 1\n    return {'id': row['id']}\n")
	const failing = "SELECT id FROM input WHERE CASE WHEN id % 100 = 1 THEN error('bad') ELSE true END"
	for _, stage := range [][]string{{"--sql", failing}, {"--python", "bad.py:check"}} {
		deadLetters := "letters" + stage[0] + ".jsonl"
		mayBePartial := func(args ...string) commandResult { return u.runToExit(u.millraceCommand(args...)) }
		r.runWithAndRecord(u, mayBePartial, "SELECT id FROM iceberg_positions WHERE id % 100 != 1",
			stage[0], stage[1], "--retries", "0", "--max-bad", "100", "--dead-letters", deadLetters, "tables/iceberg_positions")
		r.runAndRecord(u, "SELECT id, point.east FROM iceberg_positions WHERE id % 100 = 1",
			"SELECT (record->>'id')::INT AS id, (record->>'$.point.east')::BIGINT AS east FROM input", deadLetters)
	}
}
