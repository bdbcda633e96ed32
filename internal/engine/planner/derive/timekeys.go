package derive

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The time keys are time_buckets and session_start. They are GROUP BY keys that no ordinary function could
// compute, because a record belongs to several hopping windows, and its session depends on other records. A SELECT
// with a time key is therefore cut in two. The first part (FROM and WHERE) produces the records, and the second
// part groups them. Generated SQL between the two parts assigns each record to its windows.
const (
	hopKey     = "time_buckets"
	sessionKey = "session_start"
)

const misplacedTimeKey = " must be a key of a GROUP BY, over an input whose columns are known or declared (--columns). "

// Macros holds the macro definitions of time_buckets and session_start, by name. Each macro expands to a
// placeholder expression, which has the right type and reads the right columns so that the query binds. Derive
// replaces the placeholder, which would fail if it ran.
var Macros = map[string]string{
	hopKey:     placeholder(hopKey, "size INTERVAL, hop INTERVAL", "size, hop"),
	sessionKey: placeholder(sessionKey, "gap INTERVAL", "gap"),
}

// placeholder returns the CREATE MACRO statement for a time key. The macro calls time_bucket only so that the user
// gets a clear error if the time argument has the wrong type.
func placeholder(name, parameters, lengths string) string {
	return fmt.Sprintf("CREATE MACRO IF NOT EXISTS %s(%s, ts) AS "+
		"CASE WHEN CAST(concat(time_bucket(to_seconds(1), ts), %s, %s) AS BOOLEAN) THEN ts + to_seconds(0) END",
		name, parameters, quoteText(": "+name+misplacedTimeKey), lengths)
}

// readTimeKey parses the expression that a time key's macro expands to. It returns the key's name, its interval
// arguments and its time argument. The name is empty if n is any other expression.
func readTimeKey(n node) (name string, lengths []node, time node) {
	checks := nodes(n, "case_checks")
	if len(checks) != 1 {
		return "", nil, nil
	}
	arguments := nodes(child(child(checks[0], "when_expr"), "child"), "children")
	if len(arguments) < 3 {
		return "", nil, nil
	}
	name, found := strings.CutSuffix(text(child(arguments[1], "value"), "value"), misplacedTimeKey)
	if !found {
		return "", nil, nil
	}
	return strings.TrimPrefix(name, ": "), arguments[2:], child(checks[0], "then_expr")
}

func isTimeKey(n node) bool {
	name, _, _ := readTimeKey(n)
	return name != ""
}

// refuseTimeKeys returns a refusal if a tree has a time key.
func refuseTimeKeys(v any) error {
	for n := range objects(v) {
		if name, _, _ := readTimeKey(n); name != "" {
			return refuse("%s must be the only time key of a plain GROUP BY, and can't be in WHERE or in an aggregate: "+
				"write SELECT %[1]s(…) AS start, count(*) FROM input GROUP BY start", name)
		}
	}
	return nil
}

// timeGroups is a SELECT that groups by a time key.
type timeGroups struct {
	name string
	// size is the length of a hopping window, or the gap that ends a session. hop is the time between the starts
	// of two hopping windows. Both are in microseconds.
	size, hop int64
	time      node
	// records is a query over the SELECT's FROM and WHERE that returns the records to be grouped. Its first
	// columns are the grouping keys.
	records node
	// keys are the column names of the grouping keys. The first key is the window's start. For a session, the
	// second key is the session's end in microseconds. The `records` query gives them preliminary values: the
	// record's newest hopping window, or a session that contains only that record.
	keys []string
}

// expandTimeKeys rewrites a query so that it computes its hopping windows and sessions in plain SQL.
func (d *deriver) expandTimeKeys(ctx context.Context, root node) error {
	hasKey := func(n node) bool { return contains([]any{n["select_list"], n["group_expressions"]}, isTimeKey) }
	// Each iteration removes one time key. Search the tree again each time, because the rewrite copies subqueries.
	for {
		found := find(root, hasKey)
		if len(found) == 0 {
			return refuseTimeKeys(root)
		}
		s := &spot{target: found[0].node, outside: neededBy(found[0])}
		t, err := d.cutRecords(ctx, s)
		if err != nil {
			return err
		}
		assigned, err := parseOne(ctx, d.q, t.assign("FROM batch", t.keys))
		if err != nil {
			return err
		}
		t.records["cte_map"] = node{"map": []any{}}
		replaceTable(find(assigned, isData)[0].node, t.records)
		s.target["from_table"] = subqueryRef(assigned, "__records")
	}
}

