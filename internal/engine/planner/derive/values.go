package derive

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Partials carry the arguments of aggregates such as count(DISTINCT x) as additional keys. If several such
// arguments were in one row, each combination of their values would need a row. So each record is copied instead:
// copy i has only argument i, and copy 0 feeds the other aggregates. Arguments of the same type share a column.

// copyName is the name of the column that numbers the copies of a record.
const copyName = "__copy"

// distinctValue is an argument whose distinct values the partials carry.
type distinctValue struct{ sql, typ string }

var arraySize = regexp.MustCompile(`\[\d+\]`)

// hasArray reports whether a value has an array of a fixed size, which DuckDB's CASE can't return.
func (v distinctValue) hasArray() bool { return arraySize.MatchString(v.typ) }

func isDistinctCall(n node) bool { return n["distinct"] == true }

// isDistinct reports whether an aggregate needs the distinct values of its argument.
func (a *aggregate) isDistinct() bool { return isDistinctCall(a.node) && !idempotent[a.name] }

// value returns the aggregate's argument, which is NULL in the rows that its filter drops.
func (a *aggregate) value() distinctValue {
	if a.filter == "" {
		return distinctValue{a.args[0], a.argType}
	}
	return distinctValue{fmt.Sprintf("CASE WHEN %s THEN %s END", a.filter, a.args[0]), a.argType}
}

// findValues collects the distinct arguments, and decides whether records are copied.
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

// mayCopy reports whether records can be copied. Without an exchange by values, copies only add work.
func (g *grouping) mayCopy() bool {
	// The copies must all pass or all fail WHERE. But a star there would see the copy's number, and random() would
	// be evaluated for each copy separately.
	copiesDiffer := contains(g.spot.target["where_clause"], isClass("STAR")) || anywhere(g.spot.target, isVolatile)
	return g.countsApart() && !copiesDiffer && !slices.ContainsFunc(g.values, distinctValue.hasArray)
}

// countsApart reports whether the merge removes duplicate values in a separate subquery. That subquery can be
// divided among batches by these values. An aggregate without keys could not be divided otherwise.
func (g *grouping) countsApart() bool {
	// Several distinct values can be carried from run to run only as copies.
	if g.in.Grows && len(g.values) > 1 {
		return g.sets == nil
	}
	if len(g.values) == 0 || g.relations == nil {
		return false
	}
	return len(g.keys) == 0 || g.spot.largeGroups
}

// valueName returns the name of the partials' column for a value.
func (g *grouping) valueName(v distinctValue) string {
	// Don't share columns by type, because the types may differ in a later run.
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

// takeDistinct makes an aggregate run in the merge, over the values that the partials carry.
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

// valueItems returns the partial's select items for the columns of valueNames.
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

// copyRecords joins the partial's FROM with the numbers of the copies.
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
