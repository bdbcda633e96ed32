//go:build cgo

package sql

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestCSV_ReadsQuotedFieldsFromSeveralParts(t *testing.T) {
	a := newAttempt(t)
	in := csvInput(columns("k VARCHAR", "n BIGINT"),
		textPart("a.csv", 10, "x,1\n\"y \"\"q\"\",\nz\",2"), textPart("b.csv", 0, "5\" pipe,3\r\n\nx,4\n"))
	rows, err := runQuery(t, a, `SELECT k, sum(n)::BIGINT FROM "batch" GROUP BY k ORDER BY k;`, in)
	wantRows(t, rows, err, `5" pipe|3`, "x|5", "y \"q\",\nz|2")
	if a.records != 4 {
		t.Errorf("%d records were read, want 4", a.records)
	}
}

// A query that only selects columns runs without DuckDB, and gives the same result as DuckDB would.
func TestProjectionOnlyQuery_BypassesDuckDB(t *testing.T) {
	all := columns("key VARCHAR", "n BIGINT", "é DOUBLE", "b BOOLEAN", "d DATE", "ts TIMESTAMP", "filename VARCHAR")
	in := csvInput(all[:6], textPart("a.csv", 0, "k,1,1.5,true,2026-01-02,2026-01-02 03:04:05.6\n,,,,,\nbad,one,2,f,,\n"))
	p := openPlanner(t)
	for list, wantInstances := range map[string]int{
		"*": 0, `"é", "key"`: 0, "N, filename": 0, "DISTINCT d": 1, "(n + 1) AS n": 1, "n AS b": 1, "n, n": 1,
	} {
		d, err := sqlsplit.Split(t.Context(), p, "SELECT "+list+" FROM input", sqlsplit.Input{Columns: all})
		if err != nil {
			t.Fatal(err)
		}
		run := func(onlySelects bool) (answer string, instances int) {
			a, out, e := newAttempt(t), rowCollector{}, newEngine(t)
			a.maxBadRecords = 1
			step := e.NewStep(&workpb.SqlStep{Query: d.WholeQuery, Columns: all, Result: d.ResultColumns, OnlySelects: onlySelects}, nil)
			defer step.Close()
			if err := step.Run(t.Context(), &a.Attempt, in, &out); err != nil {
				t.Fatal(err)
			}
			return fmt.Sprint(out.schema, out.rows, a.records, len(a.badRecords)), len(e.idleInstances)
		}
		got, instances := run(d.OnlySelectsColumns)
		if instances != wantInstances {
			t.Errorf("%s: %d instances of DuckDB, want %d", list, instances, wantInstances)
		}
		if instances == 0 {
			if want, _ := run(false); got != want {
				t.Errorf("%s: got %s, want %s", list, got, want)
			}
		}
	}
}

// Queries that only select columns bypass DuckDB. Odd column names must not cause another query to be mistaken for
// such a query.
func TestProjectionOnlyQuery_HandlesOddColumnNames(t *testing.T) {
	longtest.Skip(t)
	var all []*workpb.Column
	lists := []string{"*", "a, a", "a, A", "a AS b, b AS a", "a b", "NULL", "true", "user", "current_schema", "input", "'a'", "* EXCLUDE a", "COLUMNS('a')"}
	for _, name := range []string{"a", "b", "NULL", "true", "user", "current_schema", "input", "*", "a, b", `a"`, `a", "b`, "DISTINCT a", "'a'"} {
		all, lists = append(all, &workpb.Column{Name: name, Type: "VARCHAR"}), append(lists, duckdb.QuoteName(name))
	}
	in, p := csvInput(all, textPart("a.csv", 0, strings.Repeat("a,b,c,d,e,f,g,h,i,j,k,l,m\n", 2))), openPlanner(t)
	for _, list := range lists {
		d, err := sqlsplit.Split(t.Context(), p, "SELECT "+list+" FROM input", sqlsplit.Input{Columns: all})
		if err != nil {
			t.Fatal(err)
		}
		want, err := runSQL(t, newAttempt(t), &workpb.SqlStep{Query: d.WholeQuery, Columns: all, Result: d.ResultColumns}, in)
		if err != nil {
			t.Fatal(err)
		}
		t.Run(list, func(t *testing.T) {
			got, err := runSQL(t, newAttempt(t), &workpb.SqlStep{Query: d.WholeQuery, Columns: all, Result: d.ResultColumns, OnlySelects: d.OnlySelectsColumns}, in)
			wantRows(t, got, err, want...)
		})
	}
}

