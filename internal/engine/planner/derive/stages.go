package derive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// takeAllApart prepares every aggregate for splitting. It prints the arguments and the filter as SQL, determines
// the types, and adds the aggregate's columns to the partial result.
func (g *grouping) takeAllApart(ctx context.Context) error {
	var calls, args, filters []node
	for _, a := range g.aggregates {
		calls = append(calls, a.node)
		args = append(args, nodes(a.node, "children")...)
		if filter := child(a.node, "filter"); filter != nil {
			filters = append(filters, filter)
		}
	}
	texts, err := printExpressions(ctx, g.q, slices.Concat(args, filters))
	if err != nil {
		return err
	}
	types, err := g.typesOf(ctx, slices.Concat(g.keys, args))
	if err != nil {
		return err
	}
	if g.sets != nil && slices.ContainsFunc(types[:len(g.keys)], hasArray) {
		g.spot.largeGroups = false
	}
	results, err := g.typesOf(ctx, calls)
	if err != nil {
		return err
	}
	argTexts := texts[:len(args)]
	argTypes := types[len(g.keys):]
	filterTexts := texts[len(args):]
	for i, a := range g.aggregates {
		a.typ = results[i].GetType()
		if n := len(list(a.node, "children")); n > 0 {
			a.args = argTexts[:n]
			a.argType = argTypes[0].GetType()
			argTexts = argTexts[n:]
			argTypes = argTypes[n:]
		}
		if child(a.node, "filter") != nil {
			a.filter = filterTexts[0]
			filterTexts = filterTexts[1:]
		}
	}
	return g.takeParts()
}

// takeParts extends the partial result with the columns that the aggregates need.
func (g *grouping) takeParts() error {
	if err := g.findValues(); err != nil {
		return err
	}
	for i, a := range g.aggregates {
		if a.isDistinct() {
			g.takeDistinct(a, i)
			continue
		}
		if g.copies {
			a.filter = a.where(copyName + " = 0").filter
		}
		if err := g.parts.takeApart(a); err != nil {
			return err
		}
	}
	return nil
}

// typesOf returns the result columns of selecting the given expressions from the target's FROM clause.
func (g *grouping) typesOf(ctx context.Context, items []node) ([]*workpb.Column, error) {
	if len(items) == 0 {
		return nil, nil
	}
	columns, err := g.describe(ctx, g.selecting(items), g.columns)
	if err != nil {
		return nil, unsplittable("its aggregates do not bind alone: " + err.Error())
	}
	return columns, nil
}

// selecting returns a SELECT of some items with the target's FROM and WHERE.
func (g *grouping) selecting(items []node) node {
	alone := g.spot.alone()
	n := selectNode(listOf(items), child(alone, "from_table"))
	n["cte_map"], n["where_clause"] = alone["cte_map"], alone["where_clause"]
	return n
}

// queries builds the partial query and the combine query. It also replaces the original SELECT in the parse tree
// with the merge query.
func (g *grouping) queries(ctx context.Context, top node) (*Derivation, error) {
	partial, err := g.partial(ctx)
	if err != nil {
		return nil, err
	}
	made, err := g.describeText(ctx, partial, g.columns)
	if err != nil {
		return nil, unsplittable("its parts do not bind: " + err.Error())
	}
	wire, err := wired(made)
	if err != nil {
		return nil, unsplittable(err.Error())
	}
	mergeInput := slices.Clone(made)
	for i, p := range g.parts.list {
		at := len(made) - len(g.parts.list) + i
		p.typ = made[at].GetType()
		if p.wire != "" && p.typ == "HUGEINT" {
			wire[at].Type = p.wire
			// Casting a decimal to HUGEINT costs a 128-bit division, so the merge casts only each group's total.
			mergeInput[at] = wire[at]
		}
	}
	var keys, groupings []string
	for i := range g.keys {
		keys = append(keys, quote(keyName(i)))
	}
	for i := range g.groupings {
		groupings = append(groupings, groupingName(i))
	}
	restored := fmt.Sprintf("(SELECT %s FROM batch)", castList(wire, made))
	partials := fmt.Sprintf("(SELECT %s FROM batch)", castList(wire, mergeInput))
	groups := g.mergeGroups(partials, keys)
	if g.copiesSets() {
		groups = g.mergeSets(partials, made[:len(keys)])
	}
	merged, err := g.parseMerge(ctx, g.finalValues(slices.Concat(keys, groupings), groups))
	top["from_table"] = subqueryRef(merged, "merged")
	overwrite(g.spot.target, top)
	reason := "partial aggregates of each batch, merged once"
	if len(g.values) > 0 {
		keys = slices.Concat(keys, g.valueNames())
		reason = "distinct values and " + reason
	}
	// A stream's checkpoint records a digest of Partial and Combine, so a change to their text invalidates saved state.
	combine := g.combinedBy((*part).total, restored, keys, nil) + groupBy(len(keys))
	return &Derivation{
		Partial:        fmt.Sprintf("SELECT %s FROM (%s)", castList(made, wire), partial),
		Combine:        fmt.Sprintf("SELECT %s FROM (%s)", castList(made, wire), combine),
		PartialColumns: wire, Reason: reason,
		merging: merging{
			restored:   made,
			mergeInput: mergeInput,
			grouped:    partial,
			byKeys:     len(g.keys) > 0,
			nested:     g.countsApart(),
			copiesSets: g.copiesSets(),
			fewRows:    len(keys) == 0,
		},
	}, err
}

