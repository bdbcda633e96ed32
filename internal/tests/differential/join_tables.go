package differential

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file generates the two tables that a job may join with its input, and the queries that join them. The queries
// come from joinGrammar, in which every relation has the columns id, n, k and d. The job's input has arbitrary columns,
// so joinKeySubquery first maps it to those four.

// JoinTable is a table that a job's queries join with their input. Its columns are id, which is
// unique, and three keys: the number n, the text k and the date d.
type JoinTable struct {
	Name, Format        string
	RowCount, FileCount int
	// NumberType and DateType are the types of the columns n and d. They vary because DuckDB hashes equal values
	// of different types differently, which joins must handle.
	NumberType, DateType string
	// DistinctKeys is the number of different values of n.
	DistinctKeys int
	// NullPercent is the percentage of NULLs in each key. SkewPercent is the percentage of rows in which n is 1.
	NullPercent, SkewPercent int
}

// maxJoinedRecords is the largest number of input records for which a job gets tables to join. The limit is needed
// because skewed joins multiply the number of records.
const maxJoinedRecords = 2000

// randomJoinTables describes two small tables whose keys may be skewed, partly NULL, or of different types.
func randomJoinTables(r *rand.Rand) []JoinTable {
	tables := []JoinTable{
		{Name: "offers", RowCount: pickRandom(r, 0, 1, 20, 20, 50, 50, 200, 200, 200)},
		{Name: "stock", RowCount: pickRandom(r, 0, 3, 10, 10, 30, 30, 30)},
	}
	for i := range tables {
		t := &tables[i]
		t.Format = pickRandom(r, "parquet", "parquet", "csv", "json")
		t.FileCount = pickRandom(r, 1, 2, 5)
		if t.RowCount < t.FileCount {
			// Use Parquet if some file will be empty, because an empty text file has no column types.
			t.Format = "parquet"
		}
		t.NumberType = pickRandom(r, "BIGINT", "INTEGER", "TINYINT", "DOUBLE", "DECIMAL(9,1)", "DECIMAL(18,3)")
		t.DateType = pickRandom(r, "DATE", "TIMESTAMP")
		t.DistinctKeys = pickRandom(r, 3, 12, 12, 100)
		t.NullPercent = pickRandom(r, 0, 0, 0, 15, 15, 15, 15, 40, 40, 100)
		t.SkewPercent = pickRandom(r, 0, 0, 70)
	}
	return tables
}

func (t JoinTable) filePattern(dir string) string { return location.Join(dir, t.Name, "*."+t.Format) }

// generatorSQL returns a query that generates the table's records. The first record of each text file has fixed values,
// so that every reader detects the same types.
func (t JoinTable) generatorSQL() string {
	fixed := 0
	if t.Format != "parquet" {
		fixed = t.FileCount
	}

	// random is a deterministic pseudo-random number below a bound. Each salt gives an independent sequence.
	random := func(salt, below int) string {
		return fmt.Sprintf("(hash(id || '%s%d') %% %d)::INTEGER", t.Name, salt, below)
	}
	key := func(salt int, first, value string) string {
		return fmt.Sprintf("CASE WHEN id < %d THEN %s WHEN %s >= %d THEN %s END", fixed, first, random(salt, 100), t.NullPercent, value)
	}

	n := key(1, "2", fmt.Sprintf("if(%s < %d, 1, %s - 2)", random(2, 100), t.SkewPercent, random(3, t.DistinctKeys)))
	k := key(4, "'x'", "['x', 'y', 'a', 'Z', 'ü', '1', '2', '-'][1 + "+random(5, 8)+"]")
	d := key(6, "DATE '2024-01-20'", "DATE '2024-01-20' + "+random(7, 7))
	return fmt.Sprintf("SELECT id, (%s)::%s AS n, %s AS k, (%s)::%s AS d FROM range(%d) r(id)", n, t.NumberType, k, d,
		t.DateType, t.RowCount)
}

