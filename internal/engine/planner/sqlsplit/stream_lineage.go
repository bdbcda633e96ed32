package sqlsplit

import (
	"cmp"
	"context"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream needs its window and its event time as expressions over the input's columns. But the user may have
// computed them in a subquery, in a WITH query or in an earlier stage. This file traces such values back to the
// input by following names through the parse tree. The result is only a guess, which callers confirm against the
// bound plan.
//
// For example, in SELECT w FROM (SELECT date_trunc('hour', ts) AS w FROM input), w traces to date_trunc('hour', ts).

// columnLineage pairs a column name or alias with the expression that computes it from the query's input.
type columnLineage struct {
	name      string
	inputExpr node
}

// lineageScope holds the values that a SELECT can refer to. If several have the same name, the first hides the others.
type lineageScope struct {
	// tableAlias is the alias of the table or subquery in FROM through which the input's records arrive.
	tableAlias string
	columns    []columnLineage
}

// maxTracedExprNodes limits the number of nodes in a traced expression. A limit is needed because each level of
// subqueries can double the expression's size.
const maxTracedExprNodes = 1000

// traceToInput returns a copy of an expression with each known name replaced by its value.
func (ls lineageScope) traceToInput(e node) node {
	traced := rewriteNode(cloneNode(e), func(n node) (node, bool) {
		if nodeClass(n) != "COLUMN_REF" {
			return n, nodeClass(n) == "SUBQUERY"
		}
		parts := columnRefParts(n)
		if len(parts) > 1 && sameName(parts[0], ls.tableAlias) {
			parts = parts[1:]
		}
		at := slices.IndexFunc(ls.columns, func(v columnLineage) bool { return sameName(v.name, parts[0]) })
		if at < 0 {
			return n, true
		}
		return setAlias(structFieldExpr(cloneNode(ls.columns[at].inputExpr), parts[1:]), n["alias"]), true
	})

	if len(slices.Collect(allNodes(traced))) > maxTracedExprNodes {
		return integerNode(0) // a constant, which callers never accept as a time or a window
	}
	return setAlias(traced, "")
}

// structFieldExpr returns an expression that extracts a nested field from a value, such as value.a.b for the path [a,
// b].
func structFieldExpr(value node, path []string) node {
	if nodeClass(value) == "COLUMN_REF" {
		return columnRef(append(columnRefParts(value), path...)...)
	}
	for _, field := range path {
		name := integerNode(0)
		name["value"] = node{"type": node{"id": "VARCHAR", "type_info": nil}, "is_null": false, "value": field}
		value = node{"class": "OPERATOR", "type": "STRUCT_EXTRACT", "alias": "", "children": []any{value, name}}
	}
	return value
}

// tracedSelect is a SELECT through which the input's records pass.
type tracedSelect struct {
	query node
	// scope has the columns of the SELECT's FROM, followed by its aliases. output has its output columns.
	scope, output lineageScope
}

// traceSelects returns the chain of SELECTs through which the input's records pass. The first SELECT reads the
// input, and each later SELECT reads the previous one.
func (sp *splitter) traceSelects(root node) (selects []tracedSelect) {
	var columns []columnLineage
	for _, c := range sp.columns {
		columns = append(columns, columnLineage{c.GetName(), columnRef(c.GetName())})
	}

	for from := findNodes(root, isInputTable)[0]; from != nil && enclosingSelect(from) != nil; {
		at := enclosingSelect(from)
		s := traceSelect(at.node, lineageScope{aliasOrName(from.node), applyColumnAliases(columns, from.node, "column_name_alias")})
		selects = append(selects, s)
		columns = s.output.columns
		var with string
		from, with = findConsumerRef(root, at)
		if with != "" {
			columns = applyColumnAliases(columns, at.parent.parent.node, "aliases")
		}
	}
	return selects
}

// applyColumnAliases returns a copy of columns in which the leading columns are renamed to the names listed in n[key].
func applyColumnAliases(columns []columnLineage, n node, key string) []columnLineage {
	columns = slices.Clone(columns)
	for i, name := range listFieldOf[string](n, key) {
		if i < len(columns) {
			columns[i].name = name
		}
	}
	return columns
}

// traceSelect expresses the aliases and output columns of a SELECT in terms of the query's input. The `from`
// argument has the columns of the SELECT's FROM clause, already traced.
func traceSelect(query node, from lineageScope) tracedSelect {
	s := tracedSelect{query: query, scope: from}
	for _, item := range childNodes(query, "select_list") {
		if nodeClass(item) == "STAR" {
			s.output.columns = append(s.output.columns, from.expandStar(item)...)
			continue
		}
		named := columnLineage{stringField(item, "alias"), s.scope.traceToInput(item)}
		s.scope.columns = append(slices.Clip(s.scope.columns), named)
		if parts := columnRefParts(item); len(parts) > 0 {
			named.name = cmp.Or(named.name, parts[len(parts)-1])
		}
		s.output.columns = append(s.output.columns, named)
	}
	return s
}

// expandStar returns the columns that a star selects.
func (ls lineageScope) expandStar(star node) (columns []columnLineage) {
	if table := stringField(star, "relation_name"); table != "" && !sameName(table, ls.tableAlias) {
		return nil
	}
	for _, c := range ls.columns {
		if hasName(listFieldOf[string](star, "exclude_list"), c.name) {
			continue
		}
		selected := c
		for _, entry := range childNodes(star, "replace_list") {
			if sameName(stringField(entry, "key"), c.name) {
				selected.inputExpr = ls.traceToInput(child(entry, "value"))
			}
		}
		for _, entry := range childNodes(star, "rename_list") {
			if sameName(stringField(child(entry, "key"), "column"), c.name) {
				selected.name = stringField(entry, "value")
			}
		}
		columns = append(columns, selected)
	}
	return columns
}

// candidateKeyExprs returns the expressions that may serve as a query's grouping keys, rewritten in terms of its input
// and without duplicates. The GROUP BY expressions come first. Select items and the terms of PARTITION BY and DISTINCT
// ON follow.
func (sp *splitter) candidateKeyExprs(root node) (terms []node) {
	var keys, others []node
	for _, s := range sp.traceSelects(root) {
		for _, e := range childNodes(s.query, "group_expressions") {
			keys = append(keys, s.scope.traceToInput(e))
		}
		own := childNodes(s.query, "select_list")
		for n := range allNodes([]any{s.query["select_list"], s.query["qualify"], s.query["modifiers"]}) {
			own = slices.Concat(own, childNodes(n, "partitions"), childNodes(n, "distinct_on_targets"))
		}
		for _, e := range own {
			others = append(others, s.scope.traceToInput(e))
		}
	}

	seen := map[string]bool{}
	for _, e := range append(keys, others...) {
		if name := canonicalText(e); !seen[name] {
			seen[name] = true
			terms = append(terms, e)
		}
	}
	return terms
}

// traceFirstColumn returns the first column of a query as an expression over the query's input. It returns nil if no
// such expression exists, or if evaluating it again might give a different value.
func (sp *splitter) traceFirstColumn(ctx context.Context, query node) node {
	selects := sp.traceSelects(query)
	if len(selects) == 0 || !sameNode(selects[len(selects)-1].query, query) {
		return nil
	}
	e := selects[len(selects)-1].output.columns[0].inputExpr
	if !hasOneValuePerRecord(e) || anyNode(e, isClass("SUBQUERY")) {
		return nil
	}

	// Confirm the guess against the bound plan, because the query may combine several records into one row.
	if keyed, _ := sp.checkPartitionedByKey(ctx, query, e); !slices.Contains(keyed.KeyResultColumns, 0) {
		return nil
	}
	return e
}

// UpstreamStage describes an earlier stage of a stream. Later stages use it to trace their columns back to that stage's
// input.
type UpstreamStage struct {
	// Query is the stage's query over `batch`.
	Query string
	// InputColumns are the columns of `batch`.
	InputColumns []*workpb.Column
	// MayDropRecords means that the stage may drop records.
	MayDropRecords bool
}

// AsUpstreamStage returns the description of this query that the later stages of a stream need.
func (p *SplitPlan) AsUpstreamStage() UpstreamStage {
	return UpstreamStage{Query: p.rewritableSQL, InputColumns: p.BatchColumns, MayDropRecords: p.MayDropRecords}
}

// previousStage returns a splitter for the previous stage's input, and that stage's parsed query. It returns nil if no
// UpstreamStage describes a previous stage.
func (sp *splitter) previousStage(ctx context.Context) (*splitter, node) {
	n := len(sp.input.UpstreamStages) - 1
	if n < 0 {
		return nil, nil
	}
	query, err := parseQuery(ctx, sp.querier, sp.input.UpstreamStages[n].Query)
	if err != nil {
		return nil, nil
	}
	input := Input{UpstreamStages: sp.input.UpstreamStages[:n]}
	return &splitter{querier: sp.querier, input: input, columns: sp.input.UpstreamStages[n].InputColumns}, query
}

// traceThroughQuery takes an expression over a query's result columns, and rewrites it in terms of the query's input
// columns. It returns nil if that is impossible.
func (sp *splitter) traceThroughQuery(ctx context.Context, query, e node) node {
	traced := sp.traceFirstColumn(ctx, selectNode([]any{e}, subqueryRef(query, batchTableName)))
	if traced == nil || anyNode(traced, mayReadClock) {
		return nil
	}
	return traced
}

// EventTimeOrigin identifies the earliest point in a stream's stages at which a window's event time can be computed.
type EventTimeOrigin struct {
	// StageIndex is the number of stages in Input.UpstreamStages that come before this point.
	StageIndex int
	// TimeExpr is the expression for the event time, like TimeWindow.EventTimeExpr, but in terms of the columns at this
	// point.
	TimeExpr string
	// MustComputeWatermark means that the watermark must be computed at this point, because later stages may drop
	// records or their exact times.
	MustComputeWatermark bool
	// IsTimeLost means that the window's stage sees only the start of each record's window, and not its exact time.
	IsTimeLost bool
	// InstantExpr is set if TimeExpr is a local time. It is like TimeExpr, but gives the instant, which the watermark
	// follows. EarliestLocalTimeQuery takes such an instant as its parameter; see stream_local_time.go.
	InstantExpr, EarliestLocalTimeQuery string
}

// findEventTimeOrigin traces the expression of a TimeWindow.EventTimeExpr back through the earlier stages, as far as
// possible. It reprints the expression, so that different spellings of one expression give the same text.
func (sp *splitter) findEventTimeOrigin(ctx context.Context, time string) EventTimeOrigin {
	first := EventTimeOrigin{StageIndex: len(sp.input.UpstreamStages), TimeExpr: time}
	e, err := parseExpr(ctx, sp.querier, time)
	if err != nil {
		return first
	}

	// Each iteration moves sp and e back by one stage. drops means that one of the stages passed may drop records.
	for drops := false; e != nil; {
		texts, err := printExpressions(ctx, sp.querier, []node{e})
		if err != nil {
			break
		}
		first = EventTimeOrigin{StageIndex: len(sp.input.UpstreamStages), TimeExpr: texts[0], MustComputeWatermark: drops}
		first.InstantExpr, first.EarliestLocalTimeQuery = sp.findInstant(ctx, e)

		before, query := sp.previousStage(ctx)
		if before == nil {
			break
		}
		drops = drops || sp.input.UpstreamStages[first.StageIndex-1].MayDropRecords
		sp = before
		e = before.traceThroughQuery(ctx, query, e)
	}
	return first
}
