package cli

import (
	"os/exec"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// These jobs need no DuckDB, so they also run in a build without cgo.
func TestPython_PreservesMixedValueTypes(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skipf("SKIPPED: no Python: %v", err)
	}
	const mixed = `{"v":1}` + "\n" + `{"v":"x"}` + "\n" + `{"v":[1,2]}` + "\n"
	w := newWorkspace(t, map[string]string{
		"a.json": mixed, "in/1.csv": "n\n1\n", "in/2.csv": "n\n2\n3\n",
		"f.py": "class BadRecord(Exception): pass\ndef same(r): return r\n" +
			"def vary(r):\n  if r['n'] == 3: raise BadRecord('three')\n  return {'n': 1} if r['n'] == 1 else {'more': True, 'n': 2.5}\n",
	})
	w.want(w.run("", "run", "-q", "--python", "f.py:same", "--output-format", "json", "a.json"), 0, mixed)
	w.want(w.run("", "run", "--python", "f.py:vary", "--batch", "1files", "--max-bad", "1", "in"), 0, "n,more\n1.0,\n2.5,true\n", "2.csv at line 3: three")
}

func TestProgramOutput_IsParsedInDeclaredFormat(t *testing.T) {
	w := newWorkspace(t, map[string]string{
		"in/1.csv": "name,t\n", "in/2.csv": "name,t\nx,007\n", "in/3.csv": "name,t\ny,true\n",
		"job.yaml": "source: {files: [in], csv: {header: true}}\nstages:\n" +
			"  - {command: cat, command_options: {output_format: csv}, columns: 't VARCHAR, name VARCHAR'}\n  - sql: FROM input\n",
	})
	cat := []string{"run", "-q", "--command", "cat", "--command-output", "csv", "in"}
	w.want(w.run("", append(cat, "--output-format", "lines")...), 0, "name,t\nname,t\nx,007\nname,t\ny,true\n")
	w.want(w.run("", append(cat, "--output-format", "json")...), 0, `{"name":"x","t":"007"}`+"\n"+`{"name":"y","t":"true"}`+"\n")
	skipWithoutSQL(t)
	w.want(w.run("", "run", "-q", "job.yaml"), 0, "t,name\n007,x\ntrue,y\n")
}

func TestPython_HandlesAllCallsFailingAndPerBatchTypes(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skipf("SKIPPED: no Python: %v", err)
	}
	w := newWorkspace(t, map[string]string{
		"in/1.txt": "1\n", "in/2.txt": "2.5\n", "f.py": "def f(line): return {'n': eval(line)}\n", "bad.txt": "x\n",
		"job.yaml": "source: {files: [in]}\nbatch: {files: 1}\nstages: [{python: 'f.py:f'}, {sql: FROM batch}]\n",
	})
	w.want(w.run("", "run", "-q", "--python", "f.py:f", "--retries", "0", "--max-bad", "5", "bad.txt"), 1, "", "no call succeeded", "mark them with BadRecord")
	skipWithoutSQL(t)
	w.want(w.run("", "run", "-q", "job.yaml"), 0, "n\n1\n2.5\n")
}

func TestProgramOutput_DeclaredCSVHasOneHeader(t *testing.T) {
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"1.csv": "n\n1\n", "2.csv": "n\n2\n"}).startCluster()
	c.startWorker("w1")
	for _, program := range []string{"cat", "tail -n 1"} { // cat prints the header itself, and tail doesn't
		job := []string{"--command", program, "--command-output", "csv", "--columns", "n INTEGER", "?.csv"}
		c.want(c.run("", append([]string{"run"}, job...)...), 0, "n\n1\n2\n")
		c.want(c.runClient(append([]string{"submit", "--wait"}, job...)...), 0, "n\n1\n2\n")
	}
}

// A job that doesn't store its result makes progress only while the client reads the result. So after a read
// error, the command must not wait for the job to end.
func TestResult_StopsWaitingAfterReadError(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, map[string]string{"1.txt": "a\n", "2.txt": "b\n"}).startCluster()
	c.startWorker("w1")
	job := []string{"--shell", "--command", "read x; [ $x = a ] || sleep 1000; echo $x", "?.txt"}
	c.want(c.runClient("result", c.submit(append(job, "--keep", "0")...), "-o", "x.parquet"), 1, "", "can't be written as parquet", "is still running")
}
