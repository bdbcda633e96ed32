package derive

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// splitRows splits a SELECT that doesn't aggregate. The batches produce the SELECT's rows, and the merge applies
// DISTINCT, ORDER BY and LIMIT. In the parse tree, s.target is replaced with the merge.
func (d *deriver) splitRows(ctx context.Context, s *spot, columns []*workpb.Column) (*Derivation, error) {
	m, err := s.bound.Modifiers()
	if err := because(cmp.Or(err, s.plan.CheckAnswer())); err != nil {
		return nil, err
	}
	rows := s.alone()
	rows["modifiers"] = []any{}
	orders, err := d.addSortKeys(ctx, s, rows, m, len(columns))
	if err != nil {
		return nil, err
	}
	inner, err := d.describe(ctx, rows, d.columns)
	if err != nil {
		return nil, unsplittable("its SELECT over input can't stand alone")
	}
	query, err := printOne(ctx, d.q, overBatch(rows))
	if err != nil {
		return nil, err
	}
	for i, c := range inner {
		c.Name = rowName(i, len(columns))
	}
	return d.rowQueries(ctx, s, query, inner, columns, m, orders)
}

const errOrder = unsplittable("its sort keys can't be selected without changing their meaning")

// addSortKeys returns the sort keys in m as ORDER BY terms over a partial's columns. The first n columns of a
// partial belong to the answer. If a sort key isn't among them, addSortKeys appends its expression to the select
// list of the query `rows`. It then uses that query's plan to find the column that holds the key.
func (d *deriver) addSortKeys(ctx context.Context, s *spot, rows node, m bound.Modifiers, n int) (orders []sortTerm, err error) {
	var plan *bound.Plan
	if slices.ContainsFunc(m.Orders, func(key bound.SortKey) bool { return key.Column < 0 }) {
		rows["select_list"] = append(list(rows, "select_list"), unselectedTerms(s.target, m.Orders)...)
		if plan, err = d.boundPlan(ctx, rows); err != nil || m.Distinct {
			return nil, cmp.Or(ctx.Err(), error(errOrder))
		}
		if err := plan.CheckAnswer(); err != nil {
			return nil, because(err)
		}
	}
	for _, key := range m.Orders {
		at := key.Column
		if at < 0 {
			at = n + s.bound.Find(key, plan)
			if at < n {
				return nil, errOrder
			}
		}
		orders = append(orders, sortTerm{rowName(at, n), key.Collation, key.Descending, key.NullsFirst})
	}
	return orders, nil
}

// unselectedTerms returns copies of the ORDER BY expressions that aren't known to be columns of the answer.
func unselectedTerms(query node, keys []bound.SortKey) (items []any) {
	for _, m := range nodes(query, "modifiers") {
		terms := nodes(m, "orders")
		for i, term := range terms {
			// Skip a term whose key is already in the answer. This requires pairing terms with keys, which is
			// impossible if the lengths differ, as with ORDER BY ALL.
			if len(terms) == len(keys) && keys[i].Column >= 0 {
				continue
			}
			e := child(term, "expression")
			if class(e) == "COLLATE" { // drop the COLLATE, because the merge applies it
				e = child(e, "child")
			}
			items = append(items, copyOf(e))
		}
	}
	return items
}

// firstRows returns how many rows the merge needs from each batch, which is LIMIT plus OFFSET. It returns -1 if
// the merge needs all rows.
func firstRows(m bound.Modifiers) int64 {
	if m.Limit < 0 || m.Distinct || m.Limit >= math.MaxInt64-max(m.Offset, 0) {
		return -1
	}
	return m.Limit + max(m.Offset, 0)
}

// firstRecords returns how many leading records a query needs, or nil if it can't tell. It is used when the query
// can't be bound yet, so it recognizes only the form `SELECT columns FROM input LIMIT n OFFSET m`. The second
// result is the value for Derivation.Limited.
func firstRecords(query node) (enough *int64, limited bool) {
	modifiers := nodes(query, "modifiers")
	if query["type"] != "SELECT_NODE" || len(modifiers) != 1 || modifiers[0]["type"] != "LIMIT_MODIFIER" {
		return nil, false
	}
	from := child(query, "from_table")
	computes := func(n node) bool { return !slices.Contains([]string{"", "STAR", "COLUMN_REF"}, class(n)) }
	switch {
	case len(list(query, "group_sets")) > 0 || query["aggregate_handling"] != "STANDARD_HANDLING":
		return nil, false
	case from["type"] != "BASE_TABLE" || len(list(child(query, "cte_map"), "map")) > 0:
		return nil, true
	case query["where_clause"] != nil || query["having"] != nil || query["qualify"] != nil:
		return nil, true
	case query["sample"] != nil || from["sample"] != nil || anywhere(list(query, "select_list"), computes):
		return nil, true
	}
	limit, err := strconv.ParseUint(constantText(child(modifiers[0], "limit")), 10, 60)
	offset := uint64(0)
	if given := child(modifiers[0], "offset"); given != nil && err == nil {
		offset, err = strconv.ParseUint(constantText(given), 10, 60)
	}
	if err != nil {
		return nil, true
	}
	return new(int64(max(limit+offset, 1))), true // at least one record is needed to learn the columns
}