func TestTextInput_ReadsNestedJSON(t *testing.T) {
	a := newAttempt(t)
	in := jsonInput(columns("a BIGINT", "b STRUCT(c VARCHAR)"),
		textPart("a.json", 0, `{"a":1,"b":{"c":"x"}}`+"\n\n"+`{"a":2}`), textPart("b.json", 0, `{"b":{"c":"\u00e9"},"a":3,"z":1}`+"\n"))
	rows, err := runQuery(t, a, "SELECT a, b.c FROM batch", in)
	wantRows(t, rows, err, "1|x", "2|(null)", "3|é")
	if a.records != 3 {
		t.Errorf("%d records were read, want 3", a.records)
	}
}

func TestTextInput_ReadsLinesWithFileAndOffset(t *testing.T) {
	a := newAttempt(t)
	in := linesInput(textPart("dir/a", 100, "a\r\n\n\"x,y\rq\x00z\n  sp ;\t\x01"), textPart("b", 0, "end\n"))
	rows, err := runQuery(t, a, `SELECT * FROM batch`, in)
	wantRows(t, rows, err, "a|dir/a|100", "|dir/a|103", "\"x,y\rq\x00z|dir/a|104", "  sp ;\t\x01|dir/a|113", "end|b|0")
	if a.records != 5 {
		t.Errorf("%d records were read, want 5", a.records)
	}
}

func TestTextInput_EnforcesMaxLineLength(t *testing.T) {
	long := strings.Repeat("x", 3<<20)
	in := linesInput(textPart("a", 0, "short\n"+long+"\nshort\n"))
	in.MaxRecordBytes = 4 << 20
	rows, err := runQuery(t, newAttempt(t), "SELECT length(line), \"offset\" FROM batch", in)
	wantRows(t, rows, err, "5|0", "3145728|6", "5|3145735")
	in.MaxRecordBytes = 1 << 20
	_, err = runQuery(t, newAttempt(t), "SELECT length(line) FROM batch", in)
	if err == nil || !strings.Contains(err.Error(), "byte 6 is longer") {
		t.Errorf("a line that is too long: %v", err)
	}
}

func TestStep_AggregatesEmptyInput(t *testing.T) {
	for name, in := range map[string]processor.Input{
		"no parts":    csvInput(columns("n BIGINT")),
		"empty csv":   csvInput(columns("n BIGINT"), textPart("a", 0, "")),
		"empty json":  jsonInput(columns("n BIGINT"), textPart("a", 0, "")),
		"empty arrow": {Format: pb.Format_FORMAT_ARROW, Columns: columns("n BIGINT")},
	} {
		rows, err := runQuery(t, newAttempt(t), "SELECT count(*), sum(n) FROM batch", in)
		t.Run(name, func(t *testing.T) { wantRows(t, rows, err, "0|(null)") })
	}
	rows, err := runQuery(t, newAttempt(t), "SELECT count(*), max(line) FROM batch", linesInput(textPart("a", 0, "")))
	wantRows(t, rows, err, "0|(null)")
}

func TestInstance_ReusedAcrossBatches(t *testing.T) {
	step, _ := newStep(&workpb.SqlStep{Query: "SELECT sum(n)::BIGINT FROM batch"}, Options{})
	defer step.Close()
	a := newAttempt(t)
	for i, want := range []string{"3", "30", "4"} {
		var out rowCollector
		text := []string{"1\n2\n", strings.Repeat("1\n", 30), "4"}[i]
		err := step.Run(t.Context(), &a.Attempt, csvInput(columns("n BIGINT"), textPart("a", 0, text)), &out)
		wantRows(t, out.rows, err, want)
	}
	if n := len(step.(*queryStep).engine.idleInstances); n != 1 {
		t.Errorf("%d instances are idle, want 1", n)
	}
}

