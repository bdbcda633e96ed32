package sqlsplit

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file splits a SELECT without aggregates, whose DISTINCT, ORDER BY or LIMIT needs the rows of all batches. Each
// batch reduces its rows as far as it safely can, and the merge applies the clauses once more. For example, with ORDER
// BY x LIMIT 10 OFFSET 5, each batch keeps its first 15 rows in that order, and the merge sorts those and returns rows
// 6 to 15. A sort key that the SELECT doesn't output travels in an additional column of the partials.

// splitNonAggregate splits a SELECT that doesn't aggregate. The batches produce the SELECT's rows, and the merge
// applies DISTINCT, ORDER BY and LIMIT. In the parse tree, s.selectNode is replaced with the merge.
func (sp *splitter) splitNonAggregate(ctx context.Context, s *splitPoint, columns []*workpb.Column) (*SplitPlan, error) {
	m, err := s.boundSelect.Modifiers()
	if err := toUnsplittableError(cmp.Or(err, s.plan.CheckResultHasNoCollation())); err != nil {
		return nil, err
	}

	rows := s.standaloneQuery()
	rows["modifiers"] = []any{}
	orders, err := sp.addSortKeys(ctx, s, rows, m, len(columns))
	if err != nil {
		return nil, err
	}

	inner, err := sp.resultColumns(ctx, rows, sp.columns)
	if err != nil {
		return nil, unsplittableError("its SELECT over input can't stand alone")
	}
	query, err := printQuery(ctx, sp.querier, renameInputToBatch(rows))
	if err != nil {
		return nil, err
	}
	for i, c := range inner {
		c.Name = positionalColumnName(i, len(columns))
	}
	return sp.buildNonAggregateQueries(ctx, s, query, inner, columns, m, orders)
}

const errSortKeysNotSelectable = unsplittableError("its sort keys can't be selected without changing their meaning")

// addSortKeys returns the sort keys in m as ORDER BY terms over a partial's columns. The first n columns of a
// partial belong to the result. If a sort key isn't among them, addSortKeys appends its expression to the select
// list of the query `rows`. It then uses that query's plan to find the column that holds the key.
func (sp *splitter) addSortKeys(
	ctx context.Context, s *splitPoint, rows node, m logicalplan.ResultModifiers, n int,
) (orders []sortTerm, err error) {
	var plan *logicalplan.Plan
	if slices.ContainsFunc(m.SortKeys, func(key logicalplan.SortKey) bool { return key.ResultColumn < 0 }) {
		rows["select_list"] = append(listField(rows, "select_list"), unselectedSortExprs(s.selectNode, m.SortKeys)...)
		if plan, err = sp.boundPlan(ctx, rows); err != nil || m.Distinct {
			return nil, cmp.Or(ctx.Err(), error(errSortKeysNotSelectable))
		}
		if err := plan.CheckResultHasNoCollation(); err != nil {
			return nil, toUnsplittableError(err)
		}
	}

	for _, key := range m.SortKeys {
		at := key.ResultColumn
		if at < 0 {
			at = n + s.boundSelect.FindSortKeyColumn(key, plan)
			if at < n {
				return nil, errSortKeysNotSelectable
			}
		}
		orders = append(orders, sortTerm{positionalColumnName(at, n), key.Collation, key.Descending, key.NullsFirst})
	}
	return orders, nil
}

// unselectedSortExprs returns copies of the ORDER BY expressions that aren't known to be columns of the result.
func unselectedSortExprs(query node, keys []logicalplan.SortKey) (items []any) {
	for _, m := range childNodes(query, "modifiers") {
		terms := childNodes(m, "orders")
		for i, term := range terms {
			// Skip a term whose key is already in the result. This requires pairing terms with keys, which is
			// impossible if the lengths differ, as with ORDER BY ALL.
			if len(terms) == len(keys) && keys[i].ResultColumn >= 0 {
				continue
			}
			e := child(term, "expression")
			if nodeClass(e) == "COLLATE" { // drop the COLLATE, because the merge applies it
				e = child(e, "child")
			}
			items = append(items, cloneNode(e))
		}
	}
	return items
}

