package tpc

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// querySuite is a set of queries, with the format of their tables.
type querySuite struct {
	name, format string
	// generateTablesAndQueries creates the tables, and returns the queries.
	generateTablesAndQueries func(*testing.T, duckdb.DB) []string
	queryCount               int
	// largeTables lists the tables that grow with the data, the largest first.
	largeTables []string
	// minSplitQueries is the minimum number of queries that must split their largest table into batches.
	minSplitQueries int
}

var (
	tpchLargeTables  = []string{"lineitem", "orders", "partsupp"}
	tpcdsLargeTables = []string{"store_sales", "inventory", "catalog_sales", "web_sales", "store_returns", "catalog_returns", "web_returns"}
)

// querySuites lists all suites. Only the first runs without -all.
var querySuites = []querySuite{
	{"tpch", "parquet", generateTPCH, 22, tpchLargeTables, 22},
	{"tpch-csv", "csv", generateTPCH, 22, tpchLargeTables, 22},
	// The minimum is 98 of 99, because query 91 splits customer_demographics instead, which has more rows at this
	// scale.
	{"tpcds", "parquet", generateTPCDS, 99, tpcdsLargeTables, 98},
	{"clicks", "parquet", generateClickBench, 43, []string{"hits"}, 43},
}

// generateTPCH uses a scale factor at which no result is empty.
func generateTPCH(t *testing.T, db duckdb.DB) []string {
	return generateWithExtension(t, db, "tpch", "CALL dbgen(sf = 0.02)")
}

func generateTPCDS(t *testing.T, db duckdb.DB) []string {
	queries := generateWithExtension(t, db, "tpcds", "CALL dsdgen(sf = 0.05)")
	// Shrink date_dim, because it covers 200 years at every scale and nearly every job loads it. No other table
	// refers to the deleted years.
	mustExec(t, db, "DELETE FROM date_dim WHERE d_year NOT BETWEEN 1988 AND 2009")

	for number, pairs := range loosenedFiltersByQuery {
		for pair := range slices.Chunk(pairs, 2) {
			if !strings.Contains(queries[number-1], pair[0]) {
				t.Fatalf("query %d has no %q", number, pair[0])
			}
			queries[number-1] = strings.ReplaceAll(queries[number-1], pair[0], pair[1])
		}
	}
	return queries
}

// loosenedFiltersByQuery loosens the filters of the TPC-DS queries that would find nothing in small data. It maps a
// query's number to pairs of old and new text.
var loosenedFiltersByQuery = map[int][]string{
	4:  {"dyear = 2001+1", "dyear >= 2001", "dyear = 2001", "dyear < 2001"},
	8:  {"count(*) > 10", "count(*) > 1", "SUBSTRING(s_zip, 1, 2) =", "SUBSTRING(s_zip, 1, 2) <"},
	10: {"ca_county IN", "ca_county NOT IN"},
	13: {"hd_dep_count = ", "hd_dep_count >= ", "ca_state IN", "ca_state NOT IN"},
	16: {"_warehouse_sk", "_ship_mode_sk", "ca_state =", "ca_state <>"},
	23: {"count(*) >4", "count(*) >1", "d_moy = 2", "d_moy >= 2"},
	24: {"s_market_id=8", "s_market_id=2", "i_color = 'peach'", "i_color < 'peach'"},
	25: {"d1.d_moy = 4", "d1.d_moy >= 1", "BETWEEN 4 AND 10", "BETWEEN 1 AND 12", "d_year = 2001", "d_year >= 1998"},
	31: {"ca_county", "ca_state"},
	32: {"i_manufact_id = 977", "i_manufact_id < 977"},
	37: {"i_manufact_id IN", "i_manufact_id NOT IN"},
	41: {"i_units = ", "i_units <> ", "BETWEEN 738 AND", "BETWEEN 1 AND"},
	44: {"ss_store_sk = 4", "ss_store_sk = 1"},
	54: {
		"ca_county = s_county", "ca_county <> s_county", "i_class = 'maternity'", "i_class <> 'maternity'",
		"ca_state = s_state", "ca_gmt_offset = s_gmt_offset",
	},
	64: {"i_color IN", "i_color NOT IN", "BETWEEN 64 AND 64 + 10", "BETWEEN 1 AND 10", "BETWEEN 64 + 1 AND 64 + 15", "BETWEEN 2 AND 15"},
	65: {"0.1 * sb.ave", "0.7 * sb.ave"},
	73: {"cnt BETWEEN 1 AND 5", "cnt BETWEEN 1 AND 10"},
	82: {"i_manufact_id IN", "i_manufact_id NOT IN"},
	83: {"d_date IN ('2000-06-30',", "d_date NOT IN ('2000-06-30',"},
	85: {
		"ca_state IN", "ca_state NOT IN", "d_year = 2000", "d_year >= 1998", "cd1.cd_education_status = '", "cd1.cd_education_status <> '",
	},
	88: {"'ese'", "'ought'"},
	90: {"BETWEEN 5000 AND 5200", "BETWEEN 2000 AND 5200"},
	91: {"d_moy = 11", "d_moy >= 1", "ca_gmt_offset = -7", "ca_gmt_offset <= -5"},
	92: {"i_manufact_id = 350", "i_manufact_id < 350"},
	93: {"'reason 28'", "'Package was damaged'"},
	94: {"_warehouse_sk", "_ship_mode_sk", "ca_state =", "ca_state <>", "'pri'", "'cally'"},
	95: {"_warehouse_sk", "_ship_mode_sk", "ca_state =", "ca_state <>", "'pri'", "'cally'"},
	96: {"'ese'", "'ought'"},
}

