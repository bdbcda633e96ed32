//go:build cgo

package toy_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/internal/tests/connectortest"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// TestMain lets the test binary act as a millrace with the toy connector.
func TestMain(m *testing.M) {
	if harness.IsRunningAsMillrace() {
		cli.Main()
	}
	m.Run()
}

// testDir is a folder in which a long test keeps its tables and runs Millrace.
type testDir struct {
	*testing.T
	dir     string
	folders harness.Folders
}

func newTestDir(t *testing.T) testDir {
	longtest.Skip(t)
	t.Parallel()
	return testDir{t, t.TempDir(), harness.NewFolders(t)}
}

func (d testDir) tableURL(table string) string { return "toy://" + filepath.Join(d.dir, table) }

// appendRows appends rows with the given IDs to a table, and returns its URL. The row 1 has the name n1, and so on.
func (d testDir) appendRows(table string, ids ...int64) string {
	var rows []connectortest.Row
	for _, id := range ids {
		rows = append(rows, connectortest.Row{ID: id, Name: new(fmt.Sprint("n", id))})
	}
	connectortest.WriteRows(d, sinkAt(d.tableURL(table)), rows)
	return d.tableURL(table)
}

// wantRows checks a table's rows, in any order. They are written as in "1:n1 2:NULL".
func (d testDir) wantRows(table, want string) {
	d.Helper()
	var got []string
	for _, row := range connectortest.ReadRows(d, sourceAt(d.tableURL(table))) {
		name := "NULL"
		if row.Name != nil {
			name = *row.Name
		}
		got = append(got, fmt.Sprint(row.ID, ":", name))
	}

	slices.Sort(got)
	if strings.Join(got, " ") != want {
		d.Errorf("the table %s has %v, want [%s]", table, got, want)
	}
}

// command returns a process of the binary, which ends with the test at the latest.
func (d testDir) command(args ...string) *exec.Cmd {
	cmd := harness.Command(d, harness.HangTimeout, harness.TestBinaryPath(), args...)
	cmd.Dir, cmd.Env = d.dir, d.folders.Env()
	return cmd
}

// runJob runs a job that must succeed, and returns its statistics.
func (d testDir) runJob(args ...string) *pb.JobStats {
	d.Helper()
	stdout, stderr, status := harness.Run(d, d.command(append(args, "--json")...))
	summary := &pb.Summary{}
	if err := protojson.Unmarshal([]byte(stdout), summary); err != nil || status != 0 {
		d.Fatalf("%q: status %d, %v\n%s%s", args, status, err, stdout, stderr)
	}
	return summary.GetJob().GetStats()
}

// wantJobFailure runs a job that must fail with a message.
func (d testDir) wantJobFailure(message string, args ...string) {
	d.Helper()
	output, err := d.command(args...).CombinedOutput()
	if err == nil || !strings.Contains(string(output), message) {
		d.Errorf("%q: got %v, want a failure with %q\n%s", args, err, message, output)
	}
}

// startServer starts a coordinator or a worker, and returns the addresses that it prints.
func (d testDir) startServer(args ...string) map[string]string {
	d.Helper()
	cmd := d.command(args...)
	cmd.Stderr = d.Output()
	return harness.StartServer(d, cmd).StartupValues
}

// checkQueries runs queries with a command such as run.
func (d testDir) checkQueries(command ...string) {
	a := d.appendRows("a", 1, 2, 3)
	b := d.appendRows("b", 2, 3, 4)
	empty := d.appendRows("empty")
	for _, c := range []struct{ name, query, input, want string }{
		{"input", "SELECT id, nullif(name, 'n3') AS name FROM input WHERE id > 1", a, "2:n2 3:NULL"},
		{"joined", "SELECT id, input.name || b.name AS name FROM input JOIN '" + b + "' b USING (id)", a, "2:n2n2 3:n3n3"},
		{"self", "SELECT x.id, y.name FROM input x JOIN input y ON y.id = x.id + 1", a, "1:n2 2:n3"},
		{"self-by-url", "SELECT x.id, y.name FROM input x JOIN '" + a + "' y ON y.id = x.id + 1", a, "1:n2 2:n3"},
		{"empty-input", "FROM input", empty, ""},
		{"empty-count", "SELECT count(*) AS id, max(name) AS name FROM input", empty, "0:NULL"},
		{"empty-joined", "SELECT id, e.name FROM input LEFT JOIN '" + empty + "' e USING (id)", a, "1:NULL 2:NULL 3:NULL"},
	} {
		d.runJob(append(command, c.query, c.input, "-o", d.tableURL(c.name))...)
		d.wantRows(c.name, c.want)
	}

	stats := d.runJob(append(command, "--batch", "1", "FROM input", d.appendRows("many", 1, 2, 3, 4, 5, 6), "-o", d.tableURL("batches"))...)
	d.wantRows("batches", "1:n1 2:n2 3:n3 4:n4 5:n5 6:n6")
	if stats.GetBatchesDone() < 6 {
		d.Errorf("got %d batches, want one for each row", stats.GetBatchesDone())
	}
}