func TestStep_SpillsWithinDiskLimit(t *testing.T) {
	longtest.Skip(t)
	dir := t.TempDir()
	run := func(o Options, memory int64) (string, error) {
		step, err := newStep(&workpb.SqlStep{Query: "SELECT count(*) FROM (SELECT range, hash(range)::VARCHAR AS h FROM batch, range(600000) ORDER BY h DESC OFFSET 1)"}, o)
		if err != nil {
			t.Fatal(err)
		}
		defer step.Close()
		a, out := newAttempt(t), rowCollector{}
		a.MemoryBytes = memory
		err = step.Run(t.Context(), &a.Attempt, csvInput(columns("n BIGINT"), textPart("f", 0, "1\n")), &out)
		return strings.Join(out.rows, " "), err
	}
	if got, err := run(Options{TempDir: dir}, 32<<20); err != nil || got != "599999" {
		t.Errorf("a query that spills: %s, %v", got, err)
	}
	for name, o := range map[string]Options{"nowhere to spill": {}, "little room": {TempDir: dir, MaxTempBytes: 1 << 20}} {
		_, err := run(o, 32<<20)
		if f, ok := errors.AsType[*processor.Failure](err); !ok || f.Class != pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY {
			t.Errorf("%s: %v", name, err)
		}
	}
	if entries, err := os.ReadDir(dir); err != nil || len(entries) != 0 {
		t.Errorf("what was spilled is still there: %v, %v", entries, err)
	}
}

func TestCSV_BlankLineIsNullInSingleColumn(t *testing.T) {
	a := newAttempt(t)
	rows, err := runQuery(t, a, "SELECT count(*), count(n) FROM batch", csvInput(columns("n BIGINT"), textPart("f", 0, "1\n\n2\n")))
	wantRows(t, rows, err, "3|2")
	if a.records != 3 {
		t.Errorf("%d records were counted, want 3", a.records)
	}
}

func TestCSV_AcceptsAllLineEndings(t *testing.T) {
	for _, text := range []string{
		"a,1\r\nb,2\r\n", "a,1\r\nb,2", "a,1\nb,2\r\n", "a,1\r\n\r\nb,2\n", "\r\na,1\r\nb,2\r\n", "\na,1\r\nb,2", "a,1\rb,2\r", "a,1\rb,2", "a,1\nb,2",
	} {
		a, in := newAttempt(t), csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, text))
		if !strings.Contains(text, "\n") {
			in.Csv.NewLine = proto.String("\r")
		}
		rows, err := runQuery(t, a, "SELECT * FROM batch", in)
		t.Run(strings.NewReplacer("\n", "n", "\r", "r").Replace(text), func(t *testing.T) { wantRows(t, rows, err, "a|1", "b|2") })
		if a.records != 2 && strings.Contains(text, "\n") {
			t.Errorf("%q: %d records were counted, want 2", text, a.records)
		}
	}
	rows, err := runQuery(t, newAttempt(t), "SELECT length(s), n FROM batch", csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, "\"x\r\ny\",1\r\n"), textPart("g", 0, "\"x\ny\",2\n")))
	wantRows(t, rows, err, "4|1", "3|2")
}

// A record with newlines inside quotes may be longer than any of its lines.
func TestTextInput_ReadsLongRecords(t *testing.T) {
	in := csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, "a,1\n\""+strings.Repeat("line\n", 1<<20)+"\",2\nb,3\n"))
	in.MaxRecordBytes = 8 << 20
	rows, err := runQuery(t, newAttempt(t), "SELECT length(s), n FROM batch", in)
	wantRows(t, rows, err, "1|1", "5242880|2", "1|3")
	in = jsonInput(columns("s VARCHAR"), textPart("f", 0, `{"s":"`+strings.Repeat("x", 5<<20)+"\"}\n{\"s\":\"\"}"))
	in.MaxRecordBytes = 8 << 20
	rows, err = runQuery(t, newAttempt(t), "SELECT length(s) FROM batch", in)
	wantRows(t, rows, err, "5242880", "0")
}

