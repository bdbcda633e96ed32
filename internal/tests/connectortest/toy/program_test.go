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
	if harness.IsProgram() {
		cli.Main()
	}
	m.Run()
}

// world is a folder in which a long test keeps its tables and runs Millrace.
type world struct {
	*testing.T
	dir     string
	folders harness.Folders
}

func newWorld(t *testing.T) world {
	longtest.Skip(t)
	t.Parallel()
	return world{t, t.TempDir(), harness.NewFolders(t)}
}

func (w world) url(table string) string { return "toy://" + filepath.Join(w.dir, table) }

// add appends rows with the given IDs to a table, and returns its URL. The row 1 has the name n1, and so on.
func (w world) add(table string, ids ...int64) string {
	var rows []connectortest.Row
	for _, id := range ids {
		rows = append(rows, connectortest.Row{ID: id, Name: new(fmt.Sprint("n", id))})
	}
	connectortest.Write(w, sinkAt(w.url(table)), rows)
	return w.url(table)
}

// want checks a table's rows, in any order. They are written as in "1:n1 2:NULL".
func (w world) want(table, want string) {
	w.Helper()
	var got []string
	for _, row := range connectortest.Read(w, sourceAt(w.url(table))) {
		name := "NULL"
		if row.Name != nil {
			name = *row.Name
		}
		got = append(got, fmt.Sprint(row.ID, ":", name))
	}
	slices.Sort(got)
	if strings.Join(got, " ") != want {
		w.Errorf("the table %s has %v, want [%s]", table, got, want)
	}
}

// command returns a process of the binary, which ends with the test at the latest.
func (w world) command(args ...string) *exec.Cmd {
	cmd := harness.Command(w, harness.Patience, harness.Self(), args...)
	cmd.Dir, cmd.Env = w.dir, w.folders.Env()
	return cmd
}

// run runs a job that must succeed, and returns its statistics.
func (w world) run(args ...string) *pb.JobStats {
	w.Helper()
	stdout, stderr, status := harness.Run(w, w.command(append(args, "--json")...))
	summary := &pb.Summary{}
	if err := protojson.Unmarshal([]byte(stdout), summary); err != nil || status != 0 {
		w.Fatalf("%q: status %d, %v\n%s%s", args, status, err, stdout, stderr)
	}
	return summary.GetJob().GetStats()
}

// fails runs a job that must fail with a message.
func (w world) fails(message string, args ...string) {
	w.Helper()
	said, err := w.command(args...).CombinedOutput()
	if err == nil || !strings.Contains(string(said), message) {
		w.Errorf("%q: got %v, want a failure with %q\n%s", args, err, message, said)
	}
}

// start starts a coordinator or a worker, and returns the addresses that it prints.
func (w world) start(args ...string) map[string]string {
	w.Helper()
	cmd := w.command(args...)
	cmd.Stderr = w.Output()
	return harness.Serve(w, cmd).Printed
}

// checkQueries runs queries with a command such as run.
func (w world) checkQueries(command ...string) {
	a := w.add("a", 1, 2, 3)
	b := w.add("b", 2, 3, 4)
	empty := w.add("empty")
	for _, c := range []struct{ name, query, input, want string }{
		{"input", "SELECT id, nullif(name, 'n3') AS name FROM input WHERE id > 1", a, "2:n2 3:NULL"},
		{"joined", "SELECT id, input.name || b.name AS name FROM input JOIN '" + b + "' b USING (id)", a, "2:n2n2 3:n3n3"},
		{"self", "SELECT x.id, y.name FROM input x JOIN input y ON y.id = x.id + 1", a, "1:n2 2:n3"},
		{"self-by-url", "SELECT x.id, y.name FROM input x JOIN '" + a + "' y ON y.id = x.id + 1", a, "1:n2 2:n3"},
		{"empty-input", "FROM input", empty, ""},
		{"empty-count", "SELECT count(*) AS id, max(name) AS name FROM input", empty, "0:NULL"},
		{"empty-joined", "SELECT id, e.name FROM input LEFT JOIN '" + empty + "' e USING (id)", a, "1:NULL 2:NULL 3:NULL"},
	} {
		w.run(append(command, c.query, c.input, "-o", w.url(c.name))...)
		w.want(c.name, c.want)
	}
	stats := w.run(append(command, "--batch", "1", "FROM input", w.add("many", 1, 2, 3, 4, 5, 6), "-o", w.url("batches"))...)
	w.want("batches", "1:n1 2:n2 3:n3 4:n4 5:n5 6:n6")
	if stats.GetBatchesDone() < 6 {
		w.Errorf("got %d batches, want one for each row", stats.GetBatchesDone())
	}
}

