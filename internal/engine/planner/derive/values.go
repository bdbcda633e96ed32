package derive

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// For an aggregate such as count(DISTINCT x), the partial query groups by x as an additional key. If it grouped by
// several such arguments at once, it would need a row for each combination of their values. So it makes copies of
// each record instead: copy i holds only argument i, and copy 0 feeds the other aggregates. Arguments of the same
// type share a column.

// copyName is the name of the column that numbers the copies of a record.
const copyName = "__copy"

// distinctValue is the argument of an aggregate with DISTINCT, such as x in count(DISTINCT x). The partials hold
// its distinct values.
type distinctValue struct{ sql, typ string }

var arraySize = regexp.MustCompile(`\[\d+\]`)

// hasArray reports whether a value has an array of a fixed size, which DuckDB's CASE can't return.
func (v distinctValue) hasArray() bool { return arraySize.MatchString(v.typ) }

func isDistinctCall(n node) bool { return n["distinct"] == true }

// isDistinct reports whether an aggregate needs the distinct values of its argument.
func (a *aggregate) isDistinct() bool { return isDistinctCall(a.node) && !idempotent[a.name] }

// value returns the aggregate's argument. If the aggregate has a FILTER, the result is NULL for the rows that the
// filter rejects.
func (a *aggregate) value() distinctValue {
	if a.filter == "" {
		return distinctValue{a.args[0], a.argType}
	}
	return distinctValue{fmt.Sprintf("CASE WHEN %s THEN %s END", a.filter, a.args[0]), a.argType}
}

// findValues collects the arguments of the aggregates with DISTINCT in g.values. It also decides whether the
// partial query makes copies of each record.
func (g *grouping) findValues() error {
	lists := false
	for _, a := range g.aggregates {
		switch {
		case !a.isDistinct():
			lists = lists || a.combinesList()
		case !distinctable[a.name] || len(a.args) != 1, a.filter != "" && a.value().hasArray():
			return unsplittable(a.name + " of distinct values needs all records at once")
		case !slices.Contains(g.values, a.value()):
			g.values = append(g.values, a.value())
		}
	}
	mayCopy := g.mayCopy()
	if len(g.values) > 1 && !mayCopy {
		return unsplittable("distinct values of several expressions need all records at once")
	}
	g.copies = mayCopy && (len(g.values) > 1 || lists)
	return nil
}

// mayCopy reports whether the partial query may make one copy of each record per DISTINCT argument. Copies are
// used only if the merge removes duplicates in a separate step (see countsApart). Otherwise they would only add
// work.
func (g *grouping) mayCopy() bool {
	// WHERE must keep or drop all copies of a record together. That isn't guaranteed if it has a star, which would
	// include the copy's number, or if random() is evaluated for each copy separately.
	copiesDiffer := contains(g.spot.target["where_clause"], isClass("STAR")) || anywhere(g.spot.target, isVolatile)
	return g.countsApart() && !copiesDiffer && !slices.ContainsFunc(g.values, distinctValue.hasArray)
}

// countsApart reports whether the merge removes duplicate values in a separate subquery before it aggregates them.
// The subquery can be divided among batches by those values. That is the only way to divide an aggregate that has
// no grouping keys.
func (g *grouping) countsApart() bool {
	// An incremental job with several DISTINCT arguments needs the subquery, because its state can hold their
	// values only as copied records.
	if g.in.Grows && len(g.values) > 1 {
		return g.sets == nil
	}
	if len(g.values) == 0 || g.relations == nil {
		return false
	}
	return len(g.keys) == 0 || g.spot.largeGroups
}

// valueName returns the name of the column that holds v in the partials.
func (g *grouping) valueName(v distinctValue) string {
	// In an incremental job, give each value its own column. Values of the same type can't share a column, because
	// their types may differ in a later run.
	if g.in.Grows {
		return fmt.Sprint("__d", slices.Index(g.values, v))
	}
	return fmt.Sprint("__d", slices.IndexFunc(g.values, func(other distinctValue) bool { return other.typ == v.typ }))
}

// valueNames returns the names of the partials' key columns that hold the distinct values.
func (g *grouping) valueNames() (names []string) {
	for _, v := range g.values {
		if name := g.valueName(v); !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	if g.copies {
		names = append(names, copyName)
	}
	return names
}

// takeDistinct splits an aggregate with DISTINCT. The aggregate runs entirely in the merge, over the distinct
// values that the partials hold.
func (g *grouping) takeDistinct(a *aggregate, index int) {
	argument := g.valueName(a.value())
	if g.copies {
		argument = fmt.Sprintf("CASE WHEN %s = %d THEN %s END", copyName, slices.Index(g.values, a.value())+1, argument)
	}
	if !g.countsApart() {
		argument = "DISTINCT " + argument
	}
	a.final = fmt.Sprintf("__v%d", index)
	g.merged = append(g.merged, fmt.Sprintf("%s(%s) AS %s", a.name, argument, a.final))
}

// valueItems returns the select items with which the partial query computes the columns of valueNames.
func (g *grouping) valueItems() (items []string) {
	for _, name := range g.valueNames() {
		var cases []string
		for i, v := range g.values {
			if g.valueName(v) == name {
				cases = append(cases, fmt.Sprintf("WHEN %d THEN %s", i+1, v.sql))
			}
		}
		switch {
		case !g.copies:
			items = append(items, g.values[0].sql+" AS "+name)
		case name == copyName:
			items = append(items, name)
		default:
			items = append(items, fmt.Sprintf("CASE %s %s END AS %s", copyName, strings.Join(cases, " "), name))
		}
	}
	return items
}

// copyRecords makes the partial query see several numbered copies of each record, by cross-joining its FROM clause
// with a range of numbers.
func (g *grouping) copyRecords(ctx context.Context, partial node) error {
	first := 1
	if len(g.parts.list) > 0 {
		first = 0
	}
	copied, err := parseOne(ctx, g.q, fmt.Sprintf("FROM records CROSS JOIN range(%d, %d) AS __copies(%s)", first, len(g.values)+1, copyName))
	if err != nil {
		return err
	}
	join := child(copied, "from_table")
	join["left"], partial["from_table"] = partial["from_table"], join
	return nil
}
