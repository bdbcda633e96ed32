package derive

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// The time keys, time_buckets and session_start, are GROUP BY keys that no ordinary function could compute: a
// record belongs to several hopping windows, and its session depends on other records. A SELECT with a time key is
// cut into two parts, its records (FROM and WHERE) and its groups. SQL inserted between the two parts assigns the
// windows.
const (
	hopKey     = "time_buckets"
	sessionKey = "session_start"
)

const misplacedTimeKey = " must be a key of a GROUP BY, over an input whose columns are known or declared (--columns). "

// Macros has the definitions of the time keys, by name. They expand to placeholders that have the key's type
// and read its columns, so that the query binds. A placeholder fails if it runs.
var Macros = map[string]string{
	hopKey:     placeholder(hopKey, "size INTERVAL, hop INTERVAL", "size, hop"),
	sessionKey: placeholder(sessionKey, "gap INTERVAL", "gap"),
}

// placeholder returns the macro definition for a time key. It calls time_bucket only to get a clear error if the
// time has the wrong type.
func placeholder(name, parameters, lengths string) string {
	return fmt.Sprintf("CREATE MACRO IF NOT EXISTS %s(%s, ts) AS "+
		"CASE WHEN CAST(concat(time_bucket(to_seconds(1), ts), %s, %s) AS BOOLEAN) THEN ts + to_seconds(0) END",
		name, parameters, quoteText(": "+name+misplacedTimeKey), lengths)
}

// readTimeKey returns the parts of a placeholder. The name is empty if n is not a placeholder.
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
	// size is the length of a hopping window or a session's gap, and hop the time between two windows. Both
	// are in microseconds.
	size, hop int64
	time      node
	// records is the query for the SELECT's records. Its first columns are the keys.
	records node
	// keys are the names of the keys. The first key is the window's start. For a session, the second key is its
	// end in microseconds. In the `records` query, these keys describe a record's newest window, or a session that
	// consists of only that record.
	keys []string
}

