//go:build cgo

package infer

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow/array"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/testenv"
)

func writeFile(t *testing.T, name, text string) {
	t.Helper()
	if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

func formatColumns(columns []*workpb.Column) string {
	var list []string
	for _, c := range columns {
		list = append(list, c.GetName()+" "+c.GetType())
	}
	return strings.Join(list, ", ")
}

// inferInput lists a source and infers its format. It fails the test if that changes the listing.
func inferInput(t *testing.T, src *pb.Source, tell func(*pb.Note)) *Input {
	t.Helper()
	fragments, err := source.ListWithoutStats(t.Context(), src, source.Options{})
	if err != nil {
		t.Fatal(err)
	}
	listed := &workpb.Plan{Fragments: fragments}
	before := proto.CloneOf(listed)
	open := func(context.Context) (*sql.Planner, error) {
		queries, err := sql.OpenPlanner()
		t.Cleanup(func() { _ = queries.Close() })
		return queries, err
	}
	in, err := New(t.Context(), Request{Source: src, FileOptions: source.Options{OnNote: tell}, OpenSQLPlanner: open}, &connector.Listing{Fragments: fragments})
	if err != nil {
		t.Fatal(err)
	}
	if !proto.Equal(listed, before) {
		t.Errorf("the listing has become %v", listed)
	}
	return in
}

func TestInferSchema_ReturnsIndependentCopies(t *testing.T) {
	t.Chdir(t.TempDir())
	writeFile(t, "x.csv", "id,name\n1,a\n")
	in := inferInput(t, &pb.Source{Files: []string{"x.csv"}}, func(*pb.Note) {})
	for range 2 {
		table, err := in.InferSchema(t.Context())
		plan := &workpb.Plan{}
		in.FillPlan(plan)
		if got := formatColumns(table.Columns) + "; " + formatColumns(plan.Columns); err != nil || got != "id BIGINT, name VARCHAR; id BIGINT, name VARCHAR" {
			t.Fatal(got, err)
		}
		table.Columns[0].Type = "DOUBLE"
		plan.Columns[1].Type = "JSON"
	}
}

func TestInferSchema_GuessesPartitionTypes(t *testing.T) {
	for paths, want := range map[string]string{
		"z=1/k=NULL z=-2/k=3":              "k BIGINT, z BIGINT",
		"k=01 k=2":                         "k VARCHAR",
		"k=1.5/t=true":                     "k DOUBLE, t BOOLEAN",
		"k=1.10/t=yes k=1.1/t=no":          "k VARCHAR, t VARCHAR",
		"k=1e3/t=True k=2.5/t=false":       "k VARCHAR, t VARCHAR",
		"k=9.50 k=-10.25":                  "k DECIMAL(18,2)",
		"k=2026-01-02%2010%3A00%3A00%2B01": "k TIMESTAMP WITH TIME ZONE",
		"k=2026-01-02":                     "k DATE",
		"k=2026-01-02%2010%3A00%3A00":      "k TIMESTAMP",
		"z=1 z=1/k=1":                      "",
		"a=b=c/=1":                         "",
	} {
		var fragments []*workpb.Fragment
		for path := range strings.FieldsSeq(paths) {
			fragments = append(fragments, &workpb.Fragment{Name: path + "/x=1.csv"})
		}
		in := &Input{plan: &workpb.Plan{Fragments: fragments}, sniffResult: &source.SniffResult{}}
		in.addPartitionColumns(t.Context())
		if got := formatColumns(in.partitionColumns); got != want {
			t.Errorf("%s: got %s, want %s", paths, got, want)
		}
	}
}

// csvColumnCases are sample values for test columns. The field ours is set only where Millrace detects a different type
// than DuckDB, as listed in docs/reference/input.md.
var csvColumnCases = []struct{ values, ours string }{
	{"1|-20|0|9223372036854775807", ""}, {"1.5|-2e3|.5|0.25", ""}, {"true|FALSE", ""}, {"t|no", "VARCHAR"}, {"12e3|45e1", "VARCHAR"}, {"01220|007", ""}, {"+431|+432", ""},
	{"10:00:00|23:59:59.5|1:02", ""}, {"2026-01-02|1969-12-31|2024-2-29", ""}, {"2026-01-02 10:00:00|2026-01-02T10:00:00.123456789", ""},
	{"2026-01-02 10:00:00+02|2026-01-02T10:00:00Z|2026-01-02 10:00:00-03:30", ""}, {"2026-07-02 10:00:00 America/New_York", ""},
	{"31.01.2026|1.2.2026", ""}, {"01/31/2026|12/25/1999", ""}, {"99-01-02|01-02-03", ""},
	{"31/01/2026 10:00:00", ""}, {"01-31-2026 12:00:01 AM|01-31-2026 10:00:00 PM", ""},
	{"x|a,b|a;b|it's|two\nlines|größe", ""},
	{"15878708649682983132|15878708649682983133", "HUGEINT"}, {"0x1F|0b11", "VARCHAR"}, {"-01|-02", "VARCHAR"}, {"1e400", "VARCHAR"},
	{"2026-01-02 10:00:00 UTC", textreader.TimestampTZ},
}

// Millrace detects the same dialect, column names and types as DuckDB, and reads the same times.
func TestInferSchema_MatchesDuckDBForCSV(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	ask := func(query string) [][]string {
		rows, err := db.Rows(t.Context(), query)
		if err != nil {
			t.Fatal(query, err)
		}
		return rows
	}
	random := rand.New(rand.NewPCG(1, 2))
	for round := range 2 * len(csvColumnCases) {
		kind := csvColumnCases[round%len(csvColumnCases)]
		text := randomCSV(random, strings.Split(kind.values, "|"))
		writeFile(t, "x.csv", text)
		plan := &workpb.Plan{}
		inferInput(t, &pb.Source{Files: []string{"x.csv"}}, func(*pb.Note) {}).FillPlan(plan)
		theirs := ask(`SELECT Delimiter, Quote, CAST(SkipRows AS VARCHAR), CAST(HasHeader AS VARCHAR), Columns[3].type,
			array_to_string([c.name || ' ' || c.type FOR c IN Columns[:2]], ', '), Columns[3].name FROM sniff_csv('x.csv')`)[0]
		if kind.ours != "" {
			theirs[4] = kind.ours
		}
		csv, columns := plan.GetCsv(), plan.GetColumns()
		ours := []any{csv.GetDelimiter(), csv.GetQuote(), csv.GetSkip(), csv.GetHeader(), columns[2].GetType(), formatColumns(columns[:2]), columns[2].GetName()}
		if fmt.Sprint(ours) != fmt.Sprint(theirs) {
			t.Errorf("%q\n ours %v\ntheirs %v", text, ours, theirs)
		} else if typ := theirs[4]; kind.ours == "" && (typ == "DATE" || strings.HasPrefix(typ, "TIME")) {
			want := ask("SELECT CAST(list(epoch_us(#3)) AS VARCHAR) FROM read_csv('x.csv')")[0][0]
			if got := formatTimesAsMicros(t, plan, text); got != want {
				t.Errorf("%q\n ours %s\ntheirs %s", text, got, want)
			}
		}
	}
}

// randomCSV returns CSV in a random dialect: text, integers, and a column with these values.
func randomCSV(random *rand.Rand, values []string) string {
	d := textreader.Dialect{Format: textreader.CSV, Delimiter: string(",;|\t"[random.IntN(4)]), Quote: `""'`[random.IntN(3)]}
	text := []byte([]string{"", "Report\n"}[random.IntN(2)])
	if len(text) > 0 || random.IntN(2) == 0 {
		text = d.AppendRecord(text, []string{[]string{"name", "N", ""}[random.IntN(3)], "n", "v"})
	}
	for row := range 5 + random.IntN(20) {
		text = d.AppendRecord(text, []string{"a" + d.Delimiter + "b", fmt.Sprint(row), values[random.IntN(len(values))]})
	}
	return string(text)
}

// formatTimesAsMicros returns the times in the third column as microseconds, formatted as DuckDB prints a list of
// numbers.
func formatTimesAsMicros(t *testing.T, plan *workpb.Plan, text string) string {
	in := processor.Input{Format: plan.GetFormat(), Csv: plan.GetCsv(), Columns: plan.GetColumns(), MaxRecordBytes: 1 << 20}
	dialect, _ := format.InputDialect(in)
	decoder, err := format.ReadRequest{Columns: plan.GetColumns()[2:]}.NewDecoder(in)
	if err != nil {
		t.Fatal(err)
	}
	decoder.AddBlock(dialect.SampleRecords(textreader.Sample{Text: []byte(text), IsWholeFile: true}), &textreader.File{})
	var list []string
	column := decoder.TakeBatch().Column(0)
	for row := range column.Len() {
		switch c := column.(type) {
		case *array.Date32:
			list = append(list, fmt.Sprint(c.Value(row).ToTime().UnixMicro()))
		case *array.Time64:
			list = append(list, fmt.Sprint(int64(c.Value(row))))
		case *array.Timestamp:
			list = append(list, fmt.Sprint(int64(c.Value(row))))
		}
	}
	return "[" + strings.Join(list, ", ") + "]"
}
