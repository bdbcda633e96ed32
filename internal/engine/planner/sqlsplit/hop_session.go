package sqlsplit

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file implements hopping windows (time_buckets) and session windows (session_start), which it calls time keys.
// They are GROUP BY keys that no ordinary function could compute, because a record belongs to several hopping windows,
// and its session depends on other records. A SELECT with a time key is therefore rewritten as three nested queries:
//
//  1. The records query has the SELECT's FROM and WHERE (extractRecordsQuery).
//  2. Generated SQL assigns each record to its windows (assignWindowsQuery).
//  3. The rest of the SELECT groups by the assigned window, which is now a plain column.
//
// A stream arranges these steps differently; see stream_hop_session.go.

const (
	hoppingWindowFunc = "time_buckets"
	sessionWindowFunc = "session_start"
)

const misplacedWindowCallMessage = " must be a key of a GROUP BY, over an input whose columns are known or declared (--columns). "

// WindowMacros holds the macro definitions of time_buckets and session_start, by name. Each macro expands to a
// placeholder expression, which has the right type and reads the right columns so that the query binds. Split
// replaces the placeholder, which would fail if it ran.
var WindowMacros = map[string]string{
	hoppingWindowFunc: placeholderMacroSQL(hoppingWindowFunc, "size INTERVAL, hop INTERVAL", "size, hop"),
	sessionWindowFunc: placeholderMacroSQL(sessionWindowFunc, "gap INTERVAL", "gap"),
}

// placeholderMacroSQL returns the CREATE MACRO statement for a time key. The macro calls time_bucket only so that the
// user gets a clear error if the time argument has the wrong type.
func placeholderMacroSQL(name, parameters, lengths string) string {
	return fmt.Sprintf("CREATE MACRO IF NOT EXISTS %s(%s, ts) AS "+
		"CASE WHEN CAST(concat(time_bucket(to_seconds(1), ts), %s, %s) AS BOOLEAN) THEN ts + to_seconds(0) END",
		name, parameters, quoteString(": "+name+misplacedWindowCallMessage), lengths)
}

// parseHopOrSessionCall parses the expression that a time key's macro expands to. It returns the key's name, its
// interval arguments and its time argument. The name is empty if n is any other expression.
func parseHopOrSessionCall(n node) (name string, lengths []node, time node) {
	checks := childNodes(n, "case_checks")
	if len(checks) != 1 {
		return "", nil, nil
	}
	arguments := childNodes(child(child(checks[0], "when_expr"), "child"), "children")
	if len(arguments) < 3 {
		return "", nil, nil
	}
	name, found := strings.CutSuffix(stringField(child(arguments[1], "value"), "value"), misplacedWindowCallMessage)
	if !found {
		return "", nil, nil
	}
	return strings.TrimPrefix(name, ": "), arguments[2:], child(checks[0], "then_expr")
}

func isHopOrSessionCall(n node) bool {
	name, _, _ := parseHopOrSessionCall(n)
	return name != ""
}

func checkNoHopOrSessionCalls(v any) error {
	for n := range allNodes(v) {
		if name, _, _ := parseHopOrSessionCall(n); name != "" {
			return queryErrorf("%s must be the only time key of a plain GROUP BY, and can't be in WHERE or in an aggregate: "+
				"write SELECT %[1]s(…) AS start, count(*) FROM input GROUP BY start", name)
		}
	}
	return nil
}

// hopOrSessionGrouping is a SELECT that groups by a time key.
type hopOrSessionGrouping struct {
	functionName string
	// sizeOrGapMicros is the length of a hopping window, or the gap that ends a session. hopMicros is the time between
	// the starts of two hopping windows. Both are in microseconds.
	sizeOrGapMicros, hopMicros int64
	timeExpr                   node
	// recordsQuery is a query over the SELECT's FROM and WHERE that returns the records to be grouped. Its first
	// columns are the grouping keys.
	recordsQuery node
	// keyColumns are the column names of the grouping keys. The first key is the window's start. For a session, the
	// second key is the session's end in microseconds. recordsQuery gives them preliminary values: the
	// record's newest hopping window, or a session that contains only that record.
	keyColumns []string
}

