package cli

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/client/cli/describe"
)

func TestDescribe_PrintsFormatAndColumnStatistics(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"in/k=a/1.csv": "id;\"the name\";day;x\n1;Ann;31.01.2026;NA\n2;Bob;01.02.2026;nan\n",
		"in/k=b/2.csv": "id;\"the name\";day;x\n6;Ann;02.02.2026;1.5\n",
	})
	w.want(w.run("", "describe", "--csv-null", "NA", "--csv-date-format", "%d.%m.%Y", "in"), 0, `files    2 (102 B)
format   csv
dialect  delimiter ';', quote '"', header, null 'NA'
columns  id BIGINT, the name VARCHAR, day DATE, x DOUBLE, k VARCHAR
times    day as %d.%m.%Y
records  3

COLUMN    TYPE     NULLS  DISTINCT  MIN         MAX         MEAN   STDDEV
id        BIGINT       0         3  1           6              3  2.64575
the name  VARCHAR      0         2  Ann         Bob
day       DATE         0         3  2026-01-31  2026-02-02
x         DOUBLE       1         2  1.5         nan
k         VARCHAR      0         2  a           b
`, "3 records")
	w.want(w.run("", "describe", "nowhere.csv"), 1, "", "nowhere.csv: no such file")
}

// runDescribe returns what describe --json prints.
func (w *workspace) runDescribe(stdin string, args ...string) (input describe.Input) {
	w.Helper()
	got := w.run(stdin, append([]string{"describe", "--json"}, args...)...)
	if err := json.Unmarshal([]byte(got.stdout), &input); err != nil || got.exitStatus != 0 {
		w.Fatalf("%v: %+v", err, got)
	}
	return input
}

func TestDescribe_ReadsPipeOnce(t *testing.T) {
	skipWithoutSQL(t)
	var packed bytes.Buffer
	to := gzip.NewWriter(&packed)
	fmt.Fprint(to, `{"tags":[]}`+"\n"+`{"tags":["a"]}`+"\n"+`{"tags":null}`+"\n")
	if err := to.Close(); err != nil {
		t.Fatal(err)
	}
	got := newWorkspace(t, nil).runDescribe(packed.String(), "-")
	tags := got.Columns[0]
	text := fmt.Sprintln(got.Format, got.Compression, got.Records, tags.Name, tags.Type, tags.Nulls, tags.Distinct, tags.Min)
	if want := "json [gzip] 3 tags VARCHAR[] 1 2 <nil>\n"; text != want {
		t.Errorf("got %s, want %s", text, want)
	}
}

// The input has more files than a plan lists, and is too large for an exact count of distinct values.
func TestDescribe_CoversAllFiles(t *testing.T) {
	skipWithoutSQL(t)
	const count, rows = 120, 500
	files, size := map[string]string{}, 0
	for file := range count {
		var text strings.Builder
		text.WriteString("id,user,few\n")
		for row := range rows {
			id := file*rows + row
			fmt.Fprintf(&text, "%d,user%070d,%d\n", id, id%7000, row%9)
		}
		files[fmt.Sprintf("in/%d.csv", file)], size = text.String(), size+text.Len()
	}
	got := newWorkspace(t, files).runDescribe("", "in")
	if got.DistinctIsExact || got.Files != count || got.Bytes != int64(size) || got.Records != count*rows || *got.Columns[0].Mean != (count*rows-1)/2.0 {
		t.Errorf("%+v, with the mean %v", got, *got.Columns[0].Mean)
	}
	for i, want := range []float64{count * rows, 7000, 9} {
		if c := got.Columns[i]; math.Abs(float64(c.Distinct)/want-1) > 0.03 {
			t.Errorf("%s has %d distinct values, want about %v", c.Name, c.Distinct, want)
		}
	}
}

func TestDescribe_UsesPartialAggregates(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "n,x,s\n1,0.5,a\n2,1.5,b\n3,2.5,a\n"})
	input := describe.Input{Columns: []describe.Column{{Name: "n", Type: "BIGINT"}, {Name: "x", Type: "DOUBLE"}, {Name: "s", Type: "VARCHAR"}}}
	if plan := w.run("", "run", "--explain", "--batch", "1/3", input.SummaryQuery(), "a.csv"); !strings.Contains(plan.stdout, "partial aggregates") {
		t.Errorf("%+v", plan)
	}
	split := w.run("", "run", "--batch", "1/3", "--output-format", "json", input.SummaryQuery(), "a.csv")
	if err := input.AddSummary([]byte(split.stdout)); err != nil || input.Columns[0].Distinct != 3 || input.Columns[2].Distinct != 2 {
		t.Errorf("%v: %+v", err, split)
	}
}

// If an input has many columns, the query uses one set of aggregates for several columns. Each column here has
// three values. The first two are a number and three times that number, or the same text twice. The third is NULL.
func TestDescribe_SummarizesManyColumns(t *testing.T) {
	skipWithoutSQL(t)
	const count = 100
	var rows [4][]string
	for i := range count {
		cells := []string{fmt.Sprint("c", i), fmt.Sprint(i + 1), fmt.Sprint(3 * (i + 1)), ""}
		if i%10 == 0 {
			cells[1], cells[2] = fmt.Sprint("t", i), fmt.Sprint("t", i)
		}
		for row, cell := range cells {
			rows[row] = append(rows[row], cell)
		}
	}
	var text string
	for _, row := range rows {
		text += strings.Join(row, ",") + "\n"
	}
	got := newWorkspace(t, map[string]string{"a.csv": text}).runDescribe("", "a.csv")
	if got.Records != 3 || len(got.Columns) != count {
		t.Fatalf("%+v", got)
	}
	for i, c := range got.Columns {
		want := fmt.Sprintln("BIGINT", 1, 2, i+1, 3*(i+1))
		if i%10 == 0 {
			want = fmt.Sprintf("VARCHAR 1 1 t%d t%[1]d\n", i)
		} else if *c.Mean != float64(2*(i+1)) {
			t.Errorf("%s has the mean %v", c.Name, *c.Mean)
		}
		if text := fmt.Sprintln(c.Type, c.Nulls, c.Distinct, *c.Min, *c.Max); text != want {
			t.Errorf("%s: got %s, want %s", c.Name, text, want)
		}
	}
}

func TestDescribe_JSONHasRFC3339Timestamps(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "at\n2026-03-01 08:00:00+00\n"})
	if got := w.run("", "describe", "--json", "--time-zone", "UTC", "a.csv"); strings.Count(got.stdout, `"2026-03-01T08:00:00Z"`) != 2 {
		t.Errorf("got %+v", got)
	}
}