// checkIncremental copies a growing table with a command such as run. The first and third runs are idle.
func (d testDir) checkIncremental(command ...string) {
	for _, step := range []struct {
		added []int64
		want  string
	}{
		{nil, ""},
		{[]int64{1, 2}, "1:n1 2:n2"},
		{nil, "1:n1 2:n2"},
		{[]int64{3}, "1:n1 2:n2 3:n3"},
	} {
		d.runJob(append(command, "--incremental", "FROM input", d.appendRows("log", step.added...), "-o", d.appendRows("copy"))...)
		d.wantRows("copy", step.want)
	}

	// The bookmark belongs to the output. Another input must not inherit the first one's cursor, nor erase it.
	for _, input := range []string{d.appendRows("other", 4, 5), d.tableURL("log")} {
		d.runJob(append(command, "--incremental", "FROM input", input, "-o", d.tableURL("copy"))...)
		d.wantRows("copy", "1:n1 2:n2 3:n3 4:n4 5:n5")
	}
}

func TestLocalRun_QueriesReadAndWriteTables(t *testing.T) { newTestDir(t).checkQueries("run") }

func TestIncremental_CopiesOnlyNewRows(t *testing.T) { newTestDir(t).checkIncremental("run") }

func TestIncremental_RereadsRecreatedTable(t *testing.T) {
	w := newTestDir(t)
	w.runJob("run", "--incremental", "FROM input", w.appendRows("log", 1), "-o", w.tableURL("copy"))
	if err := os.Remove(filepath.Join(w.dir, "log")); err != nil {
		t.Fatal(err)
	}
	w.runJob("run", "--incremental", "FROM input", w.appendRows("log", 2, 3), "-o", w.tableURL("copy"))
	w.wantRows("copy", "1:n1 2:n2 3:n3")
}

func TestWrite_LeavesOtherTablesUnchanged(t *testing.T) {
	w := testDir{T: t, dir: t.TempDir()}
	w.appendRows("t.new", 1)
	w.appendRows("t", 2)
	w.wantRows("t.new", "1:n1")
}

func TestLocalRun_PythonFunctionReadsAndWritesTables(t *testing.T) {
	w := newTestDir(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	const function = "def f(row):\n    return {'id': 2 * row['id'], 'name': row['name'].upper()}\n"
	if err := os.WriteFile(filepath.Join(w.dir, "f.py"), []byte(function), 0o644); err != nil {
		t.Fatal(err)
	}
	w.runJob("run", "--python", "f.py:f", w.appendRows("in", 1, 2), "-o", w.tableURL("out"))
	w.wantRows("out", "2:N1 4:N2")
}

func TestLocalRun_RejectsInvalidInputsAndOutputs(t *testing.T) {
	w := newTestDir(t)
	in := w.appendRows("in", 1)
	w.wantJobFailure("doesn't exist", "run", "FROM input", w.tableURL("missing"))
	w.wantJobFailure("no absolute path", "run", "FROM input", "toy://in")
	w.wantJobFailure("no absolute path", "run", "FROM input", in, "-o", "toy://out")
	w.wantJobFailure("unknown field", "run", "SELECT id AS other FROM input", in, "-o", w.tableURL("out"))
	if err := os.Symlink(".", filepath.Join(w.dir, "link")); err != nil {
		t.Fatal(err)
	}
	for _, out := range []string{in, "toy://" + w.dir + "/./in", w.tableURL("link/in")} {
		w.wantJobFailure("both the input and the output", "run", "--incremental", "FROM input", in, "-o", out)
	}
}

func TestCluster_RunsJobsOnlyWithinDataRoots(t *testing.T) {
	w := newTestDir(t)
	coordinator := w.startServer("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", t.TempDir())
	for _, name := range []string{"w1", "w2"} {
		w.startServer("worker", "--name", name, "--join", coordinator["gossip"], "--slots", "1", "--data-root", w.dir, "--temp-dir", t.TempDir())
	}
	submit := []string{"submit", "--wait", "--server", coordinator["listen"]}
	w.checkQueries(submit...)
	w.checkIncremental(submit...)

	outside := newTable(t)
	w.wantJobFailure("outside", append(submit, "FROM input", outside)...)
	w.wantJobFailure("outside", append(submit, "FROM input", w.tableURL("a"), "-o", outside)...)
}
