package cli

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// The round-trip tests write a column of every type, and read it back. Each column must come back with the values
// that plain DuckDB computes, unless a note or an error names the column.

// extraTypeColumnsSQL are the types and values that DuckDB's test_all_types() lacks.
const extraTypeColumnsSQL = `
	['', 'a,"b"' || chr(10) || ' é'][n] AS texts, [''::BLOB, '\x00\x5C\xFF'::BLOB][n] AS blobs,
	['{"a":[1,null]}'::JSON, '"x"'::JSON][n] AS json, [{'a': 1}::VARIANT, 'x'::VARIANT][n] AS variant,
	['-inf', 'nan'][n]::DOUBLE AS nonfinite, ['-0.0', '5e-324'][n]::DOUBLE AS tiny,
	['-infinity', 'infinity'][n] AS infinite, infinite::DATE AS infinite_date, infinite::TIMESTAMP AS infinite_us, infinite::TIMESTAMPTZ AS infinite_tz,
	infinite::TIMESTAMP_S AS infinite_s, infinite::TIMESTAMP_MS AS infinite_ms, infinite::TIMESTAMP_NS AS infinite_ns,
	['POINT Z (1 2 3.5)', 'MULTIPOLYGON (((0 0, 1e+20 1, 0 1, 0 0)), EMPTY)'][n]::GEOMETRY('OGC:CRS84') AS located,
	if(n < 3, {'u': uuid, 'j': json, 'h': [n::HUGEINT, NULL], 'i': MAP {'k': to_days(n::INT)}}, NULL) AS nested_native,
	if(n < 3, {'b': [bit], 'u': uhugeint, 't': time_tz, 'n': -n::BIGNUM}, NULL) AS nested_text,
	if(n < 3, [small_enum, NULL], NULL) AS nested_enum, if(n < 3, [located], NULL) AS nested_geometry, if(n < 3, [variant], NULL) AS nested_variant`

// storableExtremesByColumn has replacements for the extreme values that Parquet can't store, or that overflow in a time
// zone.
var storableExtremesByColumn = map[string][]string{
	"interval":     {"00:00:00", "83 years 3 months 999 days 00:16:39.999"},
	"hugeint":      {"-" + strings.Repeat("9", 38), strings.Repeat("9", 38)},
	"timestamp_tz": {"0001-01-01 00:00:00+00", "9999-07-01 12:00:00.000001+00"},
}

const roundTripTimeZone = "Europe/Vienna"

var (
	// columnsReadAsText lists the columns that are read back as text, even by Millrace itself.
	columnsReadAsText = []string{"union", "variant", "nested_variant"}
	// textColumnsInOtherTools lists the columns that Millrace reads back from Parquet and Arrow in their original type.
	// Other tools read them as text.
	textColumnsInOtherTools = []string{"uhugeint", "bignum", "time_tz", "bit", "nested_text", "nested_geometry"}
	// columnsChangedInJSON can't be restored from JSON. A BLOB can, but gets a note because other readers expect base64.
	columnsChangedInJSON = append([]string{"nonfinite", "double_array"}, columnsReadAsText...)
	// warnedColumnsByFormat lists, for each format, exactly the columns that must get a note.
	warnedColumnsByFormat = map[string][]string{
		"csv":      {"texts", "blobs"},
		"json":     append([]string{"blob", "blobs"}, columnsChangedInJSON...),
		"postgres": append([]string{"double_array", "timestamp_ns"}, columnsReadAsText...),
		"arrow":    slices.Concat(columnsReadAsText, textColumnsInOtherTools),
		"parquet":  slices.Concat(columnsReadAsText, textColumnsInOtherTools, []string{"small_enum", "medium_enum", "large_enum", "nested_enum", "interval", "nested_native", "time_ns"}),
	}
	// columnsUnfitForExchange lists the columns whose types can't be passed from one query to another. A job with
	// partitioned output refuses such columns.
	columnsUnfitForExchange = append([]string{"geometry", "located", "nested_enum", "nested_geometry"}, columnsReadAsText...)
)

