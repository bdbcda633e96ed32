package differential

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// This file generates queries over an input with arbitrary columns. randomQuery picks a shape, such as a filter or a
// GROUP BY, and fills it with expressions from the templates for each column's type. Every query must have only one
// correct result, so LIMIT and arg_min appear only if the order is defined or a column is unique. A query need not be
// valid, because addRandomStep discards those that DuckDB rejects.

// stepInput describes the input of the next step.
type stepInput struct {
	columns           []sqlColumn
	isJobSource       bool // it is the job's source, which also has virtual columns
	hasOnlyLineColumn bool // its only column holds lines
	isRawText         bool // the lines are raw text, not yet records
	isOrdered         bool
	uniqueColumn      string // a column with distinct, non-NULL values; "" if there is none
}

// randomTableName randomly picks `input` or `batch` as a query's table. Use it only for queries that give the same
// result per batch as over all data.
func randomTableName(r *rand.Rand) string { return pickRandom(r, "input", "input", "batch") }

// Expression templates, keyed by type class (see typeClass). The column's name replaces $.
var (
	scalarTemplatesByClass = map[string][]string{
		"number": {"$ % 10", "$::VARCHAR", "$::HUGEINT * 2", "coalesce($, 0)", "$ // 7", "abs($ % 100) + 1"},
		"float":  {"$ * 2", "floor($)", "$::VARCHAR", "round($, 1)", "coalesce($, 0.5)"},
		"text": {
			"upper($)", "$ || '!'", "length($)", "left($, 3)", "replace($, 'a', 'b')", "coalesce($, 'none')", "strlen($)",
			"nullif($, 'x')", "string_split($, ' ')",
		},
		"bool":  {"NOT $", "$ IS TRUE", "$::INTEGER"},
		"date":  {"year($)", "$ + INTERVAL 1 DAY", "date_trunc('month', $)", "strftime($, '%Y/%m')", "$::VARCHAR"},
		"time":  {"date_trunc('day', $)", "extract(hour FROM $)", "$::VARCHAR", "$::DATE", "$ + INTERVAL 90 MINUTE"},
		"clock": {"extract(hour FROM $)", "$::VARCHAR"},
		"list":  {"len($)", "$[1]", "list_reverse($)"},
		"other": {"$ IS NULL"},
	}
	conditionTemplatesByClass = map[string][]string{
		"number": {"$ % 3 = 0", "$ > 0", "$ IN (1, 2, 3)"},
		"float":  {"$ BETWEEN -5 AND 12.5", "$ > 0"},
		"text":   {"$ LIKE '%a%'", "$ IN ('x', 'NULL', 'a b')", "$ < 'm'", "length($) > 3", "starts_with($, ' ')"},
		"bool":   {"$", "$ IS NOT TRUE"},
		"date":   {"$ < '2025-06-01'", "month($) = 2"},
		"time":   {"$ < '2025-06-01'", "extract(hour FROM $) < 12"},
		"clock":  {"$ < '12:00:00'"},
		"list":   {"len($) > 1"},
		"other":  {"$ IS NOT NULL"},
	}
	aggregateTemplatesByClass = map[string][]string{
		"number": {"sum($)", "round(avg($ % 1000), 3)", "bit_xor($)", "sum($ % 7) / count(*)", "median($ % 1000)", "sum(DISTINCT $)"},
		"float":  {"round(sum($), 3)", "round(avg($), 3)", "median($)", "round(stddev($), 3)", "quantile_disc($, 0.9)"},
		"text":   {"max(length($))", "string_agg($, ',' ORDER BY $)"},
		"bool":   {"bool_or($)", "bool_and($)", "count_if($)"},
	}
	anyTypeAggregates = []string{"count($)", "count(DISTINCT $)", "min($)", "max($)", "count(*)", "typeof(sum(1))", "len(list($))"}
)

// typeClass returns the class of a type, such as "number" or "text". The class determines which expressions apply.
func typeClass(typ string) string {
	switch {
	case strings.HasSuffix(typ, "]"):
		return "list"
	case strings.HasPrefix(typ, "TIMESTAMP"):
		return "time"
	case strings.HasPrefix(typ, "DECIMAL"), typ == "DOUBLE", typ == "FLOAT":
		return "float"
	case strings.HasSuffix(typ, "INT") || strings.HasSuffix(typ, "INTEGER"):
		return "number"
	}
	if c, ok := map[string]string{"VARCHAR": "text", "BOOLEAN": "bool", "DATE": "date", "TIME": "clock"}[typ]; ok {
		return c
	}
	return "other"
}

// randomExpression returns an expression over a random column, from one of the templates for that column's class.
func (in stepInput) randomExpression(r *rand.Rand, templates map[string][]string) string {
	c := pickRandom(r, in.columns...)
	some := templates[typeClass(c.sqlType)]
	if len(some) == 0 {
		some = []string{"$"}
	}
	return strings.ReplaceAll(pickRandom(r, some...), "$", duckdb.QuoteName(c.name))
}

