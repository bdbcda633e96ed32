package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestNanoseconds_SurviveCopyAfterSample(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, c := range []struct{ name, header, record, time string }{
		{"zoned.csv", "note,t\n", "NOTE,TIME\n", "2026-03-01T08:00:00?Z"},
		{"local.csv", "note,t\n", "NOTE,TIME\n", "2026-03-01T08:00:00?"},
		{"clock.csv", "note,t\n", "NOTE,TIME\n", "08:00:00?"},
		{"zoned.jsonl", "", `{"note":"NOTE","t":"TIME"}` + "\n", "2026-03-01T08:00:00?Z"},
		{"nested.jsonl", "", `{"note":"NOTE","t":{"all":["TIME"]}}` + "\n", "2026-03-01T08:00:00?"},
	} {
		t.Run(c.name, func(t *testing.T) {
			record := func(note, fraction string) string {
				return strings.NewReplacer("NOTE", note, "TIME", strings.Replace(c.time, "?", fraction, 1)).Replace(c.record)
			}
			last := record("end", ".000000001")
			large := withLinesAfterSample(c.header, record(linePadding, ""), strings.TrimSpace(last))
			w := newInProcessWorkspace(t, map[string]string{"small/" + c.name: c.header + last, "large/" + c.name: large})
			w.want(w.runLine("run 'SELECT t FROM input' small -o small.jsonl"), 0, "")
			w.want(w.runLine("run 'SELECT t FROM input' large -o large.jsonl"), 0, "")

			want := w.readFile("small.jsonl")
			if got := w.readFile("large.jsonl"); !strings.Contains(want, "08:00:00.000000001") || !strings.HasSuffix(got, want) {
				t.Errorf("the small file gives %s, and the large one ends with %s", want, got[max(len(got)-len(want), 0):])
			}
		})
	}
}

func TestNanoseconds_AreNotDroppedByComputing(t *testing.T) {
	skipWithoutSQL(t)
	withZone := func(zone string) string {
		return withLinesAfterSample("note,t\n", linePadding+",2026-03-01T08:00:00"+zone+"\n", "end,2026-03-01T08:00:00.000000001"+zone)
	}
	w := newInProcessWorkspace(t, map[string]string{"local.csv": withZone(""), "zoned.csv": withZone("Z")})
	const run, want = "run 'SELECT max(t) t FROM input' --time-zone UTC --output-format csv ", "t\n2026-03-01 08:00:00.000000001\n"
	w.want(w.runLine(run+"local.csv"), 0, want)
	w.want(w.runLine(run+"zoned.csv"), 1, "", "--types 't TIMESTAMP_NS'")
	w.want(w.runLine(run+"zoned.csv --types 't TIMESTAMP_NS'"), 0, want)
}

func TestNanoseconds_AreNotDroppedInLaterRun(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/1.csv": "t\n2026-03-01 08:00:00\n"})
	const run = "run --incremental 'FROM input' in -o 'out/*.parquet'"
	w.want(w.runLine(run), 0, "")
	w.writeFile("in/2.csv", "t\n2026-03-01 08:00:00.000000001\n")
	w.want(w.runLine(run), 1, "", "TIMESTAMP_NS")
}