// generateWithExtension runs an extension's generator, and returns its queries. Without the extension the
// test is skipped, except in CI.
func generateWithExtension(t *testing.T, db duckdb.DB, name, generator string) []string {
	load, err := LoadExtensionSQL(name)
	if err != nil && os.Getenv("CI") == "" {
		t.Skip("SKIPPED:", err)
	} else if err != nil {
		t.Fatal(err)
	}
	mustExec(t, db, load+"; "+generator)
	return queryColumn(t, db, "SELECT query FROM "+name+"_queries() ORDER BY query_nr")
}

// generateClickBench reads a script. Its first statement creates the table, and the others are the queries.
func generateClickBench(t *testing.T, db duckdb.DB) []string {
	script, err := os.ReadFile("testdata/clicks.sql")
	if err != nil {
		t.Fatal(err)
	}
	statements := strings.Split(strings.TrimSpace(string(script)), ";\n")
	mustExec(t, db, statements[0])
	return statements[1:]
}

// exportTables writes all tables to files, and redefines each table in DuckDB to read from its files. It returns the
// file pattern of each table.
func (s querySuite) exportTables(t *testing.T, db duckdb.DB) map[string]string {
	root, patterns := t.TempDir(), map[string]string{}
	for _, name := range queryColumn(t, db, "SELECT table_name FROM duckdb_tables()") {
		// Give a large table one row group for each batch, and not many more, because each scan parses the
		// metadata of all row groups.
		rows := queryColumn(t, db, "SELECT CAST(greatest(count(*) // 12, 2048) AS VARCHAR) FROM "+name)[0]
		options := "FORMAT parquet, ROW_GROUPS_PER_FILE 5, ROW_GROUP_SIZE " + rows
		if s.format == "csv" {
			options = "FORMAT csv, FILE_SIZE_BYTES '4MB'"
		}

		folder := filepath.Join(root, name)
		patterns[name] = filepath.Join(folder, "*."+s.format)
		mustExec(t, db, fmt.Sprintf("COPY %[1]s TO %[2]s (%[3]s); DROP TABLE %[1]s", name, duckdb.QuoteString(folder), options))
		kind := "VIEW"
		if s.format == "csv" { // load CSV into a table, so that the text is parsed only once
			kind = "TABLE"
		}
		mustExec(t, db, fmt.Sprintf("CREATE %s %s AS FROM %s", kind, name, duckdb.QuoteString(patterns[name])))
	}
	return patterns
}

// mentionsName reports whether a query has a table's name as a word.
func mentionsName(query, table string) bool {
	return strings.Contains(query, table) && regexp.MustCompile(`\b`+table+`\b`).MatchString(query)
}

func mustExec(t *testing.T, db duckdb.DB, statements string) {
	t.Helper()
	if err := db.Exec(t.Context(), statements); err != nil {
		t.Fatal(err)
	}
}

// queryColumn returns the values of a query with one column.
func queryColumn(t *testing.T, db duckdb.DB, query string) []string {
	t.Helper()
	rows, err := db.Rows(t.Context(), query)
	if err != nil {
		t.Fatal(err)
	}
	return slices.Concat(rows...)
}