// limitPlusOffset returns how many rows the merge needs from each batch, which is LIMIT plus OFFSET. It returns -1 if
// the merge needs all rows.
func limitPlusOffset(m logicalplan.ResultModifiers) int64 {
	if m.Limit < 0 || m.Distinct || m.Limit >= math.MaxInt64-max(m.Offset, 0) {
		return -1
	}
	return m.Limit + max(m.Offset, 0)
}

// leadingRecordsNeeded returns how many leading records a query needs, or nil if it can't tell. It is used when the
// query can't be bound yet, so it recognizes only the form `SELECT columns FROM input LIMIT n OFFSET m`. The second
// result is the value for SplitPlan.HasUnorderedLimit.
func leadingRecordsNeeded(query node) (enough *int64, limited bool) {
	modifiers := childNodes(query, "modifiers")
	if query["type"] != "SELECT_NODE" || len(modifiers) != 1 || modifiers[0]["type"] != "LIMIT_MODIFIER" {
		return nil, false
	}
	// Give up unless each record becomes exactly one row, in order.
	from := child(query, "from_table")
	computes := func(n node) bool { return !slices.Contains([]string{"", "STAR", "COLUMN_REF"}, nodeClass(n)) }
	switch {
	case len(listField(query, "group_sets")) > 0 || query["aggregate_handling"] != "STANDARD_HANDLING":
		return nil, false
	case from["type"] != "BASE_TABLE" || len(listField(child(query, "cte_map"), "map")) > 0:
		return nil, true
	case query["where_clause"] != nil || query["having"] != nil || query["qualify"] != nil:
		return nil, true
	case query["sample"] != nil || from["sample"] != nil || anyNode(listField(query, "select_list"), computes):
		return nil, true
	}

	// Parsing at most 60 bits keeps the sum from overflowing.
	limit, err := strconv.ParseUint(constantText(child(modifiers[0], "limit")), 10, 60)
	if err != nil {
		return nil, true
	}
	offset := uint64(0)
	if offsetExpr := child(modifiers[0], "offset"); offsetExpr != nil {
		offset, err = strconv.ParseUint(constantText(offsetExpr), 10, 60)
		if err != nil {
			return nil, true
		}
	}
	return new(int64(max(limit+offset, 1))), true // at least one record is needed to learn the columns
}

// constantText returns the value of a constant as text. For other expressions, the text doesn't parse as a number.
func constantText(e node) string { return fmt.Sprint(child(e, "value")["value"]) }

// formatOrderAndLimit returns the SQL for ORDER BY, LIMIT and OFFSET. It qualifies the sort keys with the table alias
// `made`, so that they can't be mistaken for the user's column aliases.
func formatOrderAndLimit(orders []sortTerm, limit, offset int64) (sql string) {
	if len(orders) > 0 {
		sql = " ORDER BY " + formatSortTerms("made.", orders)
	}
	if limit >= 0 {
		sql += fmt.Sprintf(" LIMIT %d", limit)
	}
	if offset > 0 {
		sql += fmt.Sprintf(" OFFSET %d", offset)
	}
	return sql
}

// positionalColumnName names column i of a partial. The first n columns belong to the result, and the rest are sort
// keys.
func positionalColumnName(i, resultColumnCount int) string {
	if i < resultColumnCount {
		return fmt.Sprintf("__c%d", i)
	}
	return fmt.Sprintf("__o%d", i-resultColumnCount)
}