// writeJoinTable writes a table's files, and loads them into DuckDB with DuckDB's own reader.
func (o *duckDBOracle) writeJoinTable(t JoinTable) error {
	if err := os.MkdirAll(filepath.Join(o.jobDir, t.Name), 0o755); err != nil {
		return err
	}
	for i := range t.FileCount {
		path := strings.Replace(t.filePattern(o.jobDir), "*", fmt.Sprint(i), 1)
		if err := o.exec("COPY (%s WHERE id %% %d = %d) TO %s", t.generatorSQL(), t.FileCount, i, duckdb.QuoteString(path)); err != nil {
			return err
		}
	}

	if err := o.exec("CREATE OR REPLACE TABLE %s AS FROM %s", t.Name, duckdb.QuoteString(t.filePattern(o.jobDir))); err != nil {
		return err
	}

	columns, err := o.queryColumns("FROM " + t.Name)
	for _, c := range columns {
		// Millrace detects BIGINT here, unlike DuckDB. See docs/reference/input.md.
		if err == nil && c.sqlType == "HUGEINT" && t.Format == "json" {
			err = o.exec("ALTER TABLE %s ALTER %s TYPE BIGINT", t.Name, c.name)
		}
	}
	return err
}

// joinGrammar generates queries over the relations $A, $B and $C, which all have the columns of a JoinTable. Every
// query has only one correct result: a LIMIT or a window orders by all columns.
var joinGrammar = grammar{
	"query": {
		"<pairs>", "<pairs>", "<pairs>", "<triples>", "<triples>", "<subquery>", "<subquery>", "<subquery>", "<set>",
		"<window>", "<groups>",
	},
	"A": {"$A", "$A", "$A", "(<derived> $A <rest>)", "(FROM $A ORDER BY ALL LIMIT 9)"},
	"B": {"$B", "$B", "$B", "(<derived> $B <rest>)", "(SELECT max(id) AS id, n, min(k) AS k, max(d) AS d FROM $B GROUP BY n)"},

	"derived": {"FROM", "SELECT DISTINCT id % 3 AS id, n, k, d FROM", "SELECT id, n + 1 AS n, k, d FROM"},
	"rest":    {"", "WHERE id % 2 = 0", "WHERE id % 3 > 0", "WHERE n IS NOT NULL", "WHERE n IS NULL", "WHERE id < -5000"},
	"key":     {"n", "n", "k", "d"},
	"join":    {"JOIN", "JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"},
	"equal": {
		"a.n = b.n", "a.n = b.n", "a.n = b.n", "a.k = b.k", "a.d = b.d", "a.n = b.id", "a.n + 1 = b.n",
		"a.n = b.n AND a.k = b.k", "a.n IS NOT DISTINCT FROM b.n",
	},
	"on": {
		"<equal>", "<equal>", "<equal>", "<equal> AND a.id < b.id", "<equal> AND b.k > 'a'", "a.n = b.n OR a.id = b.id", "a.n > b.id",
	},
	"third": {
		"c.n = a.n", "c.n = b.n", "c.id = b.n", "c.k = a.k AND c.n = b.n", "c.n IS NOT DISTINCT FROM b.n", "c.n = coalesce(a.n, b.n)",
	},
	"where": {"", "", "", "WHERE b.id IS NULL", "WHERE a.n > 0", "WHERE a.k IS DISTINCT FROM b.k"},
	"by":    {"a.n", "b.n", "a.k", "b.d", "coalesce(a.n, b.n)"},
	"total": {
		"count(*)", "count(b.id)", "sum(a.id % 100)", "count(DISTINCT b.k)", "count(DISTINCT a.n)", "max(b.n)", "median(b.id % 100)",
		"count(DISTINCT b.n) FILTER (a.id % 2 = 0)", "approx_count_distinct(a.k)",
	},

	"pairs": {
		"SELECT a.*, b.id AS bid, b.n AS bn FROM <A> a <join> <B> b ON <on> <where>",
		"SELECT <by> AS g, <total> AS t, <total> AS u FROM <A> a <join> <B> b ON <on> <where> GROUP BY <grouping>",
		"SELECT <total> AS t, <total> AS u FROM <A> a <join> <B> b ON <on> <where>",
		"SELECT n, count(*) AS c, count(a.id) AS l, count(b.id) AS r FROM <A> a <join> <B> b USING (n) GROUP BY n",
		"SELECT a.* FROM <A> a <filtering> JOIN <B> b ON <on>",
		"SELECT a.id, b.n, count(*) OVER (PARTITION BY <by>) AS c FROM <A> a <join> <B> b ON <on>",
		// Filter out NULLs on the left side, because DuckDB's two algorithms for ASOF joins disagree about them.
		"SELECT a.id, b.id AS bid FROM (FROM <A> WHERE id IS NOT NULL) a ASOF <asof> (SELECT DISTINCT id, n FROM $B) b ON a.n = b.n AND a.id >= b.id",
		"SELECT a.*, t FROM <A> a, LATERAL (SELECT count(*) + max(b.id) AS t FROM <B> b WHERE <equal>)",
		"SELECT count(*) AS c, max(a.n + b.n) AS m FROM <A> a CROSS JOIN <B> b",
	},
	"grouping":  {"g", "g", "ALL", "ROLLUP (g)"},
	"filtering": {"SEMI", "ANTI"},
	"asof":      {"JOIN", "LEFT JOIN"},
	"triples": {
		"SELECT a.id, b.id AS bid, c.id AS cid FROM <A> a <join> <B> b ON <equal> <join> $C c ON <third> <where>",
		"SELECT <by> AS g, <total> AS t, count(c.id) AS u FROM <A> a <join> <B> b ON <equal> <join> $C c ON <third> GROUP BY <grouping>",
		"SELECT a.id, b.id AS bid FROM <A> a <join> <B> b ON <on> WHERE <not> EXISTS (FROM $C c WHERE <third>)",
		"SELECT a.n, count(*) AS m, count(c.id) AS u FROM <A> a <join> (<B> b <join> $C c ON c.n = b.n) ON <equal> GROUP BY a.n",
	},

	"not": {"", "NOT"},
	"test": {
		"a.n <not> IN (SELECT n FROM <B> b)", "a.k <not> IN (SELECT k FROM <B> b)", "a.n <not> IN (SELECT n FROM <B> b WHERE a.k = b.k)",
		"<not> EXISTS (FROM <B> b WHERE <on>)", "<not> EXISTS (FROM <B> b WHERE <on>)", "<not> EXISTS (FROM <B> b)",
		"a.n > <quantifier> (SELECT n FROM <B> b)", "a.n <= <scalar>", "a.n <= <scalar>",
	},
	"quantifier": {"ANY", "ALL"},
	"scalar": {
		"(SELECT max(n) - 1 FROM <B> b)", "(SELECT count(*) FROM <B> b WHERE <on>)", "(SELECT min(b.id) FROM <B> b WHERE <equal>)",
		"(SELECT b.id FROM <B> b WHERE <equal> ORDER BY b.id LIMIT 1)",
	},
	"subquery": {
		"SELECT a.* FROM <A> a WHERE <test>", "SELECT a.* FROM <A> a WHERE <test>", "SELECT a.* FROM <A> a WHERE <test> OR <test>",
		"SELECT a.id, <test> AS found FROM <A> a", "SELECT a.id, <scalar> AS s FROM <A> a",
		"SELECT <key> AS g, count(*) AS c FROM <A> a WHERE <test> GROUP BY g",
		"SELECT a.n, count(*) AS c FROM <A> a GROUP BY a.n HAVING count(*) > (SELECT count(*) // 50 FROM <B> b)",
	},

	"operator": {"UNION", "UNION ALL", "INTERSECT", "INTERSECT ALL", "EXCEPT", "EXCEPT ALL"},
	"set": {
		"SELECT n FROM <A> a <operator> SELECT n FROM <B> b",
		"SELECT k, d FROM <A> a <operator> SELECT k, d FROM <B> b <operator> SELECT k, d FROM $C",
		"SELECT n, count(*) AS c FROM (SELECT n, k FROM <A> a <operator> SELECT n, k FROM <B> b) GROUP BY n",
		"SELECT a.n, b.id FROM (SELECT n FROM $A <operator> SELECT n FROM $C) a <join> <B> b ON a.n = b.n",
	},

	"over":     {"PARTITION BY <key>", "PARTITION BY <key>", "PARTITION BY n, k", ""},
	"function": {"row_number()", "lag(id)", "sum(id % 100)", "ntile(3)"},
	"window": {
		"SELECT a.*, <function> OVER (<over> ORDER BY id, n, k, d) AS w FROM <A> a",
		"SELECT a.*, rank() OVER (<over> ORDER BY n) AS w, count(*) OVER (<over>) AS c FROM <A> a",
		"SELECT n, k, d, sum(count(*)) OVER (<over>) AS w, rank() OVER (<over> ORDER BY max(id)) AS r FROM <A> a GROUP BY n, k, d",
		"SELECT a.id, b.n FROM (FROM $A QUALIFY row_number() OVER (<over> ORDER BY id, n, k, d) <= 2) a <join> <B> b ON <on>",
	},
	"groups": {
		"SELECT n, k, count(*) AS c, grouping(n, k) AS g FROM <A> a GROUP BY <sets>",
		"WITH w AS (SELECT n, count(*) AS c FROM <A> a GROUP BY n) SELECT a.n, b.c FROM w a <join> w b ON a.c = b.n",
		"WITH w AS (SELECT n, count(*) AS c FROM <A> a GROUP BY n) SELECT n, c FROM w WHERE c = (SELECT max(c) FROM w)",
		"SELECT c, count(*) AS m FROM (SELECT a.id, count(b.id) AS c FROM <A> a <join> <B> b ON <on> GROUP BY a.id) GROUP BY c",
	},
	"sets": {"ROLLUP (n, k)", "CUBE (n, k)", "GROUPING SETS ((n), (n, k))"},
}