// expandHopsAndSessions rewrites a query so that it computes its hopping windows and sessions in plain SQL.
func (sp *splitter) expandHopsAndSessions(ctx context.Context, root node) error {
	hasKey := func(n node) bool {
		return anyOutsideSubqueries([]any{n["select_list"], n["group_expressions"]}, isHopOrSessionCall)
	}
	// Each iteration removes one time key. Search the tree again each time, because the rewrite copies subqueries.
	for {
		found := findNodes(root, hasKey)
		if len(found) == 0 {
			return checkNoHopOrSessionCalls(root)
		}

		s := &splitPoint{selectNode: found[0].node, outerCTEs: requiredOuterCTEs(found[0])}
		h, err := sp.extractRecordsQuery(ctx, s)
		if err != nil {
			return err
		}

		assigned, err := parseQuery(ctx, sp.querier, h.assignWindowsQuery("FROM batch", h.keyColumns))
		if err != nil {
			return err
		}
		h.recordsQuery["cte_map"] = node{"map": []any{}}
		replaceTableWithSubquery(findNodes(assigned, isInputTable)[0].node, h.recordsQuery)
		s.selectNode["from_table"] = subqueryRef(assigned, "__records")
	}
}

// extractRecordsQuery moves the FROM and WHERE of a SELECT with a time key into a separate query,
// hopOrSessionGrouping.recordsQuery. The SELECT is changed to read that query's rows as the table `input`.
func (sp *splitter) extractRecordsQuery(ctx context.Context, s *splitPoint) (*hopOrSessionGrouping, error) {
	// misplaced is the error for a time key that is used anywhere but as a grouping key.
	misplaced := checkNoHopOrSessionCalls([]any{s.selectNode["select_list"], s.selectNode})
	results, err := sp.resultColumns(ctx, s.standaloneQuery(), sp.columns)
	if err != nil {
		return nil, err
	}
	s.plan, err = sp.boundPlan(ctx, s.standaloneQuery())
	if err != nil {
		return nil, queryErrorf("the query can't have hopping windows or sessions: %v", err)
	}
	s.boundSelect = s.plan.OutermostSelect()
	if s.boundSelect.AggregateInput == nil || s.boundSelect.HasGroupingSets() {
		return nil, misplaced
	}
	if anyOutsideSubqueries([]any{s.selectNode["select_list"], s.selectNode["having"]}, isClass("STAR")) || s.selectNode["sample"] != nil {
		return nil, queryErrorf("a SELECT with hopping windows or sessions can't have *, COLUMNS or a sample: list its columns, and take a sample in a subquery")
	}

	// Find the time key. It may be wrapped in casts or arithmetic, as long as some key still identifies the window.
	g, err := sp.newGroupBySplitter(ctx, s)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(g.keys, func(key node) bool { return isHopOrSessionCall(innermostOperand(key)) })
	if at < 0 {
		return nil, misplaced
	}
	timeKey := innermostOperand(g.keys[at])
	h, items, err := g.newHopOrSessionGrouping(ctx, timeKey)
	if err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(g.keys, func(key node) bool { return g.identifiesWindow(ctx, key, h) }) {
		return nil, misplaced
	}

	// Group by the window and by the other keys, all of which the records query computes.
	var terms []any
	for _, name := range h.keyColumns {
		terms = append(terms, columnRef(name))
	}
	for i, key := range g.keys {
		// Skip constants and the keys that are computed from the time key, such as a window's end. GROUP BY ALL
		// makes them keys, but they don't change the groups.
		if !anyOutsideSubqueries(key, isHopOrSessionCall) && nodeClass(key) != "CONSTANT" {
			name := fmt.Sprint("__key", i)
			h.keyColumns = append(h.keyColumns, name)
			terms = append(terms, cloneNode(key))
			items = append(items, setAlias(cloneNode(key), name))
		}
	}

	h.recordsQuery = g.selectFromSource(nil)
	if where := child(h.recordsQuery, "where_clause"); where != nil {
		h.recordsQuery["where_clause"] = g.resolveAliases(where)
	}
	g.rewriteAsPlainGroupBy(terms, results)
	h.recordsQuery["select_list"] = toAnySlice(append(items, g.redirectToRecordsQuery(timeKey)...))

	if anyOutsideSubqueries([]any{s.selectNode["select_list"], s.selectNode["having"], h.recordsQuery["where_clause"]}, isHopOrSessionCall) {
		return nil, misplaced
	}
	return h, nil
}

