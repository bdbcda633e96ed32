package derive

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// checkSelect returns why a SELECT needs all records at once, apart from aggregates and modifiers;
// nil if it doesn't.
func (d *deriver) checkSelect(n node) error {
	switch {
	case n["sample"] != nil:
		return unsplittable("a sample is drawn from all records at once")
	case contains(n, isClass("WINDOW")) && (!d.grouped(n) || d.in.Endless) || n["qualify"] != nil:
		return unsplittable("a window function needs all records at once")
	case contains(n, d.natures.isOpaque):
		return unsplittable("it calls a function that hides an aggregate")
	}
	return nil
}

// rowwise reports whether a SELECT only filters and projects.
func (d *deriver) rowwise(n node) bool {
	return !d.grouped(n) && d.checkSelect(n) == nil && len(list(n, "modifiers")) == 0
}

// grouped reports whether a SELECT aggregates.
func (d *deriver) grouped(n node) bool {
	return len(list(n, "group_expressions")) > 0 || len(list(n, "group_sets")) > 0 ||
		text(n, "aggregate_handling") != "STANDARD_HANDLING" || n["having"] != nil ||
		contains(n["select_list"], d.natures.isAggregate) || contains(n["modifiers"], d.natures.isAggregate)
}

// modifiers are the DISTINCT, ORDER BY, LIMIT and OFFSET of a SELECT.
type modifiers struct {
	distinct bool
	orders   []node
	// limit and offset are -1 if the SELECT has none.
	limit, offset int64
}

// readModifiers returns an unsplittable for modifiers that need all records at once.
func readModifiers(n node) (modifiers, error) {
	m := modifiers{limit: -1, offset: -1}
	for _, mod := range nodes(n, "modifiers") {
		var err error
		switch kind(mod) {
		case "DISTINCT_MODIFIER":
			m.distinct = true
			if len(list(mod, "distinct_on_targets")) > 0 {
				err = unsplittable("DISTINCT ON depends on the order of all records")
			}
		case "ORDER_MODIFIER":
			m.orders = nodes(mod, "orders")
		case "LIMIT_MODIFIER":
			if m.limit, err = constant(mod["limit"]); err == nil {
				m.offset, err = constant(mod["offset"])
			}
		default:
			err = unsplittable("a LIMIT in percent needs all records at once")
		}
		if err != nil {
			return m, err
		}
	}
	return m, nil
}

// constant returns the number of a LIMIT or OFFSET; -1 if there is none.
func constant(v any) (int64, error) {
	n, _ := v.(node)
	if n == nil {
		return -1, nil
	}
	value := child(n, "value")
	kind := text(child(value, "type"), "id")
	number, err := strconv.ParseInt(fmt.Sprint(value["value"]), 10, 64)
	if class(n) != "CONSTANT" || kind != "INTEGER" && kind != "BIGINT" || err != nil || number < 0 {
		return 0, unsplittable("LIMIT and OFFSET are not plain numbers")
	}
	return number, nil
}

// first returns how many rows of each batch are enough; -1 for all.
func (m modifiers) first() int64 {
	if m.limit < 0 || m.distinct || m.limit > math.MaxInt64-max(m.offset, 0) {
		return -1
	}
	return m.limit + max(m.offset, 0)
}

// tail writes ORDER BY, LIMIT and OFFSET.
func tail(orders []sortTerm, limit, offset int64) (sql string) {
	if len(orders) > 0 {
		sql = " ORDER BY " + printTerms(orders)
	}
	if limit >= 0 {
		sql += fmt.Sprintf(" LIMIT %d", limit)
	}
	if offset > 0 {
		sql += fmt.Sprintf(" OFFSET %d", offset)
	}
	return sql
}

