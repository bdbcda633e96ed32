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

var everyTable = flag.Bool("every-table", false, "read every table in every way")

// someRows returns a SQL condition for a table. The condition lets the scan skip some row groups that lie between
// the table's deleted rows.
func someRows(table string) string {
	later := map[string]int{"sparse": 9100, "iceberg_positions": 640, "iceberg_vectors": 440, "delta_vectors": 1550}[table]
	return fmt.Sprintf("id < 6 OR id = 1700 OR id > %d", max(later, 30))
}

// readings runs jobs over the tables of testdata/readers.py, and records the expected rows of each job.
type readings struct {
	all []string // the tables' names

	lock    sync.Mutex
	results []string // the arguments for `readers.py compare`
}

// chosen returns the named tables, or all tables if the flag -every-table is set.
func (r *readings) chosen(names ...string) []string {
	if *everyTable {
		return r.all
	}
	return names
}

// read runs a job, and returns its log. It saves the job's result for a comparison at the end of the test. The
// parameter want is a query that computes the expected result from the rows that other programs have read.
func (r *readings) read(u *user, want string, args ...string) string {
	u.Helper()
	return r.readBy(u, func(args ...string) ending { return u.succeed(u.command(args...)) }, want, args...)
}

func (r *readings) readBy(u *user, run func(args ...string) ending, want string, args ...string) string {
	u.Helper()
	e := run(slices.Concat([]string{"run", "--output-format", "parquet"}, args)...)
	r.lock.Lock()
	defer r.lock.Unlock()
	name := fmt.Sprintf("%s-%d.parquet", filepath.Base(u.Name()), len(r.results))
	u.write(name, e.out)
	r.results = append(r.results, name, want)
	return e.log
}

func TestTablesGiveTheRowsOfOtherReaders(t *testing.T) {
	u, r := newUser(t), &readings{}
	script, err := filepath.Abs("testdata/readers.py")
	must.OK(u, err)
	u.succeed(u.program("python3", script, "make"))
	entries, err := os.ReadDir(u.path("tables"))
	must.OK(u, err)
	for _, e := range entries {
		r.all = append(r.all, e.Name())
	}
	t.Run("ways", func(t *testing.T) {
		for name, way := range map[string]func(*user){
			"local": r.local, "split": r.split, "joined": r.joined, "bucket": r.fromBucket, "ssh": r.overSSH, "function": r.intoFunction,
			"bad": r.badRows,
		} {
			t.Run(name, func(t *testing.T) { t.Parallel(); way(u.in(t)) })
		}
	})
	if wrong := u.succeed(u.program("python3", append([]string{script, "compare"}, r.results...)...)).out; wrong != "" {
		t.Error(wrong)
	}
}

// local reads the tables from local files. It sets a different time zone, which must not shift the timestamps that
// Spark stores without a zone.
func (r *readings) local(u *user) {
	for _, name := range r.all {
		r.read(u, "FROM "+name, "--time-zone", "Asia/Tokyo", "FROM input", "tables/"+name)
	}
	r.read(u, "SELECT count(*) AS n FROM sparse", "SELECT count(*) AS n FROM input", "tables/sparse")
	r.read(u, "SELECT min(id) AS low, max(id) AS high FROM delta_vectors", "SELECT min(id) AS low, max(id) AS high FROM input", "tables/delta_vectors")
	r.read(u, "SELECT id FROM sparse ORDER BY id DESC LIMIT 20", "SELECT id FROM (FROM input ORDER BY id DESC LIMIT 20)", "tables/sparse")
	// The cast must not see the deleted rows, whose values are not numbers.
	r.read(u, "SELECT id FROM sparse WHERE number::INT > 7", "SELECT id FROM input WHERE number::INT > 7", "tables/sparse")
	r.read(u, "SELECT id, 'tables/sparse/0.parquet' AS filename FROM sparse WHERE id < 50", "SELECT id, filename FROM input WHERE id < 50", "tables/sparse")
}

func (r *readings) split(u *user) {
	for _, name := range r.chosen("sparse", "iceberg_positions") {
		r.read(u, "FROM "+name, "--batch", "1/23", "FROM input", "tables/"+name)
	}
}

// joined reads each table as a joined table, in a job whose main input is something else. Such a table is either
// loaded once, or read again at each scan.
func (r *readings) joined(u *user) {
	u.write("one.csv", "one\n1\n")
	for _, name := range r.chosen("sparse", "delta_renamed") {
		r.read(u, "FROM "+name, "--table", "t=tables/"+name, "SELECT t.* FROM input, t", "one.csv")
	}
	const query = "SELECT a.id, b.region FROM %s a JOIN %s b USING (id)"
	r.read(u, fmt.Sprintf(query, "sparse", "iceberg_positions"), "--batch", "1/5", fmt.Sprintf(query, "delta_scan('tables/sparse')", "iceberg_scan('tables/iceberg_positions')"))
}

