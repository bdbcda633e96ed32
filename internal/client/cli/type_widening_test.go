package cli

import (
	"compress/gzip"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// withLinesAfterSample returns a file's content: the header, 3 MiB of fillerLine, and the given last lines. These last
// lines lie beyond the sample from which column types are guessed.
func withLinesAfterSample(header, fillerLine string, last ...string) string {
	return header + strings.Repeat(fillerLine, 3<<20/len(fillerLine)) + strings.Join(last, "\n") + "\n"
}

// linePadding makes lines long, so that a large test file needs only few records.
var linePadding = strings.Repeat("x", 200)

func csvWithValuesAfterSample(fillerValue string, last ...string) string {
	for i := range last {
		last[i] = "end," + last[i]
	}
	return withLinesAfterSample("note,v\n", linePadding+","+fillerValue+"\n", last...)
}

const zipCodeRestartNote = `started again: column v has "01220" in a.csv, so it is VARCHAR, not BIGINT; --types 'v VARCHAR' avoids the second run`

func TestWidening_LateValueRestartsJob(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const extremes = "SELECT min(v) AS lo, max(v) AS hi FROM input"
	for name, c := range map[string]struct{ text, query, want, wider string }{
		"leading zero": {csvWithValuesAfterSample("94107", "01220"), extremes, "01220,94107", "VARCHAR"},
		"fraction":     {csvWithValuesAfterSample("2", "2.5"), extremes, "2.0,2.5", "DOUBLE"},
		"all values":   {csvWithValuesAfterSample("2", "2.5", "10000000000000000001"), "SELECT max(v) - 1e19::HUGEINT AS lo, min(v) AS hi FROM input", "1.000000000000000000,2.000000000000000000", "DECIMAL(38,18)"},
		"time of day":  {csvWithValuesAfterSample("2026-01-05", "2026-01-06 10:00:00"), extremes, "2026-01-05 00:00:00,2026-01-06 10:00:00", "TIMESTAMP"},
		"empty before": {csvWithValuesAfterSample("", "9", "10"), extremes, "9,10", "BIGINT"},
		"passed on":    {csvWithValuesAfterSample("2", "n/a"), "SELECT note AS lo, v AS hi FROM input WHERE note = 'end' ORDER BY note", "end,n/a", "VARCHAR"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"a.csv": c.text})
			got := w.run("", "run", "--time-zone", "UTC", "--sql", c.query, "a.csv")
			w.want(got, 0, "lo,hi\n"+c.want+"\n", "millrace: the job started again: column v has", "--types 'v "+c.wider+"' avoids")
		})
	}
}

func TestWidening_LateValueIsBadRecordIfTypeCannotChange(t *testing.T) {
	skipWithoutSQL(t)
	for name, c := range map[string]struct {
		text string
		args []string
	}{
		"text in a sum":   {csvWithValuesAfterSample("2", "n/a"), []string{"--sql", "SELECT sum(v) FROM input"}},
		"streamed rows":   {csvWithValuesAfterSample("2", "2.5"), []string{"--sql", "SELECT v FROM input WHERE v > 2", "--batch", "1/2"}},
		"a declared type": {csvWithValuesAfterSample("2", "2.5"), []string{"--sql", "SELECT sum(v) FROM input", "--types", "v BIGINT"}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"a.csv": c.text})
			got := w.run("", append([]string{"run", "a.csv"}, c.args...)...)
			if w.want(got, 1, "", `the column "v" has`); strings.Contains(got.stderr, "started again") {
				t.Error(got.stderr)
			}
		})
	}
}

// Several batches have values that need wider types, but the first batch to fail sees only one of them. The
// restarted job must still use types that fit all values.
func TestWidening_CoversValuesOfAllBatches(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"a.csv": "note,v\nstart,9007199254740993\n" + strings.TrimPrefix(csvWithValuesAfterSample("2", "2.5"), "note,v\n"),
		"b.csv": withLinesAfterSample("note,v,w\n", linePadding+",1,1\n", "end,1.5,1"), "c.csv": withLinesAfterSample("note,v,w\n", linePadding+",1,1\n", "end,1,2.5"),
	})
	w.want(w.run("", "run", "--sql", "SELECT max(v) AS v FROM input", "a.csv"), 0, "v\n9007199254740993.000000000000000000\n", "--types 'v DECIMAL(38,18)'")
	w.want(w.run("", "run", "--slots", "1", "--batch", "1/2", "--sql", "SELECT max(v) + max(w) AS s FROM input", "b.csv", "c.csv"), 0, "s\n4.0\n", "'v DOUBLE'", "'w DOUBLE'")
}