// Records are counted correctly, wherever they have quotes and newlines.
func TestCSV_CountsRecordsWithQuotedNewlines(t *testing.T) {
	random := rand.New(rand.NewPCG(5, 6))
	pieces := []string{"a,1\n", "\"x\ny\",2\n", "\"q\"\"q\",3\n", "\"\",\n", "b,\"4\"\r\n", "\n", "\r\n", "\"" + strings.Repeat("long ", 20) + "\n\",5\n"}
	for range 10 {
		var text strings.Builder
		for range random.IntN(60) + 1 {
			text.WriteString(pieces[random.IntN(len(pieces))])
		}
		if random.IntN(2) == 0 {
			text.WriteString("5\" pipe,6\n\n")
		}
		a := newAttempt(t)
		rows, err := runQuery(t, a, "SELECT count(*) FROM batch", csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, text.String())))
		wantRows(t, rows, err, fmt.Sprint(a.records))
	}
}

// Statements that run before the query also see the batch, in every input format.
func TestStep_BeforeStatementsSeeBatch(t *testing.T) {
	for name, c := range map[string]struct {
		column string
		in     processor.Input
	}{
		"text":  {"k", csvInput(columns("k VARCHAR"), textPart("f", 0, "b\na\nb\n"))},
		"lines": {"line", linesInput(textPart("f", 0, "b\na\nb\n"))},
	} {
		t.Run(name, func(t *testing.T) {
			step, err := newStep(&workpb.SqlStep{
				Before: []string{"CREATE OR REPLACE TEMP TYPE kinds AS ENUM (SELECT DISTINCT " + c.column + " FROM batch ORDER BY 1)"},
				Query:  "SELECT a, b FROM batch PIVOT (count(*) FOR " + c.column + " IN kinds)",
			}, Options{TempDir: t.TempDir()})
			if err != nil {
				t.Fatal(err)
			}
			defer step.Close()
			for range 2 {
				var out rowCollector
				err = step.Run(t.Context(), &newAttempt(t).Attempt, c.in, &out)
				slices.Sort(out.rows)
				wantRows(t, out.rows, err, map[string][]string{"text": {"1|2"}, "lines": {"0|1", "0|1", "1|0"}}[name]...)
			}
		})
	}
}

// DuckDB's strings point into the reader's record batches, so that memory must stay valid while a query uses the
// strings.
func TestTextInput_StringsStayValidDuringQuery(t *testing.T) {
	longtest.Skip(t)
	var text strings.Builder
	for i := range 60_000 {
		fmt.Fprintf(&text, "a value that is too long to be inlined %d,%d\n", i, i)
	}
	const right = "s = 'a value that is too long to be inlined ' || n"
	for _, from := range []string{
		"(SELECT * FROM batch ORDER BY s DESC OFFSET 0)", "(SELECT lead(s, 0) OVER (ORDER BY -n) AS s, n FROM batch)",
		"(SELECT unnest(list(s)) AS s, unnest(list(n)) AS n FROM batch)", "(SELECT s, range AS n FROM range(5000000) JOIN batch ON range = n)",
	} {
		a := newAttempt(t)
		a.Threads = 2
		rows, err := runQuery(t, a, "SELECT count(*) FROM "+from+" WHERE "+right, csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, text.String())))
		wantRows(t, rows, err, "60000")
	}
}

// Short strings are copied into DuckDB's vectors, while long strings point into Arrow's memory. Comparisons must
// work the same for both.
func TestTextInput_InlineAndLongStringsCompareEqually(t *testing.T) {
	const letters = "abcdefghijklmnop"
	var text strings.Builder
	for i := range 20_000 {
		n := 1 + i%12 + i/4096%2*4
		fmt.Fprintf(&text, "%s,%d\n", letters[:n], n)
	}
	query := "SELECT count(*), count(DISTINCT s) FROM batch WHERE s = left('" + letters + "', n)"
	rows, err := runQuery(t, newAttempt(t), query, csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, text.String())))
	wantRows(t, rows, err, "20000|16")
}