// mergeGroups returns the query that merges the partials by group. It selects the keys, the combined aggregate
// states and the values of the GROUPING calls.
func (g *grouping) mergeGroups(partials string, keys []string) string {
	more := slices.Clone(g.merged)
	by := groupBy(len(keys))
	for i, arguments := range g.groupings {
		more = append(more, "GROUPING"+keyList(arguments)+" AS "+groupingName(i))
	}
	if g.sets != nil {
		var sets []string
		for _, set := range g.sets {
			sets = append(sets, keyList(set))
		}
		by = " GROUP BY GROUPING SETS (" + strings.Join(sets, ", ") + ")"
	}
	return g.combined(g.withoutRepeats(partials, keys), keys, more) + by
}

// withoutRepeats returns a subquery that reduces the partials to one row for each combination of group and
// distinct value. If countsApart is false, it returns the partials unchanged.
func (g *grouping) withoutRepeats(partials string, keys []string) string {
	if !g.countsApart() {
		return partials
	}
	keys = slices.Concat(keys, g.valueNames())
	return "(" + g.combined(partials, keys, nil) + groupBy(len(keys)) + ")"
}

// keyList returns the column names of the keys at the given indexes, as a list in parentheses.
func keyList(indexes []int) string {
	names := make([]string, len(indexes))
	for i, index := range indexes {
		names[i] = quote(keyName(index))
	}
	return "(" + strings.Join(names, ", ") + ")"
}

// partial returns the partial query, which aggregates one batch. Its columns are not yet cast to types that Arrow
// can store.
func (g *grouping) partial(ctx context.Context) (string, error) {
	const marker = "__parts"
	partial := g.selecting(append(g.namedKeys(), column(marker)))
	values := g.valueItems()
	if g.copies {
		if err := g.copyRecords(ctx, partial); err != nil {
			return "", err
		}
	}
	query, err := printOne(ctx, g.q, overBatch(partial))
	if err != nil {
		return "", err
	}
	var exprs []string
	for _, p := range g.parts.list {
		exprs = append(exprs, p.partial+" AS "+p.name)
	}
	if len(exprs) == 0 {
		exprs = append(exprs, "count(*) AS __n")
	}
	head, rest, found := strings.Cut(query, marker)
	if !found || strings.Contains(rest, marker) {
		return "", unsplittable("it uses the name " + marker)
	}
	return head + strings.Join(slices.Concat(values, exprs), ", ") + rest + groupBy(len(g.keys)+len(values)), nil
}

// groupBy returns a GROUP BY clause for the first n columns, by position.
func groupBy(n int) string {
	if n == 0 {
		return ""
	}
	terms := make([]string, n)
	for i := range terms {
		terms[i] = fmt.Sprint(i + 1)
	}
	return " GROUP BY " + strings.Join(terms, ", ")
}

// combined returns a query that combines the aggregate states in the partials. It selects the keys, the combined
// states, and the extra items in `more`. The caller must append the GROUP BY clause.
func (g *grouping) combined(partials string, keys, more []string) string {
	return g.combinedBy((*part).totalFromWire, partials, keys, more)
}

// combinedBy is like combined, but calls total for the expression that combines each state.
func (g *grouping) combinedBy(total func(*part) string, partials string, keys, more []string) string {
	items := slices.Clone(keys)
	for _, p := range g.parts.list {
		items = append(items, fmt.Sprintf("CAST(%s AS %s) AS %s", total(p), p.typ, p.name))
	}
	if len(g.parts.list) == 0 {
		items = append(items, "CAST(coalesce(sum(__n), 0) AS BIGINT) AS __n")
	}
	return "SELECT " + strings.Join(append(items, more...), ", ") + " FROM " + partials
}

// finalValues returns a query that selects the keys and computes each aggregate's final value from its combined
// state.
func (g *grouping) finalValues(keys []string, combined string) string {
	items := slices.Clone(keys)
	for i, a := range g.aggregates {
		items = append(items, fmt.Sprintf("CAST(%s AS %s) AS %s", a.final, a.typ, quote(aggregateName(i))))
	}
	return fmt.Sprintf("SELECT %s FROM (%s)", cmp.Or(strings.Join(items, ", "), "__n"), combined)
}