// roundTripFixture holds the files of a round-trip test, and a DuckDB instance that computes the expected results.
type roundTripFixture struct {
	*workspace
	db            duckdb.DB
	allTypesQuery string           // a query with a column of each type; rows n = 1, 2, 3 hold a low value, a high value and NULL
	columns       []*workpb.Column // the columns of that query, except n
}

func newRoundTripFixture(t *testing.T) *roundTripFixture {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"n.csv": "n\n1\n2\n3\n"})
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	r := &roundTripFixture{workspace: w, db: db, allTypesQuery: "SELECT n, "}
	r.execSQL("SET TimeZone = '" + roundTripTimeZone + "'; CREATE VIEW input AS FROM range(1, 4) t(n)")
	extremes, err := db.Rows(t.Context(), "SELECT CAST(COLUMNS(*) AS VARCHAR) FROM test_all_types()")
	if err != nil {
		t.Fatal(err)
	}
	for i, c := range r.describeColumns("FROM test_all_types()") {
		texts := []string{extremes[0][i], extremes[1][i]}
		if other, ok := storableExtremesByColumn[c.GetName()]; ok {
			texts = other
		}
		list := duckdb.QuoteString(texts[0]) + ", " + duckdb.QuoteString(texts[1])
		r.allTypesQuery += fmt.Sprintf("CAST([%s][n] AS %s) AS %s, ", list, c.GetType(), duckdb.QuoteName(c.GetName()))
	}
	r.allTypesQuery += extraTypeColumnsSQL + " FROM input"
	r.execSQL("CREATE TABLE original AS " + r.allTypesQuery)
	r.columns = r.describeColumns("FROM original")[1:]
	return r
}

func (r *roundTripFixture) execSQL(statements string) {
	r.Helper()
	if err := r.db.Exec(r.Context(), statements); err != nil {
		r.Fatal(err)
	}
}

func (r *roundTripFixture) describeColumns(query string) []*workpb.Column {
	r.Helper()
	columns, err := r.db.Describe(r.Context(), query)
	if err != nil {
		r.Fatal(err)
	}
	return columns
}

// columnsExcept returns the columns that are not in a list.
func (r *roundTripFixture) columnsExcept(names ...string) []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(r.columns), func(c *workpb.Column) bool { return slices.Contains(names, c.GetName()) })
}

func (r *roundTripFixture) selectColumnsSQL(columns []*workpb.Column) string {
	return "SELECT n, " + duckdb.ColumnNamesSQL(columns) + " FROM (" + r.allTypesQuery + ")"
}

func (r *roundTripFixture) runQuery(query string, args ...string) commandResult {
	r.Helper()
	got := r.run("", append([]string{"run", "--time-zone", roundTripTimeZone, "--sql", query}, args...)...)
	if got.exitStatus != 0 {
		r.Fatalf("%v: %s", args, got.stderr)
	}
	return got
}

// wantColumnWarnings checks which columns a job's notes name.
func (r *roundTripFixture) wantColumnWarnings(format string, got commandResult) {
	r.Helper()
	for _, c := range r.columns {
		named := regexp.MustCompile(fmt.Sprintf(`(?m)the column "%s"|likewise for (.*, )?%[1]s(,|$)`, regexp.QuoteMeta(c.GetName())))
		if want := slices.Contains(warnedColumnsByFormat[format], c.GetName()); named.MatchString(got.stderr) != want {
			r.Errorf("%s: a note about %s is wanted: %t; got %s", format, c.GetName(), want, got.stderr)
		}
	}
}