// checkIncremental copies a growing table with a command such as run. The first and third runs are idle.
func (w world) checkIncremental(command ...string) {
	for _, step := range []struct {
		added []int64
		want  string
	}{
		{nil, ""},
		{[]int64{1, 2}, "1:n1 2:n2"},
		{nil, "1:n1 2:n2"},
		{[]int64{3}, "1:n1 2:n2 3:n3"},
	} {
		w.run(append(command, "--incremental", "FROM input", w.add("log", step.added...), "-o", w.add("copy"))...)
		w.want("copy", step.want)
	}
	// The bookmark belongs to the output. Another input must not inherit the first one's cursor, nor erase it.
	for _, input := range []string{w.add("other", 4, 5), w.url("log")} {
		w.run(append(command, "--incremental", "FROM input", input, "-o", w.url("copy"))...)
		w.want("copy", "1:n1 2:n2 3:n3 4:n4 5:n5")
	}
}

func TestQueries(t *testing.T) { newWorld(t).checkQueries("run") }

func TestIncremental(t *testing.T) { newWorld(t).checkIncremental("run") }

func TestARecreatedTableIsReadFromItsStart(t *testing.T) {
	w := newWorld(t)
	w.run("run", "--incremental", "FROM input", w.add("log", 1), "-o", w.url("copy"))
	if err := os.Remove(filepath.Join(w.dir, "log")); err != nil {
		t.Fatal(err)
	}
	w.run("run", "--incremental", "FROM input", w.add("log", 2, 3), "-o", w.url("copy"))
	w.want("copy", "1:n1 2:n2 3:n3")
}

func TestWritingKeepsOtherTables(t *testing.T) {
	w := world{T: t, dir: t.TempDir()}
	w.add("t.new", 1)
	w.add("t", 2)
	w.want("t.new", "1:n1")
}

func TestPython(t *testing.T) {
	w := newWorld(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	const function = "def f(row):\n    return {'id': 2 * row['id'], 'name': row['name'].upper()}\n"
	if err := os.WriteFile(filepath.Join(w.dir, "f.py"), []byte(function), 0o644); err != nil {
		t.Fatal(err)
	}
	w.run("run", "--python", "f.py:f", w.add("in", 1, 2), "-o", w.url("out"))
	w.want("out", "2:N1 4:N2")
}

func TestRefusals(t *testing.T) {
	w := newWorld(t)
	in := w.add("in", 1)
	w.fails("doesn't exist", "run", "FROM input", w.url("missing"))
	w.fails("no absolute path", "run", "FROM input", "toy://in")
	w.fails("no absolute path", "run", "FROM input", in, "-o", "toy://out")
	w.fails("unknown field", "run", "SELECT id AS other FROM input", in, "-o", w.url("out"))
	if err := os.Symlink(".", filepath.Join(w.dir, "link")); err != nil {
		t.Fatal(err)
	}
	for _, out := range []string{in, "toy://" + w.dir + "/./in", w.url("link/in")} {
		w.fails("both the input and the output", "run", "--incremental", "FROM input", in, "-o", out)
	}
}

func TestCluster(t *testing.T) {
	w := newWorld(t)
	coordinator := w.start("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", t.TempDir())
	for _, name := range []string{"w1", "w2"} {
		w.start("worker", "--name", name, "--join", coordinator["gossip"], "--slots", "1", "--data-root", w.dir, "--temp-dir", t.TempDir())
	}
	submit := []string{"submit", "--wait", "--server", coordinator["listen"]}
	w.checkQueries(submit...)
	w.checkIncremental(submit...)

	outside := newTable(t)
	w.fails("outside", append(submit, "FROM input", outside)...)
	w.fails("outside", append(submit, "FROM input", w.url("a"), "-o", outside)...)
}
