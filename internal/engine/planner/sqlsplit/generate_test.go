//go:build cgo

package sqlsplit

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// A queryGenerator writes random queries over the table `input`. The queries reuse names on purpose, to test how names
// are resolved.
type queryGenerator struct {
	r *rand.Rand
	// hasTotalOrder means that the query's rows have only one valid order.
	hasTotalOrder bool
	// inputIsUnordered means that the input rows have no defined order, as after a join. An aggregate may then pick any
	// of several rows that tie.
	inputIsUnordered bool
}

func (g *queryGenerator) pick(options ...string) string { return options[g.r.IntN(len(options))] }

func (g *queryGenerator) oneIn(n int) bool { return g.r.IntN(n) == 0 }

func (g *queryGenerator) name() string {
	return g.pick("z", "y", "k", "g", "a", "x", `"Odd Name"`, `"sum(a)"`, "K", "d")
}

func (g *queryGenerator) optionalAlias() string {
	if g.oneIn(2) {
		return ""
	}
	return " AS " + g.name()
}

// scalar returns an expression over one row, whose value is exact.
func (g *queryGenerator) scalar() string {
	return g.pick("k", "g", "a", "b", "t", "ub", "h", "x", "f", "d", "e", "dd", "dt", "ts", "tz", "tm", "u", "bo",
		"l", "s", "hs", "mp", "iv", "bl", "bt", "en", `"Odd Name"`, "lower(k)", "upper(k)", "g + 1", "g % 2",
		"s.f", "input.s.g", "l[1]", "CASE WHEN bo THEN k ELSE 'none' END", "coalesce(k, '?')", "length(k)",
		"date_trunc('month', ts)", "k || 'é'", "input.g", "abs(t::INTEGER)", "1", "'c'", "NULL", "w", "INPUT.K",
		"k IN ('a', 'b')", "list_transform(l, lambda v: v + 1)", "x::INTEGER", "d::VARCHAR", "{'q': g, 'r': k}",
		"(SELECT 5)", "rowid", "input.rowid", "rowid + g", "year(dt)", "g BETWEEN 1 AND 2", "k LIKE '%a%'")
}

// key returns an expression to group by.
func (g *queryGenerator) key() string {
	if g.oneIn(2) {
		return g.pick("k", "g", "t", "bo", "g % 2", "lower(k)", "input.k")
	}
	return g.pick("dt", "u", "s", "l", "h", "en", "iv", "tz", "bt", "w", "f", "d", "date_trunc('year', ts)", "s.f",
		"(k, g)", "k IS NULL", "rowid", "rowid % 3", `"Odd Name"`, "coalesce(g, 0)", "CASE WHEN bo THEN k END", "hs", "mp", "tm", "bl")
}

func (g *queryGenerator) number() string {
	return g.pick("a", "b", "t", "ub", "h", "x", "f", "d", "e", "dd", "g", "a // 2 + 1", "b // 3", "x * 2", "length(k)",
		"t + g", "rowid", "CASE WHEN bo THEN a END", "input.a", "d * 2", "l[1]", "s.f", "a::BIGINT * 3")
}

func (g *queryGenerator) filter() string {
	return g.pick("a > 0", "k IS NOT NULL", "x > 0", "g IN (1, 2)", "bo", "NOT bo", "false", "g < (SELECT 3)",
		"EXISTS (SELECT 1)", "lower(k) = 'a'", "id % 3 = 0", "rowid > 3", "input.rowid % 2 = 0", "k COLLATE NOCASE = 'A'", "w IS NOT NULL AND w > 1",
		"list_contains(l, 1)", "a > 0 OR b < 5")
}

func (g *queryGenerator) aggregate() string {
	call := ""
	switch g.r.IntN(12) {
	case 0, 1:
		call = g.pick("count(*)", "count()", "count("+g.scalar()+")")
	case 2, 3:
		call = "sum(" + g.number() + ")"
	case 4, 5:
		call = g.pick("avg", "mean", "avg") + "(" + g.number() + ")"
	case 6, 7:
		call = g.pick("min", "max") + "(" + g.pick(g.scalar(), "w", "k", "h", "u") + ")"
	case 8:
		call = g.pick("bool_and(bo)", "bool_or(bo)", "bit_and(a)", "bit_or(b)", "bit_xor(t)", "count_if(bo)", "bit_and(bt)",
			g.avoidTies("any_value(k)"), "product(t)", "fsum(x)", "favg(x)", "sum(bo)", "count_if(a > 1)")
	case 9:
		call = g.pick("stddev", "stddev_pop", "stddev_samp", "var_samp", "var_pop", "variance", "sem") + "(" + g.pick("a", "x", "t", "d", "b", "x * 2") + ")"
	case 10:
		call = g.pick("arg_min", "arg_max", "min_by", "max_by", "argmax") + "(" + g.pick("k", "id", "u", "s", "a", "h") + ", " +
			g.pick(g.avoidTies("a"), g.avoidTies("x"), g.avoidTies("k"), g.avoidTies("w"), g.avoidTies("d"), "id", g.avoidTies("dt"), g.avoidTies("h")) + ")"
	default:
		call = g.pick("count(DISTINCT "+g.pick("k", "g", "w", "u", "l", "lower(k)")+")", "sum(DISTINCT a)", "avg(DISTINCT t)", "max(DISTINCT k)",
			"count(DISTINCT k)", "median(a)", "string_agg(k)", "list(g ORDER BY id)", "mode(g)", "median(DISTINCT t)")
	}
	if g.oneIn(4) {
		call += " FILTER (WHERE " + g.filter() + ")"
	}
	return call
}