// typesAndValuesSQL returns a query that gives the type and the text of each value, as one JSON object per row. If cast
// is true, the query first converts the values to their original types. A reader must do the same for a format that
// lacks these types.
func typesAndValuesSQL(columns []*workpb.Column, from string, cast bool) string {
	var items []string
	for _, c := range columns {
		value := duckdb.QuoteName(c.GetName())
		if cast {
			value = fmt.Sprintf("CAST(%s AS %s)", value, c.GetType())
		}
		items = append(items, fmt.Sprintf("%s: [typeof(%s), CAST(%[2]s AS VARCHAR)]", duckdb.QuoteString(c.GetName()), value))
	}
	return fmt.Sprintf("SELECT CAST(to_json({%s}) AS VARCHAR) FROM %s ORDER BY CAST(n AS BIGINT)", strings.Join(items, ", "), from)
}

func (r *roundTripFixture) queryReferenceDB(query string) (rows []string) {
	r.Helper()
	answer, err := r.db.Rows(r.Context(), query)
	if err != nil {
		r.Errorf("%.500v", err)
	}
	return slices.Concat(answer...)
}

// wantOriginalRows checks the rows that a query from typesAndValuesSQL has returned. They must equal the rows that the
// same query gives for the original data.
func (r *roundTripFixture) wantOriginalRows(what string, columns []*workpb.Column, rows []string) {
	r.Helper()
	wanted := r.queryReferenceDB(typesAndValuesSQL(columns, "original", false))
	if len(rows) != len(wanted) {
		r.Errorf("%s: %d rows, want %d", what, len(rows), len(wanted))
		return
	}
	for i := range wanted {
		var got, want map[string]json.RawMessage
		if json.Unmarshal([]byte(rows[i]), &got) != nil || json.Unmarshal([]byte(wanted[i]), &want) != nil {
			r.Fatalf("%s: %.200s is not JSON", what, rows[i])
		}
		for name := range want {
			if string(got[name]) != string(want[name]) {
				r.Errorf("%s: %s in row %d is %.300s, want %.300s", what, name, i+1, got[name], want[name])
			}
		}
	}
}

// readBackAndCompare checks what Millrace reads from some files.
func (r *roundTripFixture) readBackAndCompare(columns []*workpb.Column, cast bool, args ...string) {
	r.Helper()
	got := r.runQuery(typesAndValuesSQL(columns, "input", cast), append(args, "--output-format=lines")...)
	r.wantOriginalRows("Millrace over "+args[0], columns, strings.Split(strings.TrimSuffix(got.stdout, "\n"), "\n"))
}

func (r *roundTripFixture) quotedPath(name string) string {
	return duckdb.QuoteString(filepath.Join(r.dir, name))
}

func TestRoundTrip_ThroughParquet(t *testing.T) {
	longtest.SkipCostly(t)
	r := newRoundTripFixture(t)
	r.wantColumnWarnings("parquet", r.runQuery(r.allTypesQuery, "n.csv", "-o", "a.parquet"))
	r.readBackAndCompare(r.columnsExcept(columnsReadAsText...), false, "a.parquet")
	r.wantOriginalRows("DuckDB", r.columnsExcept(columnsReadAsText...), r.queryReferenceDB(typesAndValuesSQL(r.columnsExcept(columnsReadAsText...), r.quotedPath("a.parquet"), true)))
	// DuckDB reads these columns back in wider types. It does the same for Parquet files that it has written
	// itself.
	wider := []string{"time_ns", "hugeint", "nested_native", "timestamp_s", "timestamp_ms", "infinite_s", "infinite_ms"}
	same := slices.DeleteFunc(r.columnsExcept(slices.Concat(wider, columnsReadAsText, textColumnsInOtherTools)...), func(c *workpb.Column) bool {
		return strings.Contains(c.GetType(), "[3]") || strings.Contains(c.GetType(), "ENUM")
	})
	r.wantOriginalRows("DuckDB's types", same, r.queryReferenceDB(typesAndValuesSQL(same, r.quotedPath("a.parquet"), false)))
}

func TestRoundTrip_ThroughArrow(t *testing.T) {
	longtest.SkipCostly(t)
	r := newRoundTripFixture(t)
	r.wantColumnWarnings("arrow", r.runQuery(r.allTypesQuery, "n.csv", "-o", "a.arrow"))
	r.readBackAndCompare(r.columnsExcept(columnsReadAsText...), false, "a.arrow")
}