// constantText returns the value of a constant as text. For other expressions, the text doesn't parse as a number.
func constantText(e node) string { return fmt.Sprint(child(e, "value")["value"]) }

// tail returns the SQL for ORDER BY, LIMIT and OFFSET. It qualifies the sort keys with the table alias `made`, so
// that they can't be mistaken for the user's column aliases.
func tail(orders []sortTerm, limit, offset int64) (sql string) {
	if len(orders) > 0 {
		sql = " ORDER BY " + printTerms("made.", orders)
	}
	if limit >= 0 {
		sql += fmt.Sprintf(" LIMIT %d", limit)
	}
	if offset > 0 {
		sql += fmt.Sprintf(" OFFSET %d", offset)
	}
	return sql
}

// rowName names column i of a partial. The first n columns belong to the answer, and the rest are sort keys.
func rowName(i, n int) string {
	if i < n {
		return fmt.Sprintf("__c%d", i)
	}
	return fmt.Sprintf("__o%d", i-n)
}

func (d *deriver) rowQueries(
	ctx context.Context, s *spot, query string, inner, columns []*workpb.Column, m bound.Modifiers, orders []sortTerm,
) (*Derivation, error) {
	wire, err := wired(inner)
	if err != nil {
		return nil, unsplittable(err.Error())
	}
	all := make([]string, len(inner))
	results := make([]string, len(columns))
	for i, c := range inner {
		all[i] = quote(c.GetName())
		if i < len(columns) {
			results[i] = fmt.Sprintf("%s AS %s", quote(c.GetName()), quote(columns[i].GetName()))
		}
	}
	distinct := ""
	if m.Distinct {
		distinct = "DISTINCT "
	}
	restored := fmt.Sprintf("SELECT %s%s FROM batch", distinct, castList(wire, inner))
	out := &Derivation{
		PartialColumns: wire,
		Reason:         rowReason(m),
		merging:        merging{restored: inner, mergeInput: inner, byKeys: m.Distinct, fewRows: firstRows(m) >= 0},
	}
	if !m.Distinct {
		out.sortKey = orders
		out.sortShown = shownOrder(orders, columns)
		out.limits = m
	}
	made := fmt.Sprintf("SELECT %s* FROM (%s) AS made(%s)", distinct, query, strings.Join(all, ", "))
	if m.Distinct {
		out.grouped = made
	}
	top := ""
	if first := firstRows(m); first >= 0 {
		top = tail(orders, first, -1)
		if len(orders) == 0 {
			out.PrefixLimit = &first
		}
	}
	out.Partial = fmt.Sprintf("SELECT %s FROM (%s%s)", castList(inner, wire), made, top)
	if err := d.verify(ctx, out.Partial, d.columns, wire); err != nil {
		return nil, err
	}
	if top != "" || m.Distinct {
		out.Combine = fmt.Sprintf("SELECT %s FROM (SELECT * FROM (%s) AS made%s)", castList(inner, wire), restored, top)
	}
	merge, err := d.parseMerge(ctx, fmt.Sprintf("SELECT %s FROM (%s) AS made%s", strings.Join(results, ", "), restored, tail(orders, m.Limit, m.Offset)))
	overwrite(s.target, merge)
	return out, err
}

// shownOrder returns a merge's ORDER BY terms for display, with the user's column names in place of the internal
// names.
func shownOrder(orders []sortTerm, columns []*workpb.Column) string {
	var names []string
	for i, c := range columns {
		names = append(names, quote(rowName(i, len(columns))), c.GetName())
	}
	for _, term := range orders {
		// This is a fallback for sort keys that aren't in the answer. The Replacer prefers the pairs added above.
		names = append(names, quote(term.column), "an expression")
	}
	return strings.NewReplacer(names...).Replace(printTerms("", orders))
}

func rowReason(m bound.Modifiers) string {
	switch {
	case m.Distinct:
		return "duplicates are removed in each batch, then across batches"
	case m.Limit >= 0 && len(m.Orders) > 0:
		return "each batch gives its first rows in order, merged once"
	case m.Limit >= 0:
		return "each batch gives its first rows, which are taken in source order"
	case len(m.Orders) > 0:
		return "rows are filtered and projected in each batch, then sorted together"
	default:
		return "rows are filtered and projected in each batch; the rest of the query runs once over them"
	}
}
