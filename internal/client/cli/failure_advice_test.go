package cli

import (
	"strings"
	"testing"
)

func TestAdvice_MatchesKindOfFailure(t *testing.T) {
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"a.csv": "k,v\n1,7\n2,x\n", "b.csv": "k,w\n1,8\n2,9\n"}).startCluster()
	c.startWorker("w")
	check := func(wanted string, unwanted []string, args ...string) {
		t.Helper()
		got := c.runClient(append([]string{"submit", "--wait"}, args...)...)
		c.want(got, 1, "", wanted)
		for _, text := range unwanted {
			if strings.Contains(got.stderr, text) {
				t.Errorf("%q says %q:\n%s", args, text, got.stderr)
			}
		}
	}
	check("nope", []string{"millrace retry"}, "--sql", "SELECT nope FROM input", "a.csv")
	check("millrace retry", []string{"--max-bad"}, "--retries", "0", "--reducer", "exit 3", "a.csv")
	check("--max-bad applies only", []string{"__", " times"}, "--partitions", "2", "--max-bad", "5",
		"--sql", "SELECT v::INT + w FROM 'a.csv' FULL JOIN 'b.csv' USING (k)")
}

func TestExplain_ShowsIterationAsOneTree(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, stageGraphFiles)
	w.writeFile("job.yaml", "source: {files: [a.csv]}\nstages: [{repeat: {max_rounds: 2, stages: [{sql: FROM input}]}}]")
	text := w.run("", "run", "--explain", "job.yaml").stdout
	if strings.Count(text, "\n  stage ") != 1 || strings.Contains(text, "see above") || !strings.Contains(text, "repeats the stages") {
		t.Error(text)
	}
}

func TestTimeZone_RejectsUnknownNames(t *testing.T) {
	skipWithoutSQL(t)
	const job = "source: {files: [a.txt]}\nstages: [{sql: FROM input}]\ntime_zone: "
	w := newWorkspace(t, map[string]string{"a.txt": "a\n", "mars.yaml": job + "Mars/X", "pst.yaml": job + "PST"})
	w.want(w.run("", "check", "mars.yaml"), 2, "", `mars.yaml:3:12: time_zone is "Mars/X": a known time zone`)
	w.want(w.run("", "run", "mars.yaml"), 2, "", `time_zone is "Mars/X"`)
	w.want(w.run("", "run", "--time-zone", "Mars/X", "--sql", "FROM input", "a.txt"), 2, "", `--time-zone is "Mars/X"`)
	w.want(w.run("", "run", "-q", "--time-zone", "UTC", "mars.yaml"), 0, "line\na\n")
	w.want(w.run("", "check", "pst.yaml"), 2, "", `time_zone is "PST"`) // DuckDB knows this name, but programs would use UTC
}