func TestRoundTrip_ThroughCSV(t *testing.T) {
	longtest.SkipCostly(t)
	r := newRoundTripFixture(t)
	r.wantColumnWarnings("csv", r.runQuery(r.allTypesQuery, "n.csv", "-o", "a.csv"))
	columns := r.columnsExcept(columnsReadAsText...)
	r.readBackAndCompare(r.columnsExcept(slices.Concat(columnsReadAsText, warnedColumnsByFormat["csv"])...), true, "a.csv", "--all-text")
	r.wantOriginalRows("DuckDB", columns, r.queryReferenceDB(typesAndValuesSQL(columns, "read_csv("+r.quotedPath("a.csv")+", all_varchar = true, allow_quoted_nulls = false)", true)))
}

func TestRoundTrip_ThroughJSON(t *testing.T) {
	r := newRoundTripFixture(t)
	r.wantColumnWarnings("json", r.runQuery(r.allTypesQuery, "n.csv", "-o", "a.json"))
	columns := r.columnsExcept(columnsChangedInJSON...)
	// Millrace's JSON reader refuses dates before the year 1 or after 9999. So declare date and time columns as
	// text, and let the query cast them.
	declared := slices.Clone(columns)
	for i, c := range columns {
		if c.GetType() == "DATE" || strings.HasPrefix(c.GetType(), "TIME") {
			declared[i] = &workpb.Column{Name: c.GetName(), Type: "VARCHAR"}
		}
	}
	r.readBackAndCompare(columns, true, "a.json", "--types", duckdb.ColumnDefinitionsSQL(declared))
}

// Each batch writes its own file, and the workers report the notes.
func TestRoundTrip_OnCluster(t *testing.T) {
	longtest.SkipCostly(t)
	r := newRoundTripFixture(t)
	c := r.startCluster()
	c.startWorker("w1")
	c.startWorker("w2")
	r.runQuery(r.allTypesQuery, "n.csv", "-o", "all.parquet")
	submit := func(query string, args ...string) commandResult {
		got := c.runClient(append([]string{"submit", "--wait", "--time-zone", roundTripTimeZone, "--batch=1/3", "--sql", query}, args...)...)
		if got.exitStatus != 0 {
			t.Fatal(got.stderr)
		}
		return got
	}
	for _, format := range []string{"parquet", "arrow"} {
		r.wantColumnWarnings(format, submit(r.allTypesQuery, "n.csv", "-o", format+"/", "--output-format", format))
		r.readBackAndCompare(r.columnsExcept(columnsReadAsText...), false, format)
	}
	// The values pass through an exchange, and through partial results.
	carried := r.columnsExcept(columnsUnfitForExchange...)
	for i, args := range [][]string{{" ORDER BY n DESC", "--partitions=2"}, {" ORDER BY n DESC LIMIT 3"}} {
		out := fmt.Sprint(i, ".parquet")
		submit("SELECT n, "+duckdb.ColumnNamesSQL(carried)+" FROM input"+args[0], append(args[1:], "all.parquet", "-o", out)...)
		r.readBackAndCompare(carried, false, out)
	}
}

func TestRoundTrip_ThroughPartitionFolderNames(t *testing.T) {
	longtest.SkipCostly(t)
	r := newRoundTripFixture(t)
	tooLong := r.queryReferenceDB("SELECT name FROM (UNPIVOT (SELECT CAST(COLUMNS(*) AS VARCHAR) FROM original) ON COLUMNS(*)) WHERE strlen(url_encode(value)) > 200")
	const mostKeys = 10
	for i, keys := range slices.Collect(slices.Chunk(r.columnsExcept(slices.Concat(tooLong, columnsUnfitForExchange)...), mostKeys)) {
		as, out := []string{"parquet", "arrow"}[i%2], fmt.Sprint("out", i)
		r.runQuery(r.selectColumnsSQL(keys), "n.csv", "--batch=1/2", "-o", out, "--output-format", as, "--partition-by", strings.Join(format.ColumnNames(keys), ","))
		r.readBackAndCompare(keys, false, out)
	}
}