// splitRows splits a SELECT that filters and projects, and maybe removes duplicates, sorts or
// limits. It replaces the target by the merge.
func (d *deriver) splitRows(ctx context.Context, s *spot, columns []*pb.Column) (*Derivation, error) {
	m, err := readModifiers(s.target)
	if err != nil {
		return nil, err
	}
	rows := s.alone()
	rows["modifiers"] = []any{}
	if contains(rows["select_list"], isClass("COLLATE")) { // it is a part of the type, which Arrow lacks
		return nil, unsplittable("a collation can't be carried from batch to batch")
	}
	orders, extra, err := rowOrders(rows, m, columns)
	if err != nil {
		return nil, err
	}
	rows["select_list"] = append(list(rows, "select_list"), extra...)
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

// rowName names column i of a partial. The first n are the answer's, and the others are sort keys.
func rowName(i, n int) string {
	if i < n {
		return fmt.Sprintf("__c%d", i)
	}
	return fmt.Sprintf("__o%d", i-n)
}

func (d *deriver) rowQueries(ctx context.Context, s *spot, query string, inner, columns []*pb.Column, m modifiers, orders []sortTerm) (*Derivation, error) {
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
	if m.distinct {
		distinct = "DISTINCT "
	}
	restored := fmt.Sprintf("SELECT %s%s FROM batch", distinct, castList(wire, inner))
	out := &Derivation{PartialColumns: wire, Reason: rowReason(m), merging: merging{restored: inner, byKeys: m.distinct, fewRows: m.first() >= 0}}
	if !m.distinct && m.limit < 0 && m.offset <= 0 {
		out.sortKey, out.sortShown = orders, shownOrder(orders, columns)
	}
	made := fmt.Sprintf("SELECT %s* FROM (%s) AS made(%s)", distinct, query, strings.Join(all, ", "))
	top := ""
	if first := m.first(); first >= 0 {
		top = tail(orders, first, -1)
		if len(orders) == 0 {
			out.PrefixLimit = &first
		}
	}
	out.Partial = fmt.Sprintf("SELECT %s FROM (%s%s)", castList(inner, wire), made, top)
	if err := d.verify(ctx, out.Partial, d.columns, wire); err != nil {
		return nil, err
	}
	if top != "" || m.distinct {
		out.Combine = fmt.Sprintf("SELECT %s FROM (SELECT * FROM (%s)%s)", castList(inner, wire), restored, top)
	}
	merge, err := d.parseMerge(ctx, fmt.Sprintf("SELECT %s FROM (%s)%s", strings.Join(results, ", "), restored, tail(orders, m.limit, m.offset)))
	overwrite(s.target, merge)
	return out, err
}

// shownOrder returns the terms of a merge's ORDER BY with the names of the answer's columns.
func shownOrder(orders []sortTerm, columns []*pb.Column) string {
	var names []string
	for i, c := range columns {
		names = append(names, quote(rowName(i, len(columns))), c.GetName())
	}
	for i := range orders {
		names = append(names, quote(rowName(len(columns)+i, len(columns))), "an expression")
	}
	return strings.NewReplacer(names...).Replace(printTerms(orders))
}

func rowReason(m modifiers) string {
	switch {
	case m.distinct:
		return "duplicates are removed in each batch, then across batches"
	case m.limit >= 0 && len(m.orders) > 0:
		return "each batch gives its first rows in order, merged once"
	case m.limit >= 0:
		return "each batch gives its first rows, which are taken in source order"
	case len(m.orders) > 0:
		return "rows are filtered and projected in each batch, then sorted together"
	default:
		return "rows are filtered and projected in each batch; the rest of the query runs once over them"
	}
}

// rowOrders returns the terms of ORDER BY over a partial's columns, and the expressions that the
// partial must add for them.
func rowOrders(rows node, m modifiers, columns []*pb.Column) (orders []sortTerm, extra []any, err error) {
	for _, o := range m.orders {
		e := child(o, "expression")
		collation := ""
		if class(e) == "COLLATE" {
			e, collation = child(e, "child"), text(e, "collation")
		}
		targets, err := orderTargets(rows, e, columns, collation != "")
		if err != nil {
			return nil, nil, err
		}
		if len(targets) == 0 {
			if m.distinct || contains(e, isClass("COLLATE")) || contains(e, isUnnest) || contains(e, isClass("STAR")) {
				return nil, nil, unsplittable("its ORDER BY is not understood")
			}
			targets = []string{rowName(len(columns)+len(extra), len(columns))}
			extra = append(extra, copyOf(e))
		}
		for _, t := range targets {
			orders = append(orders, newSortTerm(t, collation, o))
		}
	}
	return orders, extra, nil
}

func isUnnest(n node) bool { return class(n) == "FUNCTION" && functionName(n) == "unnest" }

// orderTargets returns the columns of the answer that a term of ORDER BY means: by number, by name,
// by expression, or all. It returns none for another expression over the input.
func orderTargets(rows, e node, columns []*pb.Column, nested bool) (targets []string, err error) {
	if n, err := constant(e); err == nil && n >= 1 && int(n) <= len(columns) {
		return []string{rowName(int(n)-1, len(columns))}, nil
	}
	if class(e) == "STAR" && plainStar(e) {
		for i := range columns {
			targets = append(targets, rowName(i, len(columns)))
		}
	} else if name := plainName(e); name != "" {
		targets, err = namedTarget(rows, name, columns, nested)
	}
	items := nodes(rows, "select_list")
	if len(targets) > 0 || err != nil || len(items) != len(columns) || contains(rows["select_list"], isClass("STAR")) {
		return targets, err
	}
	if i := slices.IndexFunc(items, func(item node) bool { return canonical(item) == canonical(e) }); i >= 0 {
		return []string{rowName(i, len(columns))}, nil
	}
	return nil, nil
}

// plainStar reports whether a star leaves its columns unchanged.
func plainStar(e node) bool {
	return e["expr"] == nil && len(list(e, "replace_list")) == 0 && len(list(e, "rename_list")) == 0
}

// namedTarget returns the column of the answer that gets a name from AS, or from a star that
// changes columns. In a nested term the name means the input's column first, which is ambiguous.
func namedTarget(rows node, name string, columns []*pb.Column, nested bool) (targets []string, err error) {
	gives := func(item node) bool {
		return sameName(text(item, "alias"), name) || contains(item, isClass("STAR")) && !(class(item) == "STAR" && plainStar(item))
	}
	for i, c := range columns {
		if sameName(c.GetName(), name) && slices.ContainsFunc(nodes(rows, "select_list"), gives) {
			targets = append(targets, rowName(i, len(columns)))
		}
	}
	if len(targets) > 1 || len(targets) == 1 && nested {
		return nil, unsplittable("its ORDER BY means one of several columns named " + name)
	}
	return targets, nil
}