// cutRecords moves the FROM and WHERE of a SELECT with a time key into a separate query, timeGroups.records. The
// SELECT is changed to read that query's rows as the table `input`.
func (d *deriver) cutRecords(ctx context.Context, s *spot) (*timeGroups, error) {
	misplaced := refuseTimeKeys([]any{s.target["select_list"], s.target})
	results, err := d.describe(ctx, s.alone(), d.columns)
	if err != nil {
		return nil, err
	}
	s.plan, err = d.boundPlan(ctx, s.alone())
	if err != nil {
		return nil, refuse("the query can't have hopping windows or sessions: %v", err)
	}
	s.bound = s.plan.Select()
	if s.bound.Records == nil || s.bound.HasSets() {
		return nil, misplaced
	}
	if contains([]any{s.target["select_list"], s.target["having"]}, isClass("STAR")) || s.target["sample"] != nil {
		return nil, refuse("a SELECT with hopping windows or sessions can't have *, COLUMNS or a sample: list its columns, and take a sample in a subquery")
	}
	g, err := d.newGrouping(ctx, s)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(g.keys, func(key node) bool { return isTimeKey(core(key)) })
	if at < 0 {
		return nil, misplaced
	}
	timeKey := core(g.keys[at])
	t, items, err := g.newTimeGroups(ctx, timeKey)
	if err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(g.keys, func(key node) bool { return g.isLabel(ctx, key, t) }) {
		return nil, misplaced
	}
	var terms []any
	for _, name := range t.keys {
		terms = append(terms, column(name))
	}
	for i, key := range g.keys {
		// Skip constants and the keys that are computed from the time key, such as a window's end. GROUP BY ALL
		// makes them keys, but they don't change the groups.
		if !contains(key, isTimeKey) && class(key) != "CONSTANT" {
			name := fmt.Sprint("__key", i)
			t.keys = append(t.keys, name)
			terms = append(terms, copyOf(key))
			items = append(items, aliased(copyOf(key), name))
		}
	}
	t.records = g.selecting(nil)
	if where := child(t.records, "where_clause"); where != nil {
		t.records["where_clause"] = g.resolve(where)
	}
	g.regroup(terms, results)
	t.records["select_list"] = listOf(append(items, g.overRecords(timeKey)...))
	if contains([]any{s.target["select_list"], s.target["having"], t.records["where_clause"]}, isTimeKey) {
		return nil, misplaced
	}
	return t, nil
}

// isLabel reports whether a grouping key identifies a window. It must be the time key itself, or an expression
// from which the time key can be recomputed.
func (g *grouping) isLabel(ctx context.Context, key node, t *timeGroups) bool {
	if isTimeKey(key) || !isTimeKey(core(key)) {
		return isTimeKey(key)
	}
	types, err := g.typesOf(ctx, []node{core(key)})
	return err == nil && g.invert(ctx, key, samples{types[0].GetType(), t.sampleStart()}) != nil
}

// sampleStart returns the SQL for the start of the window that contains a sample time, for use as samples.start.
// For a session, that is the time itself, because a session can start at any time.
func (t *timeGroups) sampleStart() string {
	if t.name == hopKey {
		return t.newestStart(quote(sampleName))
	}
	return quote(sampleName)
}

// The column names for a window's start and a session's end, which are the first entries of timeGroups.keys.
const (
	startName = "__start"
	endName   = "__end"
)

// maxHops is how many hopping windows a record may be in.
const maxHops = 3600

// newTimeGroups parses a call of a time key. It also returns the select items that compute a record's window start
// and, for a session, its end.
func (g *grouping) newTimeGroups(ctx context.Context, key node) (*timeGroups, []node, error) {
	name, lengths, time := readTimeKey(key)
	texts, err := printExpressions(ctx, g.q, append(lengths, time))
	if err != nil {
		return nil, nil, err
	}
	t := &timeGroups{name: name, time: time, keys: []string{startName}}
	at := texts[len(lengths)]
	t.size, t.hop = g.micros(ctx, texts[0]), g.micros(ctx, texts[len(lengths)-1])
	switch {
	case t.size <= 0 || t.hop <= 0:
		return nil, nil, refuse("%s needs constant, positive intervals without months, such as INTERVAL '30 s'", name)
	case t.size%t.hop != 0 || t.size/t.hop > maxHops:
		return nil, nil, refuse("in %s(size, hop, ts), the size must be a whole number of hops, and at most %d: "+
			"for example, INTERVAL '1 minute' and INTERVAL '10 s'", name, maxHops)
	}
	items := ifFinite(at, t.newestStart(at)) + " AS " + startName
	if name == sessionKey {
		t.keys = append(t.keys, endName)
		items = fmt.Sprintf("%s AS %s, epoch_us(%[1]s) + %[3]d AS %s", ifFinite(at, at), startName, t.size, endName)
	}
	parsed, err := parseOne(ctx, g.q, "SELECT "+items)
	return t, nodes(parsed, "select_list"), err
}

