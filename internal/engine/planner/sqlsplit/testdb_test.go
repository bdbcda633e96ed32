//go:build cgo

package sqlsplit

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A testDB is a DuckDB whose table `input` is filled with edge-case values. It runs each query twice: directly
// over the whole table, and through the query's SplitPlan over random batches.
type testDB struct {
	t       testing.TB
	db      duckdb.DB
	r       *rand.Rand
	columns []*workpb.Column
	// batchSelectList is the select list for a batch: all columns, and possibly the virtual column.
	batchSelectList string
	rowCount        int
	savedTableCount int
}

// testInputColumns are the columns of the input. Each has a name, a type and values to draw from, all written in SQL.
var testInputColumns = []struct{ name, kind, values string }{
	{"k", "VARCHAR", `'a'|'A'|'b'|''|'é'|'it''s'|'日本'|'a b'|'x,y'|'"q"'|NULL`},
	{"g", "INTEGER", `1|2|3|4|NULL`},
	{"a", "INTEGER", `0|1|-1|2147483647|-2147483648|7|100|NULL|42|3`},
	{"b", "BIGINT", `0|1|-5|9223372036854775807|-9223372036854775807|123456789012|NULL|3|9007199254740993`},
	{"t", "TINYINT", `0|1|-128|127|NULL|5`},
	{"ub", "UBIGINT", `0|1|18446744073709551615|NULL|77`},
	{"h", "HUGEINT", `0|1|-1|1701411834604692317316873037|-99999999999999999999999|NULL|12`},
	{"x", "DOUBLE", `0.0|-0.0|1.5|-2.25|0.1|1e10|-3e-5|NULL|7`},
	{"w", "DOUBLE", `0.0|-0.0|1.5|'nan'|'inf'|'-inf'|1e308|5e-324|NULL|2`},
	{"f", "FLOAT", `0.0|1.5|-0.1|3e7|NULL`},
	{"d", "DECIMAL(10,2)", `0|1.25|-0.05|12345678.99|NULL|3`},
	{"e", "DECIMAL(4,1)", `0|1.2|-99.9|NULL|5`},
	{"dd", "DECIMAL(30,5)", `0|1.00001|-99999999999999999999.5|NULL|123456789.12345`},
	{"dt", "DATE", `'2020-01-01'|'1969-12-31'|'2024-02-29'|NULL|'infinity'|'0001-01-01'`},
	{"ts", "TIMESTAMP", `'2020-01-01 00:00:00'|'1969-12-31 23:59:59.999999'|'2024-02-29 12:34:56.789'|NULL|'infinity'`},
	{"tz", "TIMESTAMP WITH TIME ZONE", `'2020-01-01 00:00:00+00'|'2024-02-29 12:34:56.789+02'|NULL`},
	{"tm", "TIME", `'00:00:00'|'23:59:59.999999'|NULL|'12:00:00'`},
	{"u", "UUID", `'00000000-0000-0000-0000-000000000000'|'ffffffff-ffff-ffff-ffff-ffffffffffff'|'6ba7b810-9dad-11d1-80b4-00c04fd430c8'|NULL`},
	{"bo", "BOOLEAN", `true|false|NULL`},
	{"l", "INTEGER[]", `[1,2,3]|[]|[NULL]|NULL|[7]`},
	{"s", "STRUCT(f INTEGER, g VARCHAR)", `{'f': 1, 'g': 'x'}|{'f': NULL, 'g': ''}|NULL|{'f': 2, 'g': 'it''s, "q"'}`},
	{"hs", "STRUCT(f HUGEINT, g UUID[])", `{'f': 1, 'g': ['6ba7b810-9dad-11d1-80b4-00c04fd430c8']}|NULL|{'f': NULL, 'g': []}|{'f': 5, 'g': NULL}`},
	{"mp", "MAP(VARCHAR, INTEGER)", `MAP {'a': 1}|MAP {'b': 2, 'c': NULL}|NULL|MAP {}`},
	{"iv", "INTERVAL", `INTERVAL 1 DAY|INTERVAL '-1 month 3 days -00:00:01.5'|NULL|INTERVAL 0 SECOND`},
	{"bl", "BLOB", `'\x00\xFF'::BLOB|''::BLOB|NULL|'abc'::BLOB`},
	{"bt", "BIT", `'0101'::BIT|'1'::BIT|NULL`},
	{"en", "ENUM('lo', 'hi', 'it''s')", `'lo'|'hi'|NULL|'it''s'`},
	{"Odd Name", "INTEGER", `1|2|NULL`},
}