func (in stepInput) randomCondition(r *rand.Rand) string {
	switch r.IntN(12) {
	case 0:
		return "false"
	case 1:
		return in.randomExpression(r, conditionTemplatesByClass) + " OR " + in.randomExpression(r, conditionTemplatesByClass)
	case 2:
		return "NOT (" + in.randomExpression(r, conditionTemplatesByClass) + ")"
	}
	return in.randomExpression(r, conditionTemplatesByClass)
}

// randomAggregate returns an aggregate of a random column. The templates for the column's class count twice.
func (in stepInput) randomAggregate(r *rand.Rand) string {
	c := pickRandom(r, in.columns...)
	all := slices.Concat(anyTypeAggregates, aggregateTemplatesByClass[typeClass(c.sqlType)],
		aggregateTemplatesByClass[typeClass(c.sqlType)])
	if in.uniqueColumn != "" {
		all = append(all, "arg_min($, "+duckdb.QuoteName(in.uniqueColumn)+")", "arg_max($, "+duckdb.QuoteName(in.uniqueColumn)+")")
	}

	a := pickRandom(r, all...)

	// FILTER must directly follow the aggregate, so add it only if there is a single call.
	if r.IntN(6) == 0 && strings.Count(a, "(") == 1 {
		a += " FILTER (WHERE " + in.randomExpression(r, conditionTemplatesByClass) + ")"
	}
	return strings.ReplaceAll(a, "$", duckdb.QuoteName(c.name))
}

// randomQuery returns a random query over the whole table.
func (in stepInput) randomQuery(r *rand.Rand) Step {
	shapes := []func(*rand.Rand) Step{
		in.randomFilterQuery, in.randomFilterQuery, in.randomProjectionQuery, in.randomProjectionQuery,
		in.randomProjectionQuery, in.randomGroupByQuery, in.randomGroupByQuery, in.randomGroupByQuery, in.randomSortQuery,
		in.randomWholeInputQuery, in.randomRowChangingQuery,
	}
	if in.isJobSource {
		shapes = append(shapes, in.randomVirtualColumnQuery)
	}
	return pickRandom(r, shapes...)(r)
}

// newSQLStep returns a step that runs a query. DuckDB runs the same query, but with all data as one batch.
func newSQLStep(query string, order OrderEffect) Step {
	equivalent := strings.ReplaceAll(query, "FROM batch", "FROM input")
	return Step{Stages: []map[string]any{{"sql": query}}, EquivalentSQL: "CREATE TABLE next AS " + equivalent, Order: order}
}

func (in stepInput) randomFilterQuery(r *rand.Rand) Step {
	return newSQLStep(fmt.Sprintf("SELECT * FROM %s WHERE %s", randomTableName(r), in.randomCondition(r)), PreservesOrder)
}

func (in stepInput) randomProjectionQuery(r *rand.Rand) Step {
	list := pickRandom(r, "", "*, ")
	for i := range 1 + r.IntN(4) {
		list += fmt.Sprintf("%s AS e%d, ", in.randomExpression(r, scalarTemplatesByClass), i)
	}
	for _, c := range in.columns {
		if !strings.HasPrefix(list, "*") && r.IntN(2) == 0 {
			list += duckdb.QuoteName(c.name) + ", "
		}
	}

	query := fmt.Sprintf("SELECT %s FROM %s", strings.TrimSuffix(list, ", "), randomTableName(r))
	if r.IntN(3) == 0 {
		query += " WHERE " + in.randomCondition(r)
	}
	if in.isOrdered && r.IntN(8) == 0 {
		query = strings.ReplaceAll(query, "FROM batch", "FROM input") + fmt.Sprintf(" LIMIT %d", pickRandom(r, 0, 1, 17, 1000))
	}
	return newSQLStep(query, PreservesOrder)
}

func (in stepInput) randomGroupByQuery(r *rand.Rand) Step {
	keys := ""
	list := ""
	for i := range r.IntN(3) {
		c := pickRandom(r, in.columns...)
		key := duckdb.QuoteName(c.name)
		if r.IntN(3) == 0 {
			key = in.randomExpression(r, scalarTemplatesByClass)
		}
		keys += fmt.Sprintf("g%d, ", i)
		list += fmt.Sprintf("%s AS g%d, ", key, i)
	}
	for i := range 1 + r.IntN(4) {
		list += fmt.Sprintf("%s AS a%d, ", in.randomAggregate(r), i)
	}

	query := fmt.Sprintf("SELECT %s FROM input", strings.TrimSuffix(list, ", "))
	if r.IntN(3) == 0 {
		query += " WHERE " + in.randomCondition(r)
	}

	if keys == "" {
		return newSQLStep(query, LosesOrder)
	}
	query += " GROUP BY " + pickRandom(r, strings.TrimSuffix(keys, ", "), "ALL", "ROLLUP ("+strings.TrimSuffix(keys, ", ")+")")
	query += pickRandom(r, "", "", " HAVING count(*) > 1")
	if r.IntN(3) == 0 {
		return newSQLStep(query+" ORDER BY ALL"+pickRandom(r, "", " DESC", " LIMIT 5"), SortsRows)
	}
	return newSQLStep(query, LosesOrder)
}