// micros returns the length of an SQL interval in microseconds, or 0 if it has no fixed length.
func (d *deriver) micros(ctx context.Context, interval string) int64 {
	rows, err := d.q.Rows(ctx, "SELECT epoch_us(i) FROM (SELECT "+interval+" AS i) WHERE year(i) = 0 AND month(i) = 0")
	if err != nil || len(rows) != 1 {
		return 0
	}
	n, _ := strconv.ParseInt(rows[0][0], 10, 64)
	return n
}

// regroup rewrites the SELECT so that it reads the table `input`, has no WHERE, and groups by the given terms.
func (g *grouping) regroup(terms []any, results []*workpb.Column) {
	var items, set []any
	for i := range g.items {
		item := g.item(i)
		// Keep the result's column names. That isn't possible if an item unnests a struct into several columns.
		if len(results) == len(g.items) {
			item["alias"] = results[i].GetName()
		}
		items = append(items, item)
	}
	for i := range terms {
		set = append(set, i)
	}
	n := g.spot.target
	n["select_list"] = items
	n["from_table"] = tableRef(wholeInput, "")
	n["where_clause"] = nil
	n["group_expressions"] = terms
	n["group_sets"] = []any{set}
	n["aggregate_handling"] = "STANDARD_HANDLING"
}

// overRecords rewrites the SELECT's expressions so that they read the columns of the records query. It returns the
// select items that the records query needs in order to provide these columns.
func (g *grouping) overRecords(timeKey node) (items []node) {
	seen := map[string]bool{}
	read := func(parts ...string) string {
		name := strings.Join(parts, ".")
		if !seen[fold(name)] {
			seen[fold(name)] = true
			items = append(items, aliased(column(parts...), name))
		}
		return name
	}
	for _, clause := range []string{"select_list", "group_expressions", "having", "qualify", "modifiers"} {
		v := g.spot.target[clause]
		walkHere(v, func(n node) bool {
			if isTimeKey(n) && canonical(g.resolve(n)) == canonical(timeKey) {
				overwrite(n, aliased(column(startName), n["alias"]))
			}
			return !g.isAggregate(n)
		})
		walkHere(v, func(n node) bool {
			if parts := names(n); len(parts) > 1 && g.tables[fold(parts[0])] {
				n["column_names"] = listOf(parts[1:])
				if g.shared[fold(parts[1])] {
					list(n, "column_names")[0] = read(parts[:2]...)
				}
			}
			return true
		})
		for n := range objects(v) {
			// Look at the schema too, because in x.f() the parser mistakes the column x for a schema.
			if name := append(names(n), text(n, "schema"))[0]; g.base[fold(name)] && !g.ambiguous[fold(name)] {
				read(name)
			}
		}
	}
	return items
}

// newestStart returns the start of the last hopping window that contains the given time.
func (t *timeGroups) newestStart(time string) string {
	return fmt.Sprintf("time_bucket(to_microseconds(%d), %s)", t.hop, time)
}

// assign wraps the query `rows`, which returns records or partials, and fills in their window keys. For hopping
// windows, the new query repeats each row once per window. For sessions, it sets the start and end of the row's
// session. Rows without a time get a NULL window.
func (t *timeGroups) assign(rows string, keys []string) string {
	if t.name == hopKey {
		return fmt.Sprintf("SELECT * REPLACE (%s - to_microseconds(%d * unnest(range(CASE WHEN %[1]s IS NULL THEN 1 ELSE %[3]d END))) AS %[1]s) FROM (%[4]s)",
			keys[0], t.hop, t.size/t.hop, rows)
	}
	start := keys[0]
	end := keys[1]
	others := keys[2:]
	inOrder := "ORDER BY " + start + " NULLS FIRST"
	if len(others) > 0 {
		inOrder = "PARTITION BY " + strings.Join(others, ", ") + " " + inOrder
	}
	rows = fmt.Sprintf("SELECT *, epoch_us(%s) < max(%s) OVER (%s ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS __continues FROM (%s)", start, end, inOrder, rows)
	rows = fmt.Sprintf("SELECT * EXCLUDE (__continues) REPLACE (max(CASE WHEN __continues THEN NULL ELSE %s END) OVER (%s) AS %[1]s) FROM (%[3]s)", start, inOrder, rows)
	return fmt.Sprintf("SELECT * REPLACE (max(%s) OVER (PARTITION BY %s) AS %[1]s) FROM (%[3]s)", end, strings.Join(append([]string{start}, others...), ", "), rows)
}
