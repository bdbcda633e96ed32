package differential

import (
	"math/rand/v2"
	"strconv"
	"strings"
)

// bindingGrammar generates queries that only DuckDB's binder can interpret, because a parse tree doesn't show what a
// name or a position refers to, or which query an aggregate belongs to. A planner that splits such a query by its
// syntax alone computes a wrong result. $A is the input and $B is another table. Both have the columns of a JoinTable.
//
// Every query has only one correct result. An ORDER BY ends with all columns of the result. A query that uses a sample
// or a random value returns only a count, which would change if each batch drew its own sample or value. "Q1 | Q2"
// stands for two stages, of which Q2 reads the result of Q1.
var bindingGrammar = grammar{
	// The start rules. An alternative is repeated to make it more likely.
	"unordered": {"<groups>", "<groups>", "<correlated>", "<once>", "<own names>", "<keys>", "<keys>"},
	"ordered":   {"<sorted>", "<sorted>", "<sorted>", "<sorted groups>", "<sorted keys>", "<sorted keys>"},

	"from": {
		"$A a", "$A a", "$A a", "$A a <join> (SELECT DISTINCT n, id % 2 AS odd FROM $B) b USING (n)",
		"(SELECT DISTINCT n FROM $B) b <join> $A a USING (n)", "$A a NATURAL LEFT JOIN (SELECT DISTINCT k FROM $B) b",
	},
	"join":  {"JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"},
	"where": {"", "", "", "WHERE n > 2", "WHERE id % 2 = 0", "WHERE false"},

	// Each alternative is a select list with three columns.
	"columns": {
		"k, n, id", "id AS n, n AS id, k", "-n AS n, k, id % 5 AS id", "k AS n, d AS k, n AS d", "b.n, k, id", "a.n, id, k",
		"n + 1 AS m, m * -2 AS id, k", "COLUMNS('^(id|n|k)$')", "a.* EXCLUDE (d)", "a.* EXCLUDE (d) REPLACE (-id AS id)",
		"a.* EXCLUDE (d) RENAME (n AS id, id AS n)", "unnest({'n': id, 'id': n}), k", "d, n % 3 AS x, id % 4 AS y",
	},
	"term": {
		"n", "n", "id", "k", "a.n", "-n", "n + id", "(n)", "n IS NULL", "(SELECT n)", "k COLLATE NOCASE", "2", "3", "#1",
		"#2", "#2 IS NULL",
		"length(#3::VARCHAR)", "COLUMNS(* EXCLUDE id)", "COLUMNS('^(n|k)$')", "COLUMNS(['d', 'id'])", "-COLUMNS('^(id|n)$')",
	},
	"direction": {"", "", "DESC", "NULLS FIRST", "DESC NULLS LAST"},
	"limit":     {"", "", "LIMIT 1", "LIMIT 7", "LIMIT 5 OFFSET 2", "OFFSET 3", "LIMIT 2 + 1", "LIMIT 50%"},
	"sorted": {
		"SELECT <columns> FROM <from> <where> ORDER BY <term> <direction>, 1, 2, 3 <limit>",
		"SELECT <columns> FROM <from> <where> ORDER BY <term> <direction>, <term> <direction>, 3, 2, 1 <limit>",
		"SELECT DISTINCT <columns> FROM <from> ORDER BY <position> <direction>, 1, 2, 3 <limit>",
		"FROM (SELECT <columns> FROM <from> ORDER BY <term> <direction>, 1, 2, 3 LIMIT 6) ORDER BY ALL DESC",
	},
	"position": {"1", "2", "#2", "#3"},

	"total": {"count(*)", "sum(n)", "max(id)", "count(DISTINCT n)", "min(n) + count(k)", "sum(id) FILTER (n > 1)", "max(#1::VARCHAR)"},
	// Each alternative is a select list with a grouping key and two aggregates.
	"grouped": {
		"n % 3 AS n, <total> AS t, <total> AS u", "n % 3 AS g, <total> AS n, <total> AS id", "k AS n, <total> AS k, <total> AS t",
		"n, <total> AS id, count(*) * 2 AS u", "id % 2 AS n, <total> AS t, t IS NULL AS u", "a.n, <total> AS t, <total> AS k",
		"list_transform([1], n -> n + 1)[1] AS g, <total> AS t, <total> AS u",
		"list_sum(list_transform([1], y -> y + n)) AS g, <total> AS t, <total> AS u",
		"(SELECT max(n) FROM $B) AS g, <total> AS t, <total> AS u", "7 AS n, <total> AS t, <total> AS u",
	},
	"by":     {"ALL", "ALL", "1", "#1", "n", "n", "n, k", "n, id % 2", "g", "ROLLUP (1)", "a.n"},
	"having": {"", "", "", "HAVING n > 0", "HAVING max(n) > 1", "HAVING t IS NOT NULL", "HAVING count(*) > 1"},
	"groups": {"SELECT <grouped> FROM <from> <where> GROUP BY <by> <having>"},
	"sorted groups": {
		"<groups> ORDER BY <group term> <direction>, 1, 2, 3 <limit>",
	},
	"group term": {
		"n", "n", "-n", "id", "t", "2", "#2", "#1", "sum(n)", "max(id) - count(*)", "COLUMNS('^n$')", "max(COLUMNS('^(id|n)$'))",
	},

	// Aggregates inside a subquery that belong to the outer query, because they use only its columns.
	"outer": {"max(a.n)", "count(a.id)", "sum(a.n) + 1", "min(a.k)", "count(DISTINCT a.n)"},
	"correlated": {
		"SELECT (SELECT <outer>) AS t FROM $A a <where>",
		"SELECT (SELECT (SELECT <outer>)) AS t, count(*) AS c FROM $A a",
		"SELECT k, (SELECT <outer> FROM $B b LIMIT 1) AS t FROM $A a GROUP BY k",
		"SELECT (SELECT count(*) FROM $B b WHERE b.n < max(a.n)) AS t FROM $A a",
		"SELECT n, count(*) AS c FROM $A a GROUP BY n HAVING EXISTS (FROM $B b WHERE b.id = count(a.id))",
		"SELECT id, (SELECT max(a.n + b.id) FROM $B b) AS t FROM $A a",
		"SELECT id, (SELECT sum(x + a.n) FROM unnest([1, 2]) u(x)) AS t FROM $A a",
	},

	// Samples and volatile functions, which must be evaluated once for the query rather than once for each batch.
	"drawn": {
		"(FROM range(100) r(v) USING SAMPLE 5)", "(SELECT v FROM range(100) r(v) TABLESAMPLE reservoir(3 ROWS))", "(SELECT uuid() AS v)",
		"(SELECT v FROM range(100) r(v) ORDER BY random() LIMIT 2)", "(SELECT id AS v FROM $B USING SAMPLE 2)",
		"(SELECT id AS v FROM $B ORDER BY random() LIMIT 1)", "(WITH w AS (SELECT random() AS v FROM range(3)) FROM w)",
	},
	"single": {
		"(SELECT uuid())", "(SELECT random())", "(SELECT max(v) FROM <drawn>)", "now()", "current_localtimestamp()", "localtime",
		"get_current_time()", "age(TIMESTAMP '2020-01-01')",
	},
	"once": {
		"SELECT count(DISTINCT v) AS c FROM $A a, <drawn>",
		"SELECT v FROM $A a, <drawn> | SELECT count(DISTINCT v) AS c, count(*) AS m FROM input",
		"SELECT <single> AS v FROM $A a | SELECT count(DISTINCT v) AS c, count(*) AS m FROM input",
		"SELECT n, <single> AS v FROM $A a GROUP BY n | SELECT count(DISTINCT v) AS c FROM input",
		"SELECT i FROM $A a, range(100) r(i) WHERE i IN (FROM range(100) USING SAMPLE 4) | SELECT count(DISTINCT i) AS c FROM input",
		"SELECT count(*) AS c FROM (FROM $A USING SAMPLE 5)",
		"FROM $A a TABLESAMPLE reservoir(3 ROWS) | SELECT count(*) AS c FROM input",
		"SELECT count(DISTINCT u) = count(*) AS different FROM (SELECT uuid() AS u FROM $A a)",
	},

	// The user's own columns with names that Millrace also uses, such as those of the virtual columns.
	"added": {`"offset"`, "filename", "today", "localtime", "now"},
	"own names": {
		`SELECT n * 100 AS "offset", k AS filename FROM $A a WHERE "offset" > 150 AND filename IS NOT NULL`,
		"SELECT count(*) AS c, min(today) AS t FROM $A a JOIN (SELECT n, d AS today FROM $B) b USING (n) WHERE today < DATE '2025-01-01'",
		"SELECT id, (SELECT max(filename) FROM (SELECT k AS filename FROM $B)) AS f FROM $A a",
		"SELECT list_transform([n], filename -> filename + 1)[1] AS v FROM $A a",
		"SELECT n % 2 AS <added>, count(*) AS c FROM $A a GROUP BY ALL",
	},

	// Keys of every type. Many have equal values that are stored differently, such as 24 hours and 1 day.
	"key": {
		"n::BOOLEAN", "n::TINYINT", "abs(n)::UBIGINT << 59", "n::HUGEINT * (1::HUGEINT << 100)", "abs(n)::UHUGEINT << 121",
		"(n::HUGEINT * (1::HUGEINT << 100))::BIGNUM",
		"(n / 4)::DECIMAL(4,2)", "(n / 4)::DECIMAL(38,10)", "<float>", "(<float>)::FLOAT", "k", "k::BLOB", "<cased> COLLATE NOCASE",
		"<cased> COLLATE de", "<cased>", "n::TINYINT::BIT", "md5(n::VARCHAR)::UUID",
		"['z', 'b', 'm'][1 + abs(n::INT) % 3]::ENUM('z', 'b', 'm')",
		"to_json(n)", "if(n = 1, 'infinity'::DATE, d::DATE)", "d::TIMESTAMP_S", "d::TIMESTAMP_MS", "d::TIMESTAMP_NS", "d::TIMESTAMPTZ",
		"if(n = 2, '-infinity'::TIMESTAMP, d::TIMESTAMP)", "TIME '10:00' + to_hours(n::INT)",
		"(TIME '10:00' + to_hours(n::INT))::VARCHAR::TIME_NS",
		"<interval>", "<interval>", "<zoned>", "[<interval>]", "{'a': n::INT % 2, 'b': <interval>}", "[<float>, n]",
		"[<zoned>]", "[n, id % 2]::BIGINT[2]",
		"MAP {'a': n}", "if(id % 2 = 0, union_value(i := n::INT)::UNION(i INT, s VARCHAR), union_value(s := k))",
		"range(abs(n::INT) % 3)", "NULL",
	},
	"float": {
		"CASE n WHEN 1 THEN 'nan'::DOUBLE WHEN 2 THEN -('nan'::DOUBLE) WHEN 3 THEN 0::DOUBLE WHEN 4 THEN -(0::DOUBLE) WHEN 5 THEN 'inf'::DOUBLE ELSE n END",
	},
	"cased": {"['a', 'A', 'b', 'B', 'ä', 'Z'][1 + abs(n::INT) % 6]"},
	"interval": {
		"(to_days(abs(n::INT) % 3) + to_hours(abs(id::INT) % 5 * 12))", "(to_months(abs(n::INT) % 2) + to_days(id::INT % 4 * 15))",
	},
	"zoned": {"(10 + abs(n::INT) % 4 || ':00:00+0' || abs(id) % 4)::TIMETZ"},
	"keyed": {"(SELECT <key> AS v, id, n FROM $A a)"},
	"keys": {
		"SELECT count(*) AS c, min(id) AS least, sum(n) AS t FROM <keyed> GROUP BY v",
		"SELECT count(DISTINCT v) AS c FROM <keyed>",
		"SELECT count(*) AS c FROM (SELECT DISTINCT v FROM <keyed>)",
		"SELECT id, count(*) OVER (PARTITION BY v) AS c FROM <keyed>",
		"WITH w AS <keyed> SELECT a.id, count(*) AS c FROM w a JOIN w b ON a.v = b.v GROUP BY a.id",
		"WITH w AS <keyed> SELECT count(*) AS c FROM (SELECT v FROM w EXCEPT SELECT v FROM w WHERE id % 2 = 0)",
		"WITH w AS <keyed> SELECT count(*) AS c FROM w WHERE v = (SELECT max(v) FROM w)",
	},
	"sorted keys": {
		"SELECT id, n FROM <keyed> ORDER BY v <direction>, id, n <limit>",
		"SELECT v::VARCHAR AS shown, id FROM <keyed> ORDER BY v <direction>, 1, 2 <limit>",
		"SELECT min(id) AS least, count(*) AS c FROM <keyed> GROUP BY v ORDER BY v <direction> <limit>",
	},
}

