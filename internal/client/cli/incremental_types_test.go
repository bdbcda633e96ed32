package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

const emptyTextMessage = "has no values in the output and is stored as text"

func TestEmptyColumns_RefuseLaterNumbers(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const nested, nestedNumbers = `{"id":1,"tags":[],"u":{"age":null,"name":"a"}}`, `{"id":2,"u":{"age":9}}` + "\n" + `{"id":3,"u":{"age":10}}`
	for _, c := range []struct{ format, extension, empty, later, query, path, value, want string }{
		{"parquet", "csv", "id,v\n1,", "id,v\n2,9\n3,10", "FROM input", "v", "v", "10"},
		{"arrow", "csv", "id,v\n1,", "id,v\n2,9", "SELECT id, v AS W FROM input", "w", "w", "9"},
		{"delta", "csv", "id,v\n1,", "id,v\n2,9\n3,10", "FROM input", "v", "v", "10"},
		{"parquet", "jsonl", nested, nestedNumbers, "FROM input", "u.age", "u.age", "10"},
		{"arrow", "jsonl", nested, nestedNumbers, "SELECT u.age AS w FROM input", "w", "w", "10"},
		{"delta", "jsonl", nested, `{"id":2,"tags":[9,10]}`, "FROM input", "tags", "list_max(tags)", "10"},
	} {
		t.Run(c.extension+" to "+c.format, func(t *testing.T) {
			w := newInProcessWorkspace(t, map[string]string{"in/1." + c.extension: c.empty + "\n"})
			run := "run -q --incremental '" + c.query + "' in -o out/ --output-format " + c.format
			w.want(w.runLine(run), 0, "")

			w.writeFile("in/2."+c.extension, c.later+"\n")
			w.want(w.runLine(run), 1, "", `"`+c.path+`" `+emptyTextMessage, "--overwrite")
			w.want(w.runLine("run 'SELECT count(*) n FROM input' --output-format csv out"), 0, "n\n1\n")

			w.want(w.runLine(run+" --overwrite"), 0, "")
			w.want(w.runLine("run 'SELECT max("+c.value+") n FROM input' --output-format csv out"), 0, "n\n"+c.want+"\n")
		})
	}
}

func TestEmptyColumns_NestedFieldGetsTypeInTotals(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/1.jsonl": `{"u":{"age":null}}` + "\n"})
	const run = "run -q --incremental 'SELECT max(u.age) v FROM input' in -o totals.csv"
	w.runAndWantNoOutput(run)
	w.writeFile("in/2.jsonl", `{"u":{"age":9}}`+"\n"+`{"u":{"age":10}}`+"\n")
	w.want(w.runLine(run), 0, "")
	if got := w.readFile("totals.csv"); got != "v\n10\n" {
		t.Errorf("got %q, want the maximum 10", got)
	}
}

func TestEmptyColumns_AcceptDeclaredText(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/1.csv": "id,v\n1,\n"})
	const run = "run -q --incremental 'FROM input' in -o 'out/*.parquet'"
	w.runAndWantNoOutput(run)
	w.writeFile("in/2.csv", "id,v\n2,9\n")
	w.want(w.runLine(run+" --types 'v VARCHAR'"), 0, "")
	w.want(w.runLine("run 'SELECT count(*) n, max(v) v FROM input' --output-format csv out"), 0, "n,v\n2,9\n")
}

func TestEmptyColumns_KeepTypeOfEarlierValues(t *testing.T) {
	skipWithoutSQL(t)
	for first, want := range map[string]string{`"x"`: "x,x", "9": "10,10"} {
		w := newInProcessWorkspace(t, nil)
		for i, value := range []string{first, "null", "10"} {
			w.writeFile("in/"+"abc"[i:i+1]+".jsonl", strings.ReplaceAll(`{"v":?,"s":{"v":?},"unused":null}`, "?", value)+"\n")
			w.runAndWantNoOutput("run --incremental 'SELECT v, s FROM input' in -o 'out/*.parquet'")
		}
		w.want(w.runLine("run 'SELECT max(v) a, max(s.v) b FROM input' --output-format csv out"), 0, "a,b\n"+want+"\n")
	}
}

func TestEmptyColumns_GetTypeOfNumbersAfterSample(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": withLinesAfterSample("note,v\n", linePadding+",\n", "end,9\nend,10")})
	w.want(w.runLine("run 'FROM input' a.csv -o out.parquet"), 0, "")
	w.want(w.runLine("run 'SELECT max(v) v FROM input' --output-format csv out.parquet"), 0, "v\n10\n")
}

func TestAppend_RefusesNumbersOnlyInEmptyTextColumn(t *testing.T) {
	skipWithoutSQL(t)
	for _, format := range []string{"parquet", "arrow", "delta"} {
		w := newInProcessWorkspace(t, nil)
		run := "run --append -o out/ --output-format " + format + " --sql "
		w.runAndWantNoOutput(run + `"SELECT NULL::VARCHAR v, [{'a': 'x'}] s"`)
		w.runAndWantNoOutput(run + `"SELECT NULL::INT v, [{'a': 7}] s"`)
		w.want(w.runLine(run+`"SELECT 15 v, [{'a': 7}] s"`), 1, "", `"v" `+emptyTextMessage)
		w.runAndWantNoOutput(run + `"SELECT 'x' v, [{'a': 7}] s"`)
		w.runAndWantNoOutput(run + `"SELECT 15 v, [{'a': 7}] s"`)
	}
}