func TestRoundTrip_UnrepresentableValuesAreErrors(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"n.csv": "n\n1\n"})
	for _, test := range []struct{ value, output, message string }{
		{"-to_days(1)", "a.parquet", "has the interval -1 day"},
		{"to_microseconds(n)", "a.parquet", `Select epoch("odd") AS "odd" for its seconds, or CAST("odd" AS VARCHAR) AS "odd" for its text`},
		{"[to_microseconds(n)]", "a.parquet", "has the interval 00:00:00.000001"},
		{"{'a': [to_hours(3000000)]}", "a.arrow", "an interval of more than 2562047 hours"},
		{"(-170141183460469231731687303715884105727)::HUGEINT - n", "a.parquet", "a HUGEINT has 39 digits"},
	} {
		w.want(w.run("", "run", "--sql", "SELECT "+test.value+" AS odd FROM input", "n.csv", "-o", test.output), 1, "", `the column "odd"`, test.message)
	}
	w.want(w.run("", "run", "--sql", "SELECT n, union_value(a := n) AS odd FROM input", "n.csv", "-o", "out/", "--partition-by=n"), 1, "", `the column "odd"`)
	w.want(w.run("", "run", "--sql", "SELECT n, chr(10) AS odd FROM input", "n.csv", "--output-format=lines"), 0, "1\t\n\n", `the column "odd" has tabs or line breaks`)
	w.want(w.run("", "run", "-q", "--sql", "SELECT to_hours(3000000) AS i, 8::UHUGEINT << 124 AS u FROM input LIMIT 1", "n.csv"),
		0, "i,u\n3000000:00:00,170141183460469231731687303715884105728\n")
}

// The Python script reads Millrace's files with pyarrow and Polars, and saves the data again without Millrace's
// type metadata. It also sends Arrow's native types through Millrace.
func TestRoundTrip_ThroughPython(t *testing.T) {
	longtest.SkipCostly(t)
	if exec.Command("python3", "-c", "import importlib.util as u; u.find_spec('polars') and u.find_spec('pyarrow') or exit(1)").Run() != nil {
		t.Skip("SKIPPED: python3 has no pyarrow, or no Polars")
	}
	r := newRoundTripFixture(t)
	// Polars changes or lacks these columns' types. It reads times in nanoseconds, and converts timestamps from
	// seconds to milliseconds. It supports neither intervals nor the time 24:00.
	forPolars := []string{"interval", "nested_native", "time", "time_ns", "timestamp_s", "infinite_s"}
	for _, format := range []string{"parquet", "arrow"} {
		r.runQuery(r.allTypesQuery, "n.csv", "-o", "pyarrow."+format)
		r.runQuery(r.selectColumnsSQL(r.columnsExcept(forPolars...)), "n.csv", "-o", "polars."+format)
	}
	script, err := os.ReadFile("testdata/roundtrip.py")
	if err != nil {
		t.Fatal(err)
	}
	millrace := r.newCommand()
	python := exec.CommandContext(t.Context(), "python3", "-c", string(script), millrace.Path)
	python.Dir, python.Env = millrace.Dir, millrace.Env
	if out, err := python.CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
	for _, format := range []string{"parquet", "arrow"} {
		noted := warnedColumnsByFormat[format]
		// Parquet stores timestamps in seconds as milliseconds, and DuckDB can't cast them back.
		if format == "parquet" {
			noted = append(slices.Clone(noted), "timestamp_s", "infinite_s")
		}
		r.readBackAndCompare(r.columnsExcept(noted...), true, "pyarrow-"+format+".arrow")
		r.readBackAndCompare(r.columnsExcept(slices.Concat(noted, forPolars)...), true, "polars-"+format+".arrow")
	}
}
