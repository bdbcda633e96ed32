package cli

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/worker"
)

// emitSideTables is a Go function that writes the records of two tables.
func emitSideTables(_ context.Context, batch *worker.Input[string], emit func(string)) error {
	users, err := worker.Table[struct {
		ID   int64
		Land string
	}](batch, "users")
	if err != nil {
		return err
	}
	words, err := worker.Table[[]byte](batch, "stop-words")
	emit(fmt.Sprintf("%v %s", users, words))
	return err
}

const tableLookupPythonModule = `import millrace
LAND = {user["id"]: user["land"] for user in millrace.table("users")}
def f(line):
    return LAND[int(line)] + " " + "+".join(millrace.table("stop-words"))
`

func TestSideTables_ReachProgramsAndFunctions(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in.txt": "2\n", "f.py": tableLookupPythonModule, "u.csv": "id\n1\n"})
	outside := t.TempDir() // outside the worker's data root
	for name, text := range map[string]string{"words.txt": "a\nthe\n", "users/land=AT/1.csv": "id;n\n1;0\n", "users/land=DE/1.csv": "id;n\n2;0\n"} {
		path := filepath.Join(outside, name)
		if os.MkdirAll(filepath.Dir(path), 0o700) != nil || os.WriteFile(path, []byte(text), 0o600) != nil {
			t.Fatal("can't write", path)
		}
	}
	c := w.startCluster()
	c.startWorker("w")
	tables := []string{"--table", "users=" + outside + "/users", "--table", "stop-words=" + outside + "/words.txt", "in.txt"}
	cases := map[string][]string{
		"a\nthe\nid;n\n2;0\n":       {"--shell", "--command", `cat "$MILLRACE_TABLE_STOP_WORDS" "$MILLRACE_TABLE_USERS/land=DE/1.csv"`},
		"[{1 AT} {2 DE}] [a the]\n": {"--function", "zipped"},
	}
	// Use the system's Python, because the sandbox hides installations in other folders.
	if python, err := exec.LookPath("/usr/bin/python3"); err == nil {
		cases["line\nDE a+the\n"] = []string{"--python", "f.py:f", "--python-interpreter", python}
	}
	for want, args := range cases {
		c.want(c.runClient(append(append([]string{"submit", "--wait", "--upload"}, args...), tables...)...), 0, want)
	}
	c.want(c.runClient(append([]string{"submit", "--wait", "--command", "cat"}, tables...)...), 1, "", "outside")

	w.want(w.run("", "run", "--sql", "SELECT id, 'CH' AS land FROM 'u.csv'", "-o", "u.parquet"), 0, "")
	w.want(w.run("", "run", "--function", "zipped", "--table", "users=u.parquet", "--table", "stop-words=in.txt", "in.txt"), 0, "[{1 CH}] [2]\n")
	w.want(w.run("", "run", "--function", "zipped", "in.txt"), 1, "", "--table users=FILE")
}

// In a stream with a GROUP BY, the steps read snapshots of the job's tables. Each run of the stream takes new
// snapshots, and so sees the tables' current content.
func TestSideTables_AreReloadedByEachStreamRun(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in.txt": "2\n", "words.txt": "a\n", "users/land=AT/1.csv": "id\n2\n", "job.yaml": `
source: {files: [in.txt]}
follow: {}
tables: {users: users, stop-words: words.txt}
stages:
  - function: zipped
  - {command: 'cat - "$MILLRACE_TABLE_STOP_WORDS" "$MILLRACE_TABLE_USERS"/*.csv | paste -s -d " "', command_options: {shell: true}}
  - sql: SELECT line, land, count(*) AS n FROM input, users GROUP BY ALL
`})
	run := func() commandResult {
		cmd := w.newCommand("run", "--store", "store", "--key", "k", "job.yaml")
		return w.runWithOutputHooks(cmd, func() {}, func() { _ = cmd.Process.Signal(syscall.SIGINT) })
	}
	w.want(run(), 130, "line,land,n\n[{2 AT}] [a] a id 2,AT,1\n")
	w.writeFile("words.txt", "the\n")
	w.writeFile("users/land=AT/1.csv", "id\n33\n")
	w.writeFile("in.txt", "2\n3\n")
	w.want(run(), 130, "line,land,n\n[{33 AT}] [the] the id 33,AT,1\n")
}