// expandTimeKeys rewrites a query into one without time keys.
func (d *deriver) expandTimeKeys(ctx context.Context, root node) error {
	hasKey := func(n node) bool { return contains([]any{n["select_list"], n["group_expressions"]}, isTimeKey) }
	for { // Each iteration removes one time key, and copies subqueries.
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

// cutRecords takes FROM and WHERE out of a SELECT with a time key. The SELECT then reads the records as input.
func (d *deriver) cutRecords(ctx context.Context, s *spot) (*timeGroups, error) {
	misplaced := refuseTimeKeys([]any{s.target["select_list"], s.target})
	results, err := d.describe(ctx, s.alone(), d.columns)
	if err != nil {
		return nil, err
	}
	if s.plan, err = d.boundPlan(ctx, s.alone()); err != nil {
		return nil, refuse("the query can't have hopping windows or sessions: %v", err)
	}
	if s.bound = s.plan.Select(); s.bound.Records == nil || s.bound.HasSets() {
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
		// Skip the keys that are computed from the time key, such as a window's end. GROUP BY ALL includes such
		// keys.
		if !contains(key, isTimeKey) && class(key) != "CONSTANT" {
			name := fmt.Sprint("__key", i)
			t.keys, terms, items = append(t.keys, name), append(terms, copyOf(key)), append(items, aliased(copyOf(key), name))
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

// isLabel reports whether a key is a time key, or a label of one.
func (g *grouping) isLabel(ctx context.Context, key node, t *timeGroups) bool {
	if isTimeKey(key) || !isTimeKey(core(key)) {
		return isTimeKey(key)
	}
	types, err := g.typesOf(ctx, []node{core(key)})
	return err == nil && g.invert(ctx, key, samples{types[0].GetType(), t.sampleStart()}) != nil
}

// sampleStart returns samples.start. A session can start at any time.
func (t *timeGroups) sampleStart() string {
	if t.name == hopKey {
		return t.newestStart(quote(sampleName))
	}
	return quote(sampleName)
}

// The names of the first keys of timeGroups.
const (
	startName = "__start"
	endName   = "__end"
)

// maxHops is how many hopping windows a record may be in.
const maxHops = 3600

// newTimeGroups reads a time key. It also returns the items for the first keys of the records.
func (g *grouping) newTimeGroups(ctx context.Context, key node) (*timeGroups, []node, error) {
	name, lengths, time := readTimeKey(key)
	texts, err := printExpressions(ctx, g.q, append(lengths, time))
	if err != nil {
		return nil, nil, err
	}
	t, at := &timeGroups{name: name, time: time, keys: []string{startName}}, texts[len(lengths)]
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

// micros returns the length of an interval; 0 if it has no fixed length.
func (d *deriver) micros(ctx context.Context, interval string) int64 {
	rows, err := d.q.Rows(ctx, "SELECT epoch_us(i) FROM (SELECT "+interval+" AS i) WHERE year(i) = 0 AND month(i) = 0")
	if err != nil || len(rows) != 1 {
		return 0
	}
	n, _ := strconv.ParseInt(rows[0][0], 10, 64)
	return n
}

// regroup rewrites the target to read all of `input` and to group by the given terms.
func (g *grouping) regroup(terms []any, results []*workpb.Column) {
	var items, set []any
	for i := range g.items {
		item := g.item(i)
		if len(results) == len(g.items) { // the lengths differ if an item unnests a struct
			item["alias"] = results[i].GetName()
		}
		items = append(items, item)
	}
	for i := range terms {
		set = append(set, i)
	}
	n := g.spot.target
	n["select_list"], n["from_table"], n["where_clause"] = items, tableRef(wholeInput, ""), nil
	n["group_expressions"], n["group_sets"], n["aggregate_handling"] = terms, []any{set}, "STANDARD_HANDLING"
}

// overRecords makes the target's expressions read the columns of the records, and returns the items for them.
func (g *grouping) overRecords(timeKey node) (items []node) {
	seen := map[string]bool{}
	read := func(parts ...string) string {
		name := strings.Join(parts, ".")
		if !seen[fold(name)] {
			seen[fold(name)], items = true, append(items, aliased(column(parts...), name))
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
				if n["column_names"] = listOf(parts[1:]); g.shared[fold(parts[1])] {
					list(n, "column_names")[0] = read(parts[:2]...)
				}
			}
			return true
		})
		for n := range objects(v) {
			// In x.f(), the parser takes the column for a schema.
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

// assign returns a query that fills in the window keys of `rows`, which are records or partials. For hopping
// windows, it repeats each row once per window. For sessions, it sets the bounds of the row's session. Rows
// without a time get a NULL window.
func (t *timeGroups) assign(rows string, keys []string) string {
	if t.name == hopKey {
		return fmt.Sprintf("SELECT * REPLACE (%s - to_microseconds(%d * unnest(range(CASE WHEN %[1]s IS NULL THEN 1 ELSE %[3]d END))) AS %[1]s) FROM (%[4]s)",
			keys[0], t.hop, t.size/t.hop, rows)
	}
	start, end, others := keys[0], keys[1], keys[2:]
	inOrder := "ORDER BY " + start + " NULLS FIRST"
	if len(others) > 0 {
		inOrder = "PARTITION BY " + strings.Join(others, ", ") + " " + inOrder
	}
	rows = fmt.Sprintf("SELECT *, epoch_us(%s) < max(%s) OVER (%s ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS __continues FROM (%s)", start, end, inOrder, rows)
	rows = fmt.Sprintf("SELECT * EXCLUDE (__continues) REPLACE (max(CASE WHEN __continues THEN NULL ELSE %s END) OVER (%s) AS %[1]s) FROM (%[3]s)", start, inOrder, rows)
	return fmt.Sprintf("SELECT * REPLACE (max(%s) OVER (PARTITION BY %s) AS %[1]s) FROM (%[3]s)", end, strings.Join(append([]string{start}, others...), ", "), rows)
}
