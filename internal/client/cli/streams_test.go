package cli

import (
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// Each case runs as a job and as a stream.
func TestStream_ReadsAndWritesLikeBatchJob(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"l/y=2025/a.csv": "v\n1\n", "l/y=2026/a.csv": "v\n2\n", "j/c=a%20b/a.json": `{"v":1}` + "\n", "own/v=7/a.csv": "v,w\n1,2\n",
	})
	const nan = "SELECT 'nan'::DOUBLE AS x, c FROM input"
	for _, mode := range []string{"--slots=1", "--follow"} {
		out := t.TempDir()
		for _, c := range []struct {
			args       []string
			want, said string
		}{
			{args: []string{"FROM input", "l"}, want: "v,y\n1,2025\n2,2026\n"},
			{args: []string{"SELECT y + 1 AS next, sum(v) AS s FROM input WHERE y > 2025 GROUP BY y", "l"}, want: "next,s\n2027,2\n"},
			{args: []string{"FROM input", "l", "--types", "y DOUBLE"}, want: "v,y\n1,2025.0\n2,2026.0\n"},
			{args: []string{"FROM input", "l", "--hive-partitioning=false"}, want: "v\n1\n2\n"},
			{args: []string{"FROM batch", "j"}, want: "v,c\n1,a b\n"},
			{args: []string{"FROM input", "own"}, want: "v,w\n1,2\n", said: "skipped the folder names"},
			{args: []string{"FROM input", "own", "--hive-partitioning"}, want: "v,w\n7,2\n"},
			{args: []string{nan, "j", "--output-format=json"}, want: `{"x":null,"c":"a b"}` + "\n", said: "NaN"},
		} {
			if mode == "--follow" {
				c.args = append(c.args, "--dry-run")
			}
			w.want(w.run("", append([]string{"run", mode}, c.args...)...), 0, c.want, c.said)
		}
		w.want(w.run(`{"c":1}`, "run", mode, nan, "-", "-o", out+"/plain/"), 0, "", "NaN")
		w.want(w.run(`{"c":1}`, "run", mode, nan, "-", "-o", out+"/divided/", "--partition-by=c"), 0, "", "NaN")
		if parts, _ := filepath.Glob(out + "/plain/part-*.jsonl"); len(parts) != 1 {
			t.Errorf("%s: the parts are %q", mode, parts)
		}
	}
}

func TestStream_WithoutRetriesDeadLettersRecords(t *testing.T) {
	w := newWorkspace(t, nil)
	got := w.run("1\n2\n3\n", "run", "--follow", "--retries=0", "--max-bad=2", "--command", "awk '/2/ { exit 1 } 1'", "-")
	w.want(got, 0, "1\n3\n", "1 bad record was sent to the dead letters")
}

func TestStream_SharesOutputFolderWithBatchJobs(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	for _, format := range []string{"parquet", "csv.gz"} {
		out := t.TempDir()
		first := []string{"--follow", "--partition-by=k", "--output-format", format}
		for _, flags := range [][]string{first, {"--overwrite-partitions"}, {"--follow"}, {"--append"}} {
			w.want(w.run("k,v\na,1\n", append([]string{"run", "FROM input", "--format=csv", "-", "-o", out}, flags...)...), 0, "")
		}
		w.want(w.run("", "run", "FROM input", out+"/k=a/*."+format), 0, "v,k\n1,a\n1,a\n1,a\n")
	}
}