// grammar maps the name of each rule to its alternatives. In an alternative, <name> stands for that rule. An
// alternative is repeated to make it more likely.
type grammar map[string][]string

var ruleReferencePattern = regexp.MustCompile(`<\w[\w ]*>`)

// expand replaces the names of rules in a text by random alternatives.
func (g grammar) expand(r *rand.Rand, text string) string {
	return ruleReferencePattern.ReplaceAllStringFunc(text, func(name string) string {
		return g.expand(r, pickRandom(r, g[strings.Trim(name, "<>")]...))
	})
}

// These expressions turn a column of the input into keys that often match a join table's keys.
var (
	numericKeyTemplates = map[string][]string{"number": {"$ % 10", "$ % 10", "($ % 100)::INTEGER"}, "float": {"floor(abs($)) % 10"}}
	anyTypeKeyTemplate  = "(length($::VARCHAR) % 10)::INTEGER"
)

// joinKeySubquery returns a query that gives the input the columns of a JoinTable.
func (in stepInput) joinKeySubquery(r *rand.Rand) string {
	key := func(templates map[string][]string, otherwise string) string {
		c := pickRandom(r, in.columns...)
		if some := templates[typeClass(c.sqlType)]; len(some) > 0 {
			otherwise = pickRandom(r, some...)
		}
		return strings.ReplaceAll(otherwise, "$", duckdb.QuoteName(c.name))
	}

	id := key(nil, anyTypeKeyTemplate)
	if in.uniqueColumn != "" {
		id = "(" + duckdb.QuoteName(in.uniqueColumn) + " % 1000)::BIGINT"
	}
	return fmt.Sprintf("(SELECT %s AS id, %s AS n, %s AS k, DATE '2024-01-20' + %s AS d FROM input)",
		id, key(numericKeyTemplates, anyTypeKeyTemplate), key(nil, "left($::VARCHAR, 1)"), key(nil, anyTypeKeyTemplate))
}

// randomJoinQuery returns a random query over the input and the join tables.
func (in stepInput) randomJoinQuery(r *rand.Rand, tables []JoinTable) Step {
	query := joinGrammar.expand(r, "<query>")
	relations := []string{in.joinKeySubquery(r), tables[0].Name, tables[1].Name}

	// Shuffle only the relations that the query uses, so that the input is always among them.
	used := 1
	if strings.Contains(query, "$C") {
		used = 3
	} else if strings.Contains(query, "$B") {
		used = 2
	}
	r.Shuffle(used, func(i, j int) { relations[i], relations[j] = relations[j], relations[i] })
	if used > 1 && r.IntN(8) == 0 { // a self-join
		relations[slices.Index(relations, tables[0].Name)] = in.joinKeySubquery(r)
	}
	query = strings.NewReplacer("$A", relations[0], "$B", relations[1], "$C", relations[2]).Replace(query)

	if r.IntN(3) == 0 {
		return newSQLStep(query+" ORDER BY ALL"+pickRandom(r, "", " DESC", " NULLS FIRST", " LIMIT 7",
			" DESC LIMIT 40 OFFSET 2", " LIMIT 100000000 OFFSET 3"), SortsRows)
	}
	return newSQLStep(query, LosesOrder)
}