// input describes the input for Split. It includes rowid, which DuckDB's tables have, as a virtual
// column.
func (td *testDB) input() Input {
	return Input{Columns: td.columns, VirtualColumns: []*workpb.Column{{Name: "rowid", Type: "BIGINT"}}}
}

func openTestDB(t testing.TB) *testDB {
	t.Helper()
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	w := &testDB{t: t, db: db}
	w.exec("SET TimeZone = 'UTC'") // this is the default time zone of a job
	w.columns = append(w.columns, &workpb.Column{Name: "id", Type: "INTEGER"})
	for _, c := range testInputColumns {
		w.columns = append(w.columns, &workpb.Column{Name: c.name, Type: c.kind})
	}
	return w
}

// fillInput recreates the table with n rows.
func (td *testDB) fillInput(seed uint64, n int) {
	td.r = newRand(seed)
	td.rowCount = n
	var columns []string
	for _, c := range td.columns {
		columns = append(columns, quoteName(c.GetName())+" "+c.GetType())
	}
	td.exec("CREATE OR REPLACE TABLE input (" + strings.Join(columns, ", ") + ")")
	if n == 0 {
		return
	}
	tuples := make([]string, n)
	for i := range tuples {
		values := []string{fmt.Sprint(i)}
		for _, c := range testInputColumns {
			options := strings.Split(c.values, "|")
			values = append(values, options[td.r.IntN(len(options))])
		}
		tuples[i] = "(" + strings.Join(values, ", ") + ")"
	}
	td.exec("INSERT INTO input VALUES " + strings.Join(tuples, ", "))
}

// doubleInput doubles the table n times, so that it has more rows than DuckDB processes at once.
func (td *testDB) doubleInput(n int) {
	for range n {
		td.exec(fmt.Sprintf("INSERT INTO input SELECT * REPLACE (id + %d AS id) FROM input", td.rowCount))
		td.rowCount *= 2
	}
}

func (td *testDB) exec(query string) {
	td.t.Helper()
	if err := td.db.Exec(td.t.Context(), query); err != nil {
		td.t.Fatalf("%v\nin: %s", err, query)
	}
}

// queryResult is a query's columns and rows as text.
type queryResult struct {
	columns [][]string
	rows    [][]string
}

func (td *testDB) runQuery(ctx context.Context, query string) (*queryResult, error) {
	columns, err := td.db.Rows(ctx, "SELECT column_name, column_type FROM (DESCRIBE "+query+")")
	if err != nil {
		return nil, err
	}
	rows, err := td.db.Rows(ctx, "SELECT coalesce(CAST(COLUMNS(*) AS VARCHAR), '<NULL>') FROM ("+query+")")
	return &queryResult{columns: columns, rows: rows}, err
}

// createBatchTable creates the table `batch` from a query.
func (td *testDB) createBatchTable(query string) error {
	return td.db.Exec(td.t.Context(), "CREATE OR REPLACE TABLE batch AS "+query)
}

// saveResult stores a query's result in a new table, and returns a query that reads that table.
func (td *testDB) saveResult(query string, columns []*workpb.Column) (string, error) {
	td.savedTableCount++
	name := fmt.Sprintf("kept%d", td.savedTableCount)
	if err := td.db.Exec(td.t.Context(), fmt.Sprintf("CREATE TABLE %s AS %s", name, query)); err != nil {
		return "", fmt.Errorf("%w\nin: %s", err, query)
	}
	if got := td.tableColumns(name); !sameColumnTypes(got, columns) {
		return "", fmt.Errorf("answers %v where %v is promised\nin: %s", got, columns, query)
	}
	return "SELECT * FROM " + name, nil
}

func (td *testDB) tableColumns(name string) []*workpb.Column {
	rows, err := td.db.Rows(td.t.Context(), "SELECT column_name, column_type FROM (DESCRIBE "+name+")")
	if err != nil {
		td.t.Fatal(err)
	}
	var columns []*workpb.Column
	for _, r := range rows {
		columns = append(columns, &workpb.Column{Name: r[0], Type: r[1]})
	}
	return columns
}

// randomBatchQueries splits the input into random batches, some of them empty. It returns a query for each batch.
func (td *testDB) randomBatchQueries() []string {
	n := 1 + td.r.IntN(6)
	bounds := []int{0}
	for range n - 1 {
		bounds = append(bounds, bounds[len(bounds)-1]+td.r.IntN(max(td.rowCount-bounds[len(bounds)-1], 0)+1))
	}
	bounds = append(bounds, td.rowCount)
	var batches []string
	for i := range n {
		batches = append(batches, fmt.Sprintf("SELECT %s FROM input WHERE id >= %d AND id < %d", td.batchSelectList, bounds[i], bounds[i+1]))
	}
	return batches
}