// fallbackTableSQL is the second table of a query ($B) in jobs that have no JoinTable.
const fallbackTableSQL = "(SELECT id, id % 7 - 1 AS n, chr(97 + id::INT % 3) AS k, DATE '2024-01-20' + id::INT % 5 AS d FROM range(12) r(id))"

// newBindingJob makes a job for a query from bindingGrammar, which is added later. The input is simple, and has
// the columns of a JoinTable. It is always split into batches, because a query that runs in one batch can't
// expose a wrong planning rule.
func newBindingJob(seed uint64, r *rand.Rand) *RandomJob {
	j := &RandomJob{
		Seed: seed, UsesBindingGrammar: true, Slots: 1 + r.IntN(maxSlots), TimeZone: pickRandom(r, timeZones...),
		ShufflePartitions: pickRandom(r, 0, 0, 2, 3),
		Dialect:           FileDialect{Format: "parquet", RowGroupRows: 2048, DateLayout: isoDateLayout},
		BatchOptions:      map[string]int{"files": 1},
		Data:              InputData{Columns: []InputColumn{{"id", "id"}, {"n", "n"}, {"k", "k"}, {"d", "d"}}, Files: make([]InputFile, 2+r.IntN(3))},
	}

	for _, id := range r.Perm(40) {
		row := randomRow(r, j.Data.Columns, id, -1)
		if row[1] != nil {
			row[1] = textValue(strconv.Itoa(r.IntN(10) - 2))
		}
		file := &j.Data.Files[r.IntN(len(j.Data.Files))]
		file.Rows = append(file.Rows, row)
	}

	if r.IntN(3) == 0 {
		j.JoinTables = randomJoinTables(r)[:1]
	}
	return j
}

// randomBindingStep returns a step with a random query from bindingGrammar.
func randomBindingStep(r *rand.Rand, tables []JoinTable) Step {
	rule := "<unordered>"
	order := LosesOrder
	if r.IntN(2) == 0 {
		rule = "<ordered>"
		order = SortsRows
	}

	other := fallbackTableSQL
	if len(tables) > 0 {
		other = tables[0].Name
	}

	query, second, piped := strings.Cut(bindingGrammar.expand(r, rule), " | ")
	query = strings.NewReplacer("$A", pickRandom(r, "input", "input", "(FROM input WHERE id <> 7)"), "$B", other).Replace(query)
	step := newSQLStep(query, order)
	if piped {
		step.Stages = append(step.Stages, map[string]any{"sql": second})
		step.EquivalentSQL = "CREATE TABLE next AS " + strings.Replace(second, "FROM input", "FROM ("+query+")", 1)
	}
	return step
}