func (in stepInput) randomSortQuery(r *rand.Rand) Step {
	by := "ALL" + pickRandom(r, "", " DESC")
	if in.uniqueColumn != "" && r.IntN(2) == 0 {
		by = fmt.Sprintf("%s, %s", in.randomExpression(r, scalarTemplatesByClass),
			duckdb.QuoteName(in.uniqueColumn)+pickRandom(r, "", " DESC"))
	}
	return newSQLStep(fmt.Sprintf("SELECT * FROM input ORDER BY %s%s", by,
		pickRandom(r, "", " LIMIT 0", " LIMIT 1", " LIMIT 17", " LIMIT 1000 OFFSET 3")), SortsRows)
}

// randomWholeInputQuery returns a query that needs to see all records in one place, such as a window or a self-join.
func (in stepInput) randomWholeInputQuery(r *rand.Rand) Step {
	c := duckdb.QuoteName(pickRandom(r, in.columns...).name)
	queries := []string{
		fmt.Sprintf("SELECT %[1]s, count(*) OVER (PARTITION BY %[1]s) AS c FROM input", c),
		fmt.Sprintf("WITH w AS (SELECT %[1]s, count(*) AS c FROM input GROUP BY ALL) SELECT c, count(*) AS m FROM w GROUP BY c", c),
		fmt.Sprintf("SELECT %[1]s FROM input EXCEPT SELECT %[1]s FROM input WHERE %[2]s", c, in.randomCondition(r)),
		fmt.Sprintf("SELECT a.%[1]s, count(*) AS c FROM (SELECT DISTINCT %[1]s FROM input) a JOIN input b ON a.%[1]s = b.%[1]s GROUP BY ALL", c),
		fmt.Sprintf("SELECT * FROM input WHERE (%s) IS DISTINCT FROM (SELECT %s FROM input)", c, "max("+c+")"),
	}

	if in.uniqueColumn != "" {
		u := duckdb.QuoteName(in.uniqueColumn)
		queries = append(queries,
			fmt.Sprintf("SELECT %[1]s AS u, lag(%[2]s) OVER (ORDER BY %[1]s) AS p, row_number() OVER (ORDER BY %[1]s DESC) AS q FROM input", u, c),
			fmt.Sprintf("SELECT * FROM input QUALIFY row_number() OVER (PARTITION BY %[2]s ORDER BY %[1]s) <= 2", u, c),
			fmt.Sprintf("SELECT DISTINCT ON (%[2]s) %[2]s AS c, %[1]s AS u FROM input ORDER BY %[2]s, %[1]s", u, c))
	}

	return newSQLStep(pickRandom(r, queries...), LosesOrder)
}

// randomRowChangingQuery returns a query that adds or removes records, such as DISTINCT, a join or a union.
func (in stepInput) randomRowChangingQuery(r *rand.Rand) Step {
	c := duckdb.QuoteName(pickRandom(r, in.columns...).name)
	return newSQLStep(pickRandom(r,
		"SELECT DISTINCT * FROM input",
		fmt.Sprintf("SELECT DISTINCT %s AS d FROM input", in.randomExpression(r, scalarTemplatesByClass)),
		"SELECT input.*, u FROM input, unnest([1, 2]) x(u)",
		fmt.Sprintf("SELECT input.*, v FROM input JOIN (VALUES ('x', 1), ('1', 2), ('true', 3)) j(w, v) ON %s::VARCHAR = w", c),
		fmt.Sprintf("SELECT input.*, v FROM input LEFT JOIN (VALUES ('x', 1), ('1', 2)) j(w, v) ON %s::VARCHAR = w", c),
		fmt.Sprintf("SELECT * FROM input ANTI JOIN (VALUES ('x'), ('y')) j(w) ON %s::VARCHAR = w", c),
		fmt.Sprintf("SELECT * FROM input UNION ALL SELECT * FROM input WHERE %s", in.randomCondition(r)),
		fmt.Sprintf("SELECT count(*) AS c, count(%s) AS n FROM (SELECT DISTINCT %[1]s FROM input)", c),
	), LosesOrder)
}

// randomVirtualColumnQuery returns a query that selects virtual columns, such as filename, which `*` doesn't include.
func (in stepInput) randomVirtualColumnQuery(r *rand.Rand) Step {
	c := duckdb.QuoteName(pickRandom(r, in.columns...).name)
	queries := []string{
		fmt.Sprintf("SELECT filename, %s FROM input", c),
		"SELECT filename, count(*) AS c FROM input GROUP BY filename",
		"SELECT parse_filename(filename) AS name FROM input WHERE " + in.randomCondition(r),
	}
	if in.hasOnlyLineColumn {
		queries = append(queries, `SELECT filename, "offset", line FROM input`,
			`SELECT sum("offset") AS o, count(DISTINCT filename) AS f FROM input`)
	}

	step := newSQLStep(pickRandom(r, queries...), PreservesOrder)
	if strings.Contains(step.EquivalentSQL, "count(") {
		step.Order = LosesOrder
	}
	step.EquivalentSQL = strings.ReplaceAll(step.EquivalentSQL, "FROM input", "FROM source")
	return step
}