// identifiesWindow reports whether a grouping key identifies a window. It must be the time key itself, or an expression
// from which the time key can be recomputed.
func (g *groupBySplitter) identifiesWindow(ctx context.Context, key node, h *hopOrSessionGrouping) bool {
	if isHopOrSessionCall(key) {
		return true
	}
	if !isHopOrSessionCall(innermostOperand(key)) {
		return false
	}
	types, err := g.inferExprTypes(ctx, []node{innermostOperand(key)})
	return err == nil && g.invertToWindowStart(ctx, key, sampleWindows{types[0].GetType(), h.sampleWindowStartExpr()}) != nil
}

// sampleWindowStartExpr returns the SQL for the start of the window that contains a sample time, for use as
// sampleWindows.startExpr. For a session, that is the time itself, because a session can start at any time.
func (h *hopOrSessionGrouping) sampleWindowStartExpr() string {
	if h.functionName == hoppingWindowFunc {
		return h.lastWindowStartExpr(quoteName(timePlaceholderColumn))
	}
	return quoteName(timePlaceholderColumn)
}

// The column names for a window's start and a session's end, which are the first entries of
// hopOrSessionGrouping.keyColumns.
const (
	windowStartColumn = "__start"
	sessionEndColumn  = "__end"
)

// maxWindowsPerRecord is how many hopping windows a record may be in.
const maxWindowsPerRecord = 3600

// newHopOrSessionGrouping parses a call of a time key. It also returns the select items that compute a record's window
// start and, for a session, its end.
func (g *groupBySplitter) newHopOrSessionGrouping(ctx context.Context, key node) (*hopOrSessionGrouping, []node, error) {
	name, lengths, time := parseHopOrSessionCall(key)
	texts, err := printExpressions(ctx, g.querier, append(lengths, time))
	if err != nil {
		return nil, nil, err
	}
	h := &hopOrSessionGrouping{functionName: name, timeExpr: time, keyColumns: []string{windowStartColumn}}
	at := texts[len(lengths)]
	// A session has only one interval, so both fields get its gap.
	h.sizeOrGapMicros, h.hopMicros = g.evalIntervalMicros(ctx, texts[0]), g.evalIntervalMicros(ctx, texts[len(lengths)-1])
	switch {
	case h.sizeOrGapMicros <= 0 || h.hopMicros <= 0:
		return nil, nil, queryErrorf("%s needs constant, positive intervals without months, such as INTERVAL '30 s'", name)
	case h.sizeOrGapMicros%h.hopMicros != 0 || h.sizeOrGapMicros/h.hopMicros > maxWindowsPerRecord:
		return nil, nil, queryErrorf("in %s(size, hop, ts), the size must be a whole number of hops, and at most %d: "+
			"for example, INTERVAL '1 minute' and INTERVAL '10 s'", name, maxWindowsPerRecord)
	}

	items := ifFiniteExpr(at, h.lastWindowStartExpr(at)) + " AS " + windowStartColumn
	if name == sessionWindowFunc {
		h.keyColumns = append(h.keyColumns, sessionEndColumn)
		items = fmt.Sprintf("%s AS %s, epoch_us(%[1]s) + %[3]d AS %s", ifFiniteExpr(at, at), windowStartColumn, h.sizeOrGapMicros, sessionEndColumn)
	}
	parsed, err := parseQuery(ctx, g.querier, "SELECT "+items)
	return h, childNodes(parsed, "select_list"), err
}

// evalIntervalMicros returns the length of an SQL interval in microseconds, or 0 if it has no fixed length.
func (sp *splitter) evalIntervalMicros(ctx context.Context, interval string) int64 {
	rows, err := sp.querier.Rows(ctx, "SELECT epoch_us(i) FROM (SELECT "+interval+" AS i) WHERE year(i) = 0 AND month(i) = 0")
	if err != nil || len(rows) != 1 {
		return 0
	}
	n, _ := strconv.ParseInt(rows[0][0], 10, 64)
	return n
}

// rewriteAsPlainGroupBy rewrites the SELECT so that it reads the table `input`, has no WHERE, and groups by the given
// terms.
func (g *groupBySplitter) rewriteAsPlainGroupBy(terms []any, results []*workpb.Column) {
	var items, set []any
	for i := range g.selectItems {
		item := g.resolvedItem(i)
		// Keep the result's column names. That isn't possible if an item unnests a struct into several columns.
		if len(results) == len(g.selectItems) {
			item["alias"] = results[i].GetName()
		}
		items = append(items, item)
	}
	for i := range terms {
		set = append(set, i)
	}

	n := g.point.selectNode
	n["select_list"] = items
	n["from_table"] = tableRef(inputTableName, "")
	n["where_clause"] = nil
	n["group_expressions"] = terms
	n["group_sets"] = []any{set}
	n["aggregate_handling"] = "STANDARD_HANDLING"
}