// avoidTies returns the expression e, whose result may depend on how ties are broken. If the rows have no defined
// order, it returns a different expression that doesn't have this problem.
func (g *queryGenerator) avoidTies(e string) string {
	switch {
	case !g.inputIsUnordered:
		return e
	case strings.HasPrefix(e, "any_value"):
		return "max(k)"
	}
	return "id"
}

// overAggregates returns an expression over aggregates, and possibly keys.
func (g *queryGenerator) overAggregates(keys []string) string {
	switch g.r.IntN(8) {
	case 0:
		return g.aggregate() + " IS NULL"
	case 1:
		return "CASE WHEN count(*) > 1 THEN " + g.pick("'many'", "k", "NULL") + " END"
	case 2:
		return "coalesce(" + g.pick("sum(a)", "count(*)", "max(g)") + ", 0) + " + g.pick("1", "count(*)", "min(t)")
	case 3:
		if len(keys) > 0 {
			return "(" + keys[g.r.IntN(len(keys))] + ") IS NULL"
		}
	}
	return g.aggregate()
}

func (g *queryGenerator) from() string {
	kind := g.r.IntN(14)
	g.inputIsUnordered = kind >= 3 && kind <= 7
	switch kind {
	case 0:
		return "input AS input"
	case 1:
		return "(SELECT * FROM input WHERE " + g.filter() + ") AS input"
	case 2:
		return g.pick("(SELECT *, g * 2 AS y FROM INPUT) input", "(SELECT *, rowid FROM input) input", "(SELECT * FROM input WHERE rowid < 9) input")
	case 3:
		return "input JOIN (VALUES (1, 'one'), (2, 'two'), (2, 'zwei')) n(num, word) ON n.num = input.g"
	case 4:
		return "input LEFT JOIN (VALUES (1, 'one'), (2, 'two')) n(num, word) ON n.num = input.g"
	case 5:
		return "(VALUES (1), (9)) n(num) " + g.pick("JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN") + " input ON n.num = input.g"
	case 6:
		return g.pick("input, range(2) r(i)", "input JOIN (SELECT 3 AS rowid, 'three' AS word) j USING (rowid)",
			"input NATURAL JOIN (SELECT 1 AS g, 3 AS rowid, 'one' AS word)", "(SELECT 1 AS g, 3 AS rowid) NATURAL JOIN input",
			"input LEFT JOIN (SELECT id AS rowid, k AS word FROM input) j USING (rowid)")
	case 7:
		return "input SEMI JOIN (VALUES (1)) n(num) ON n.num = input.g"
	}
	return "input"
}

func (g *queryGenerator) where() string {
	if g.oneIn(2) {
		return ""
	}
	return " WHERE " + g.filter()
}

// rows returns a SELECT without aggregates.
func (g *queryGenerator) rows() string {
	var items []string
	if g.oneIn(4) {
		items = append(items, g.pick("*", "* EXCLUDE (s, l)", "* REPLACE (g + 1 AS g)", "input.*", "COLUMNS('^[abg]$')",
			"* RENAME (g AS z)", "COLUMNS(*)", "COLUMNS('id')", "input", "COLUMNS(lambda c: c LIKE '%d%')", "*, rowid", "rowid, *"))
	}
	for range 1 + g.r.IntN(4) {
		items = append(items, g.scalar()+g.optionalAlias())
	}
	return "SELECT " + strings.Join(items, ", ") + " FROM " + g.from() + g.where()
}

// sortedRows returns a SELECT without aggregates that is sorted by a unique key, and may have a LIMIT.
func (g *queryGenerator) sortedRows() string {
	terms := []string{}
	for range g.r.IntN(3) {
		terms = append(terms, g.pick("k", "g", "x", "w", "2", "z", "lower(k)", "d + 1", "k COLLATE NOCASE", "h", "iv", "u", "s")+g.direction())
	}
	terms = append(terms, "id", "1")
	query := fmt.Sprintf("SELECT %s%s, %s%s, id FROM input%s ORDER BY %s", g.scalar(), g.optionalAlias(), g.scalar(), g.optionalAlias(), g.where(), strings.Join(terms, ", "))
	g.hasTotalOrder = true
	return query + g.limit()
}

func (g *queryGenerator) direction() string {
	return g.pick("", " ASC", " DESC") + g.pick("", " NULLS FIRST", " NULLS LAST")
}

func (g *queryGenerator) limit() string {
	return g.pick("", " LIMIT 3", " LIMIT 5 OFFSET 2", " OFFSET 4", " LIMIT 1", " LIMIT 100000")
}