func (r *readings) fromBucket(u *user) {
	b := storetest.NewBucket(u.T, "s3")
	u.env = append(u.env, b.Env()...)
	objects, tables := map[string]string{}, r.chosen("sparse", "evolved", "delta_renamed", "iceberg_positions")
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
	for _, name := range tables {
		b.Reset()
		log := r.read(u, "FROM "+name+" WHERE "+someRows(name), "--batch", "1/5", "FROM input WHERE "+someRows(name), b.URL(name))
		if strings.Contains(log, sql.AllColumnsCounter) {
			u.Errorf("%s: an excerpt lacked a column:\n%s", name, log)
		}
		if all := int64(len(objects["sparse/2.parquet"])); name == "sparse" && b.Bytes() > all*2/3 {
			u.Errorf("the job has fetched %d bytes of %d, and so has hardly skipped row groups", b.Bytes(), all)
		}
	}
	// The columns a and b have swapped their names. In the table's old files, the name "again" belongs to a
	// different column than it does now.
	const swapped = "SELECT b, point.x FROM %s WHERE a > 1005 AND again IS NULL"
	r.read(u, fmt.Sprintf(swapped, "evolved"), fmt.Sprintf(swapped, "input"), b.URL("evolved"))
	joined := "SELECT id FROM %s WHERE id IN (SELECT id + 1 FROM %s WHERE " + someRows("sparse") + ")"
	r.read(u, fmt.Sprintf(joined, "sparse", "sparse"), "--table", "t="+b.URL("sparse"), fmt.Sprintf(joined, "input", "t"), "tables/sparse")
}

// overSSH reads the tables with `run --ssh`, on a host that can see neither the tables' files nor their lists of
// deleted rows.
func (r *readings) overSSH(u *user) {
	hosts := sshhosts.Start(u.T)
	self := harness.Self()
	home := hosts.Home("head")
	u.succeed(u.program("cp", "-r", self, u.path("tables"), home))
	u.succeed(u.program("chmod", "-R", "a+rX", filepath.Join(home, "tables"), filepath.Join(home, filepath.Base(self))))
	onHead := func(args ...string) ending {
		return u.succeed(hosts.Command("head", append([]string{"TMPDIR=/home/try/tmp", "/home/try/" + filepath.Base(self)}, args...)...))
	}
	hosts.Write("head", "tmp/empty", "")
	for _, name := range r.chosen("iceberg_positions") {
		r.readBy(u, onHead, "FROM "+name+" WHERE "+someRows(name), "--ssh", "1/node1", "--batch", "1/3", "FROM input WHERE "+someRows(name), "tables/"+name)
	}
}

func (r *readings) intoFunction(u *user) {
	u.write("same.py", "def same(rows):\n    return rows\n")
	u.write("regions.py", `
import millrace

REGIONS = {row["id"]: row["region"] for row in millrace.table("regions")}

def add(row):
    return {"id": row["id"], "region": REGIONS[row["id"]]} if row["id"] in REGIONS else None
`)
	for _, name := range r.chosen("delta_renamed", "iceberg_positions") {
		r.read(u, "FROM "+name, "--python-batches", "--python", "same.py:same", "tables/"+name)
	}
	r.read(u, "SELECT id, region FROM delta_vectors JOIN iceberg_positions USING (id)",
		"--table", "regions=tables/iceberg_positions", "--python", "regions.py:add", "tables/delta_vectors")
	u.refused("can't use their paths", "run", "--command", "wc -c {}", "tables/sparse")
	u.refused("a program can't get them", "run", "--table", "t=tables/sparse", "--command", "cat", ":::", "a")
}

// badRows dead-letters bad rows that lie between deleted rows. If a row's position were computed wrongly, the job
// would lose a neighbouring row or report it as bad.
func (r *readings) badRows(u *user) {
	u.write("bad.py", "def check(row):\n    assert row['id'] % 100 != 1\n    return {'id': row['id']}\n")
	const failing = "SELECT id FROM input WHERE CASE WHEN id % 100 = 1 THEN error('bad') ELSE true END"
	for _, stage := range [][]string{{"--sql", failing}, {"--python", "bad.py:check"}} {
		letters := "letters" + stage[0] + ".jsonl"
		mayBePartial := func(args ...string) ending { return u.finish(u.command(args...)) }
		r.readBy(u, mayBePartial, "SELECT id FROM iceberg_positions WHERE id % 100 != 1",
			stage[0], stage[1], "--retries", "0", "--max-bad", "100", "--dead-letters", letters, "tables/iceberg_positions")
		r.read(u, "SELECT id, point.east FROM iceberg_positions WHERE id % 100 = 1",
			"SELECT (record->>'id')::INT AS id, (record->>'$.point.east')::BIGINT AS east FROM input", letters)
	}
}