// buildNonAggregateQueries writes the partial and combine queries, and replaces the SELECT in the parse tree with the
// merge. The argument query is the SELECT without its modifiers m. Its columns, inner, are the result's columns
// followed by any additional sort keys.
func (sp *splitter) buildNonAggregateQueries(
	ctx context.Context, s *splitPoint, query string, inner, columns []*workpb.Column, m logicalplan.ResultModifiers, orders []sortTerm,
) (*SplitPlan, error) {
	wire, err := withWireTypes(inner)
	if err != nil {
		return nil, unsplittableError(err.Error())
	}
	all := make([]string, len(inner))
	results := make([]string, len(columns))
	for i, c := range inner {
		all[i] = quoteName(c.GetName())
		if i < len(columns) {
			results[i] = fmt.Sprintf("%s AS %s", quoteName(c.GetName()), quoteName(columns[i].GetName()))
		}
	}

	distinct := ""
	if m.Distinct {
		distinct = "DISTINCT "
	}
	restored := fmt.Sprintf("SELECT %s%s FROM batch", distinct, castSelectList(wire, inner))
	out := &SplitPlan{
		PartialColumns: wire,
		Reason:         explainNonAggregateSplit(m),
		mergeInfo: mergeInfo{
			originalTypeColumns: inner, mergeInputColumns: inner,
			mergesByKey: m.Distinct, hasSmallPartials: limitPlusOffset(m) >= 0,
		},
	}
	if !m.Distinct {
		out.sortTerms = orders
		out.sortTermsForDisplay = formatOrderForDisplay(orders, columns)
		out.limitOffset = m
	}

	// The partial query applies DISTINCT, or keeps only the first LIMIT + OFFSET rows.
	made := fmt.Sprintf("SELECT %s* FROM (%s) AS made(%s)", distinct, query, strings.Join(all, ", "))
	if m.Distinct {
		out.uncastPartialQuery = made
	}
	top := ""
	if first := limitPlusOffset(m); first >= 0 {
		top = formatOrderAndLimit(orders, first, -1)
		if len(orders) == 0 {
			out.LeadingRowLimit = &first
		}
	}

	out.PartialQuery = fmt.Sprintf("SELECT %s FROM (%s%s)", castSelectList(inner, wire), made, top)
	if err := sp.checkResultTypes(ctx, out.PartialQuery, sp.columns, wire); err != nil {
		return nil, err
	}

	// Combining partials is useful only if it removes rows.
	if top != "" || m.Distinct {
		out.CombineQuery = fmt.Sprintf("SELECT %s FROM (SELECT * FROM (%s) AS made%s)", castSelectList(inner, wire), restored, top)
	}

	orderAndLimit := formatOrderAndLimit(orders, m.Limit, m.Offset)
	merge, err := sp.parseMerge(ctx, fmt.Sprintf("SELECT %s FROM (%s) AS made%s", strings.Join(results, ", "), restored, orderAndLimit))
	overwriteNode(s.selectNode, merge)
	return out, err
}

// formatOrderForDisplay returns a merge's ORDER BY terms for display, with the user's column names in place of the
// internal names.
func formatOrderForDisplay(orders []sortTerm, columns []*workpb.Column) string {
	var names []string
	for i, c := range columns {
		names = append(names, quoteName(positionalColumnName(i, len(columns))), c.GetName())
	}
	for _, term := range orders {
		// This is a fallback for sort keys that aren't in the result. The Replacer prefers the pairs added above.
		names = append(names, quoteName(term.column), "an expression")
	}
	return strings.NewReplacer(names...).Replace(formatSortTerms("", orders))
}

// explainNonAggregateSplit returns the value of SplitPlan.Reason for a SELECT with the given modifiers.
func explainNonAggregateSplit(m logicalplan.ResultModifiers) string {
	switch {
	case m.Distinct:
		return "duplicates are removed in each batch, then across batches"
	case m.Limit >= 0 && len(m.SortKeys) > 0:
		return "each batch gives its first rows in order, merged once"
	case m.Limit >= 0:
		return "each batch gives its first rows, which are taken in source order"
	case len(m.SortKeys) > 0:
		return "rows are filtered and projected in each batch, then sorted together"
	default:
		return "rows are filtered and projected in each batch; the rest of the query runs once over them"
	}
}
