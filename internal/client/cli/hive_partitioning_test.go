package cli

import (
	"path/filepath"
	"testing"
)

func TestHivePartitioning_UsesOnlySpecifiedPath(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"run=7/a.csv": "run,v\n1,1\n", "run=7/b.csv": "v\n1\n", "run=8/b.csv": "v\n2\n",
		"run=7/k=1/k=2/k=3.csv": "v\n1\n", "run=7/filename=x/offset=5/b.csv": "v\n1\n",
	})
	c := w.startCluster()
	c.startWorker("w")
	w.dir = filepath.Join(w.dir, "run=7")
	const query = `SELECT i, t, b FROM input i, t, 'b.csv' b`
	args, want := []string{"-q", "--output-format", "json", "--table", "t=b.csv", "--sql", query, "a.csv"}, `{"i":{"run":1,"v":1},"t":{"v":1},"b":{"v":1}}`+"\n"
	w.want(w.run("", append([]string{"run"}, args...)...), 0, want)
	w.want(c.runClient(append([]string{"submit", "--wait"}, args...)...), 0, want)
	w.want(c.runClient(append([]string{"submit", "--wait", "--upload"}, args...)...), 0, want)

	w.want(w.run("", "run", "-q", "--sql", "FROM input", "../run=*/b.csv"), 0, "v,run\n1,7\n2,8\n")
	w.want(w.run("", "run", "-q", "--sql", "FROM input", "k=1"), 0, "v,k\n1,2\n")
	const extra = `SELECT filename, "offset" FROM input WHERE filename LIKE '%x%'`
	w.want(w.run("", "run", "-q", "--sql", extra, "filename=x"), 0, "filename,offset\nx,5\n")
	w.want(w.run("", "run", "-q", "--sql", extra, "filename=x", "--hive-partitioning=false"), 0, "filename,offset\nfilename=x/offset=5/b.csv,2\n")
}

func TestHivePartitioning_ReplacesColumnOnlyOnRequest(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"run=7/a.csv": "run,v\n1,1\n", "run=8/a.csv": "run,v\n7,2\n"})
	args := []string{"run", "--sql", "FROM input WHERE run = 7", "run=*"}
	w.want(w.run("", append(args, "--types", "run DOUBLE")...), 0, "run,v\n7.0,2\n", "skipped the folder names run=…", "--hive-partitioning")
	w.want(w.run("", append(args, "--hive-partitioning")...), 0, "run,v\n7,1\n")
}