func TestWidening_HandlesColumnEmptyInSample(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"a.csv":  csvWithValuesAfterSample("", "9", "10"),
		"a.json": withLinesAfterSample("", `{"note":"`+linePadding+`","v":null}`+"\n", `{"note":"end","v":9}`, `{"note":"end","v":10}`),
	})
	const highest, copied = "SELECT max(v) AS v FROM input", "SELECT v FROM input WHERE note = 'end'"
	for _, c := range []struct {
		args           []string
		status         int
		stdout, stderr string
	}{
		{[]string{"a.csv", "--sql", copied}, 0, "v\n9\n10\n", ""},
		{[]string{"a.csv", "--sql", "SELECT sum(v) FROM input"}, 1, "", "--types 'v DOUBLE'"},
		{[]string{"a.csv", "--sql", highest, "--follow", "--dry-run", "--results", "final"}, 0, "v\n10\n", "v BIGINT"},
		{[]string{"a.csv", "--sql", highest, "--follow", "--dry-run", "--results", "final", "--types", "v BIGINT"}, 0, "v\n10\n", ""},
		{[]string{"a.csv", "--sql", "SELECT count(*) AS n FROM input WHERE note = 'end' GROUP BY ALL", "--follow", "--dry-run", "--results", "final"}, 0, "n\n2\n", ""},
		{[]string{"a.json", "--sql", highest}, 1, "", "--types 'v DOUBLE'"},
		{[]string{"a.json", "--sql", highest, "--types", "v BIGINT", "--output-format", "csv"}, 0, "v\n10\n", ""},
	} {
		got := w.run("", append([]string{"run"}, c.args...)...)
		if got.exitStatus != c.status || c.status == 0 && got.stdout != c.stdout || !strings.Contains(got.stderr, c.stderr) {
			t.Errorf("%q: %+v", c.args, got)
		}
	}
}

func TestWidening_PreservesJSONValueTypes(t *testing.T) {
	skipWithoutSQL(t)
	text := withLinesAfterSample(`{"note":"end","v":1,"s":{"a":1,"b":1}}`+"\n", `{"note":"`+linePadding+`","v":2,"s":{"a":2,"b":2}}`+"\n",
		`{"note":"end","v":"x","s":{"a":1.5,"b":3}}`, `{"note":"end","v":3,"s":{"a":3,"b":2.5}}`)
	w := newWorkspace(t, map[string]string{"a.json": text})
	w.want(w.run("", "run", "--sql", "SELECT v, s.a + s.b AS sum FROM input WHERE note = 'end'", "a.json", "-o", "out.json"), 0, "",
		"--types 'v JSON, s STRUCT(a DOUBLE, b DOUBLE)'")
	w.wantFileContent("out.json", `{"v":1,"sum":2.0}`+"\n"+`{"v":"x","sum":4.5}`+"\n"+`{"v":3,"sum":5.5}`+"\n")
}

func TestWidening_RestartWorksWithEveryInputAndOutput(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	text := csvWithValuesAfterSample("94107", "01220")
	w := newWorkspace(t, map[string]string{"a.csv": text})
	const lowest = "SELECT min(v) AS v FROM input"
	w.want(w.run(text, "run", "--format", "csv", "--sql", lowest, "-"), 0, "v\n01220\n", `"01220" in /dev/stdin`)
	w.want(w.run("", "run", "--store", "state", "--max-bad", "5", "--sql", lowest, "a.csv"), 0, "v\n01220\n", zipCodeRestartNote)
	if got := w.run("", "run", "--types", "v VARCHAR", "--sql", lowest, "a.csv"); got.stdout != "v\n01220\n" || strings.Contains(got.stderr, "started again") {
		t.Errorf("the flag does not avoid the second run: %+v", got)
	}

	// With one slot, the first batches are written before the last one fails.
	copyAll := []string{"run", "--slots", "1", "--batch", "1/4", "--sql", "FROM input", "a.csv", "-o"}
	w.want(w.run("", append(copyAll, "out.csv.gz")...), 0, "", zipCodeRestartNote)
	zipped, err := gzip.NewReader(strings.NewReader(w.readFile("out.csv.gz")))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(zipped); err != nil || string(got) != text {
		t.Errorf("the file has %d bytes, want %d: %v", len(got), len(text), err)
	}
	w.want(w.run("", append(copyAll, "out.parquet")...), 0, "", zipCodeRestartNote)
	w.want(w.run("", "run", "--sql", "FROM input", "out.parquet"), 0, text)
	if err := os.Mkdir(filepath.Join(w.dir, "out"), 0o755); err != nil {
		t.Fatal(err)
	}
	w.want(w.run("", append(copyAll, "out/")...), 0, "", zipCodeRestartNote)
	var rows string
	for _, name := range w.listFolder("out") {
		if name != "_SUCCESS" {
			rows += strings.TrimPrefix(w.readFile("out/"+name), "note,v\n")
		}
	}
	if "note,v\n"+rows != text {
		t.Errorf("the folder has %d bytes of rows, want %d", len(rows), len(text))
	}
}

func TestWidening_RestartsJobOnCluster(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"a.csv": csvWithValuesAfterSample("94107", "01220")}).startCluster()
	c.startWorker("w1")
	job := []string{"--output-format", "csv", "--sql", "SELECT min(v) AS v FROM input", "a.csv"}
	c.want(c.runClient(append([]string{"submit", "--wait", "--upload"}, job...)...), 0, "v\n01220\n", zipCodeRestartNote)

	job = append(job, "--key", "k")
	id := c.submit(job...)
	c.want(c.runClient("get", "--watch", id), 0, "", zipCodeRestartNote)
	c.want(c.runClient("result", id), 0, "v\n01220\n")
	if got := c.runClient("get", id); !strings.Contains(got.stdout, zipCodeRestartNote) || c.submit(job...) != id {
		t.Errorf("the job has lost its note or its key: %s", got.stdout)
	}
}