// leadingRowsQuery returns a SELECT of the first rows in source order.
func (g *queryGenerator) leadingRowsQuery() string {
	g.hasTotalOrder = true
	return "SELECT " + g.pick("*", "k, g", "id, "+g.scalar()) + " FROM input" + g.where() + g.limit()
}

func (g *queryGenerator) distinct() string {
	var items []string
	for range 1 + g.r.IntN(3) {
		items = append(items, g.key()+g.optionalAlias())
	}
	order := ""
	if g.oneIn(2) {
		order = " ORDER BY ALL" + g.limit()
		g.hasTotalOrder = true
	}
	return "SELECT DISTINCT " + strings.Join(items, ", ") + " FROM " + g.from() + g.where() + order
}

// groups returns a SELECT with aggregates.
func (g *queryGenerator) groups() string {
	var keys, items, by []string
	from := g.from()
	for range g.r.IntN(3) {
		k := g.key()
		keys = append(keys, k)
		as := g.optionalAlias()
		items = append(items, k+as)
		by = append(by, g.pick(k, k, fmt.Sprint(len(items)), strings.TrimPrefix(as+" ", " AS ")))
	}
	for i := range by {
		if strings.TrimSpace(by[i]) == "" {
			by[i] = keys[i]
		}
	}
	for range 1 + g.r.IntN(3) {
		items = append(items, g.overAggregates(keys)+g.optionalAlias())
	}
	if g.oneIn(6) {
		g.r.Shuffle(len(items), func(i, j int) { items[i], items[j] = items[j], items[i] })
	}
	query := "SELECT " + g.pick("", "", "", "DISTINCT ") + strings.Join(items, ", ") + " FROM " + from + g.where()
	switch {
	case g.oneIn(4):
		query += " GROUP BY ALL"
	case len(by) > 0:
		query += " GROUP BY " + strings.Join(by, ", ")
	}
	if g.oneIn(4) {
		query += " HAVING " + g.pick("count(*) > 1", "sum(a) > 0", "max(k) IS NOT NULL", "z > 1", "k <> 'a'", "count(*) > 1 AND g > 0", "a > 0")
	}
	return query + g.groupOrder(len(items))
}

func (g *queryGenerator) groupOrder(n int) string {
	switch g.r.IntN(4) {
	case 0:
		g.hasTotalOrder = true
		return " ORDER BY ALL" + g.pick("", " DESC", "") + g.limit()
	case 1:
		// Sort by a name or an expression first, and then by all columns to break ties.
		g.hasTotalOrder = true
		terms := []string{g.pick("z", "k", "a", "g", "count(*)", "sum(a) + 1", "lower(k)", "g % 2", "k COLLATE NOCASE", "x") + g.direction()}
		for i := range n {
			terms = append(terms, fmt.Sprint(i+1))
		}
		return " ORDER BY " + strings.Join(terms, ", ") + g.limit()
	}
	return ""
}

// query returns a complete random query.
func (g *queryGenerator) query() string {
	switch g.r.IntN(16) {
	case 0, 1:
		return g.rows()
	case 2:
		return g.sortedRows()
	case 3:
		return g.leadingRowsQuery()
	case 4:
		return g.distinct()
	case 5, 6:
		return g.nestedQuery()
	}
	return g.groups()
}

// subquery returns a SELECT for use as a subquery, whose order doesn't matter.
func (g *queryGenerator) subquery() string {
	q := g.pick(g.rows(), g.groups(), g.groups(), g.distinct())
	g.hasTotalOrder = false
	return q
}

func (g *queryGenerator) nestedQuery() string {
	q := g.subquery()
	switch g.r.IntN(8) {
	case 0:
		return "SELECT * FROM (" + q + ") AS q"
	case 1:
		return "WITH q AS (" + q + ") SELECT count(*), count(DISTINCT q) FROM q"
	case 2:
		return "WITH q AS (SELECT g AS k, a AS g, id FROM input" + g.where() + "), r AS (SELECT k, count(*) AS c, sum(g) FROM q GROUP BY k) SELECT * FROM r WHERE c > 1"
	case 3:
		return "SELECT k, count(*), max(id) FROM (SELECT k, id FROM input" + g.where() + " ORDER BY id DESC) GROUP BY k"
	case 4:
		return "(SELECT count(*) AS n FROM input" + g.where() + ") UNION ALL (SELECT 7)"
	case 5:
		return "WITH q AS (" + q + ") SELECT x.*, (SELECT count(*) FROM (VALUES (1), (2)) v) FROM q AS x"
	case 6:
		return "SELECT n, (SELECT " + g.pick("sum(a)", "count(*)", "max(k)", "avg(t)") + " FROM input" + g.where() + ") FROM (VALUES (1), (2)) v(n)"
	}
	return "WITH v(n) AS (VALUES (1), (2)), q AS (SELECT * FROM input WHERE g IN (SELECT n FROM v)) SELECT g, count(*), avg(d) FROM q GROUP BY g"
}