// includeVirtualColumns makes batches include the virtual columns that a SplitPlan needs.
func (td *testDB) includeVirtualColumns(d *SplitPlan) {
	td.batchSelectList = "*"
	if len(d.BatchColumns) > len(td.columns) {
		td.batchSelectList = "*, rowid"
	}
}

// runSplitPlan runs a query by running the queries of its SplitPlan over random batches.
func (td *testDB) runSplitPlan(ctx context.Context, d *SplitPlan) (*queryResult, error) {
	td.includeVirtualColumns(d)
	if d.Kind == OneBatch {
		if err := td.createBatchTable("SELECT " + td.batchSelectList + " FROM input"); err != nil {
			return nil, err
		}
		return td.runQuery(ctx, d.WholeQuery)
	}
	d = withWholeQueryAsPartial(d)
	var partials []string
	for _, b := range td.randomBatchQueries() {
		if err := td.createBatchTable(b); err != nil {
			return nil, err
		}
		p, err := td.saveResult(d.PartialQuery, d.PartialColumns)
		if err != nil {
			return nil, err
		}
		partials = append(partials, p)
	}
	if td.rowCount == 0 && td.r.IntN(2) == 0 {
		partials = []string{partials[0] + " WHERE false"} // simulate an input without any batches
	}
	if d.Kind == PerBatch {
		got, err := td.runQuery(ctx, strings.Join(partials, " UNION ALL "))
		if err == nil {
			got.columns, err = td.db.Rows(ctx, "SELECT column_name, column_type FROM (DESCRIBE "+d.PartialQuery+")")
		}
		return got, err
	}
	partials, err := td.combineRandomPartials(d, partials)
	if err != nil {
		return nil, err
	}
	if err := td.createBatchTable(strings.Join(partials, " UNION ALL ")); err != nil {
		return nil, err
	}
	return td.runQuery(ctx, d.MergeQuery)
}

// combineRandomPartials applies the CombineQuery to random groups of neighbouring partials.
func (td *testDB) combineRandomPartials(d *SplitPlan, partials []string) ([]string, error) {
	for len(partials) > 1 && d.CombineQuery != "" && td.r.IntN(3) > 0 {
		from := td.r.IntN(len(partials) - 1)
		to := from + 2 + td.r.IntN(len(partials)-from-1)
		if err := td.createBatchTable(strings.Join(partials[from:to], " UNION ALL ")); err != nil {
			return nil, err
		}
		merged, err := td.saveResult(d.CombineQuery, d.PartialColumns)
		if err != nil {
			return nil, err
		}
		partials = append(partials[:from:from], append([]string{merged}, partials[to:]...)...)
	}
	return partials, nil
}

// dropSavedTables drops the tables that saveResult has created.
func (td *testDB) dropSavedTables() {
	var drops strings.Builder
	for i := range td.savedTableCount {
		fmt.Fprintf(&drops, "DROP TABLE IF EXISTS kept%d;", i+1)
	}
	td.exec("SELECT 1;" + drops.String())
	td.savedTableCount = 0
}

func newRand(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 17)) }

// verifySteps checks that another worker would accept a SplitPlan.
func (td *testDB) verifySteps(d *SplitPlan) {
	td.t.Helper()
	for _, query := range []string{d.WholeQuery, d.PartialQuery, d.CombineQuery, d.MergeQuery} {
		if query == "" {
			continue
		}
		if err := VerifyStep(td.t.Context(), td.db, &workpb.SqlStep{Query: query, Before: d.SetupStatements}); err != nil {
			td.t.Errorf("%s after %q: %v", query, d.SetupStatements, err)
		}
	}
	for _, c := range d.ResultColumns {
		if !IsSafeTypeName(c.GetType()) {
			td.t.Errorf("the type %s is refused", c.GetType())
		}
	}
}

// String returns the name of the Kind.
func (k Kind) String() string {
	return [...]string{"one", "direct", "partial+merge"}[k]
}

// withWholeQueryAsPartial lets a PerBatch plan be run like a partial query. It returns a SplitPlan whose PartialQuery
// is the WholeQuery. Other kinds are returned unchanged.
func withWholeQueryAsPartial(d *SplitPlan) *SplitPlan {
	if d.Kind != PerBatch {
		return d
	}
	return &SplitPlan{Kind: PerBatch, PartialQuery: d.WholeQuery, PartialColumns: d.ResultColumns}
}