// redirectToRecordsQuery rewrites the SELECT's expressions so that they read the columns of the records query. It
// returns the select items that the records query needs in order to provide these columns.
func (g *groupBySplitter) redirectToRecordsQuery(timeKey node) (items []node) {
	seen := map[string]bool{}
	read := func(parts ...string) string {
		name := strings.Join(parts, ".")
		if !seen[foldCase(name)] {
			seen[foldCase(name)] = true
			items = append(items, setAlias(columnRef(parts...), name))
		}
		return name
	}
	for _, clause := range []string{"select_list", "group_expressions", "having", "qualify", "modifiers"} {
		v := g.point.selectNode[clause]
		// Outside of aggregates, replace the time key by the column with the window's start.
		walkSkippingSubqueries(v, func(n node) bool {
			if isHopOrSessionCall(n) && canonicalText(g.resolveAliases(n)) == canonicalText(timeKey) {
				overwriteNode(n, setAlias(columnRef(windowStartColumn), n["alias"]))
			}
			return !g.isAggregate(n)
		})

		// Drop the table names, because the SELECT now reads a single table.
		walkSkippingSubqueries(v, func(n node) bool {
			if parts := columnRefParts(n); len(parts) > 1 && g.fromTables[foldCase(parts[0])] {
				n["column_names"] = toAnySlice(parts[1:])
				if g.multiTableColumns[foldCase(parts[1])] {
					listField(n, "column_names")[0] = read(parts[:2]...)
				}
			}
			return true
		})

		// Have the records query provide every column that is mentioned.
		for n := range allNodes(v) {
			// Look at the schema too, because in x.f() the parser mistakes the column x for a schema.
			if name := append(columnRefParts(n), stringField(n, "schema"))[0]; g.fromColumns[foldCase(name)] && !g.ambiguousColumns[foldCase(name)] {
				read(name)
			}
		}
	}
	return items
}

// lastWindowStartExpr returns the start of the last hopping window that contains the given time.
func (h *hopOrSessionGrouping) lastWindowStartExpr(time string) string {
	return fmt.Sprintf("time_bucket(to_microseconds(%d), %s)", h.hopMicros, time)
}

// assignWindowsQuery wraps the query `rows`, which returns records or partials, and fills in their window keys. For
// hopping windows, the new query repeats each row once per window. For sessions, it sets the start and end of the row's
// session. Rows without a time get a NULL window.
func (h *hopOrSessionGrouping) assignWindowsQuery(rows string, keys []string) string {
	if h.functionName == hoppingWindowFunc {
		return fmt.Sprintf("SELECT * REPLACE (%s - to_microseconds(%d * unnest(range(CASE WHEN %[1]s IS NULL THEN 1 ELSE %[3]d END))) AS %[1]s) FROM (%[4]s)",
			keys[0], h.hopMicros, h.sizeOrGapMicros/h.hopMicros, rows)
	}

	start := keys[0]
	end := keys[1]
	others := keys[2:]
	inOrder := "ORDER BY " + start + " NULLS FIRST"
	if len(others) > 0 {
		inOrder = "PARTITION BY " + strings.Join(others, ", ") + " " + inOrder
	}

	// A row continues a session if it starts before an earlier row ends. Each row then takes the start of the latest
	// row that doesn't continue a session, and the latest end among the rows with that start.
	rows = fmt.Sprintf("SELECT *, epoch_us(%s) < max(%s) OVER (%s ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS __continues FROM (%s)", start, end, inOrder, rows)
	rows = fmt.Sprintf("SELECT * EXCLUDE (__continues) REPLACE (max(CASE WHEN __continues THEN NULL ELSE %s END) OVER (%s) AS %[1]s) FROM (%[3]s)", start, inOrder, rows)
	return fmt.Sprintf("SELECT * REPLACE (max(%s) OVER (PARTITION BY %s) AS %[1]s) FROM (%[3]s)", end, strings.Join(append([]string{start}, others...), ", "), rows)
}
