package cli

import "testing"

// This is the package's only quick test that runs the whole binary in real processes.
func TestEndToEnd_RunsJobsInRealProcesses(t *testing.T) {
	t.Run("a program and a function", func(t *testing.T) {
		w := newQuickTestWorkspace(t, bookFiles)
		w.want(w.run("", "run", "--command", "wc -w", "books/**/*.txt"), 0, "3\n1\n3\n", "3 files")
		w.want(w.run("", "run", "--function", "upper", "books/a.txt", "books/b.txt"), 0, "ONE TWO\nTHREE\nFOUR\n")
		w.want(w.run("", "run", "--function", "panics", "books/a.txt", "--retries", "0"), 1, "", "oh no")
	})
	t.Run("a query into a file and back", func(t *testing.T) {
		skipWithoutSQL(t)
		w := newQuickTestWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\ny,2\n", "b.csv": "k,v\nx,3\n"})
		w.want(w.run("", "run", "SELECT k, max(v) AS v FROM input GROUP BY k", "a.csv", "b.csv", "-o", "most.parquet"), 0, "")
		w.want(w.run("", "run", "FROM 'most.parquet' ORDER BY k"), 0, "k,v\nx,3\ny,2\n")
	})
	t.Run("a cluster", func(t *testing.T) {
		c := newQuickTestWorkspace(t, bookFiles).startCluster()
		c.startWorker("w1")
		c.want(c.runClient("submit", "--wait", "--command", "wc -w", "books/**/*.txt"), 0, "3\n1\n3\n")
	})
}
