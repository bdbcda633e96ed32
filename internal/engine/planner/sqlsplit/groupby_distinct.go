package sqlsplit

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// For an aggregate such as count(DISTINCT x), the partial query groups by x as an additional key, and the merge counts
// the values. If the partial query grouped by several such arguments at once, it would need a row for each combination
// of their values. So it replicates each record instead: copy i holds only argument i, and copy 0 feeds the other
// aggregates. Arguments of the same type share a column.
//
// For example, for count(DISTINCT a), count(DISTINCT b) and sum(c), a record becomes three rows: copy 0 adds c to the
// sum, copy 1 has a in the column __d0, and copy 2 has b in that column.

// replicaIndexColumn is the name of the column that numbers the copies of a record.
const replicaIndexColumn = "__copy"

// distinctArgument is the argument of an aggregate with DISTINCT, such as x in count(DISTINCT x). The partials hold
// its distinct values.
type distinctArgument struct{ sql, typ string }

var fixedSizeArrayPattern = regexp.MustCompile(`\[\d+\]`)

// hasFixedSizeArray reports whether a value has an array of a fixed size, which DuckDB's CASE can't return.
func (a distinctArgument) hasFixedSizeArray() bool { return fixedSizeArrayPattern.MatchString(a.typ) }

func isDistinctCall(n node) bool { return n["distinct"] == true }

// needsDistinctValues reports whether an aggregate needs the distinct values of its argument.
func (a *aggregateCall) needsDistinctValues() bool {
	return isDistinctCall(a.node) && !idempotentAggregates[a.name]
}

// distinctArgument returns the aggregate's argument. If the aggregate has a FILTER, the result is NULL for the rows
// that the filter rejects.
func (a *aggregateCall) distinctArgument() distinctArgument {
	if a.filter == "" {
		return distinctArgument{a.args[0], a.argType}
	}
	return distinctArgument{fmt.Sprintf("CASE WHEN %s THEN %s END", a.filter, a.args[0]), a.argType}
}

// collectDistinctArgs collects the arguments of the aggregates with DISTINCT in g.distinctArgs. It also decides whether
// the partial query makes copies of each record.
func (g *groupBySplitter) collectDistinctArgs() error {
	hasListState := false
	for _, a := range g.aggregates {
		switch {
		case !a.needsDistinctValues():
			hasListState = hasListState || a.combinesViaList()
		case !splittableWithDistinct[a.name] || len(a.args) != 1,
			a.filter != "" && a.distinctArgument().hasFixedSizeArray(): // a filter needs a CASE
			return unsplittableError(a.name + " of distinct values needs all records at once")
		case !slices.Contains(g.distinctArgs, a.distinctArgument()):
			g.distinctArgs = append(g.distinctArgs, a.distinctArgument())
		}
	}

	mayCopy := g.mayReplicateRecords()
	if len(g.distinctArgs) > 1 && !mayCopy {
		return unsplittableError("distinct values of several expressions need all records at once")
	}
	// Without copies, an aggregate that collects its states in a list would have one state per distinct value.
	g.replicatesRecords = mayCopy && (len(g.distinctArgs) > 1 || hasListState)
	return nil
}

// mayReplicateRecords reports whether the partial query may make one copy of each record per DISTINCT argument. Copies
// are used only if the merge removes duplicates in a separate step (see deduplicatesInSubquery). Otherwise they would
// only add work.
func (g *groupBySplitter) mayReplicateRecords() bool {
	// WHERE must keep or drop all copies of a record together. That isn't guaranteed if it has a star, which would
	// include the copy's number, or if random() is evaluated for each copy separately.
	copiesDiffer := anyOutsideSubqueries(g.point.selectNode["where_clause"], isClass("STAR")) || anyNode(g.point.selectNode, isVolatile)
	return g.deduplicatesInSubquery() && !copiesDiffer && !slices.ContainsFunc(g.distinctArgs, distinctArgument.hasFixedSizeArray)
}

// deduplicatesInSubquery reports whether the merge removes duplicate values in a separate subquery before it aggregates
// them. The subquery can be divided among batches by those values. That is the only way to divide an aggregate that has
// no grouping keys.
func (g *groupBySplitter) deduplicatesInSubquery() bool {
	// An incremental job with several DISTINCT arguments needs the subquery, because its state can hold their
	// values only as copied records.
	if g.input.IsIncremental && len(g.distinctArgs) > 1 {
		return g.groupingSets == nil
	}
	if len(g.distinctArgs) == 0 || g.relationsByName == nil { // only Distribute sets relationsByName
		return false
	}
	return len(g.keys) == 0 || g.point.mergeMayBeLarge
}

// distinctColumnName returns the name of the column that holds v in the partials.
func (g *groupBySplitter) distinctColumnName(v distinctArgument) string {
	// In an incremental job, give each value its own column. Values of the same type can't share a column, because
	// their types may differ in a later run.
	if g.input.IsIncremental {
		return fmt.Sprint("__d", slices.Index(g.distinctArgs, v))
	}
	return fmt.Sprint("__d", slices.IndexFunc(g.distinctArgs, func(other distinctArgument) bool { return other.typ == v.typ }))
}

// distinctColumnNames returns the names of the partials' key columns that hold the distinct values.
func (g *groupBySplitter) distinctColumnNames() (names []string) {
	for _, v := range g.distinctArgs {
		if name := g.distinctColumnName(v); !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	if g.replicatesRecords {
		names = append(names, replicaIndexColumn)
	}
	return names
}

// addDistinctAggregate splits an aggregate with DISTINCT. The aggregate runs entirely in the merge, over the distinct
// values that the partials hold.
func (g *groupBySplitter) addDistinctAggregate(a *aggregateCall, index int) {
	argument := g.distinctColumnName(a.distinctArgument())
	if g.replicatesRecords {
		copyIndex := slices.Index(g.distinctArgs, a.distinctArgument()) + 1
		argument = fmt.Sprintf("CASE WHEN %s = %d THEN %s END", replicaIndexColumn, copyIndex, argument)
	}
	if !g.deduplicatesInSubquery() {
		argument = "DISTINCT " + argument
	}
	a.finalExpr = fmt.Sprintf("__v%d", index)
	g.distinctMergeItems = append(g.distinctMergeItems, fmt.Sprintf("%s(%s) AS %s", a.name, argument, a.finalExpr))
}

// distinctSelectItems returns the select items with which the partial query computes the columns of
// distinctColumnNames.
func (g *groupBySplitter) distinctSelectItems() (items []string) {
	for _, name := range g.distinctColumnNames() {
		var cases []string
		for i, v := range g.distinctArgs {
			if g.distinctColumnName(v) == name {
				cases = append(cases, fmt.Sprintf("WHEN %d THEN %s", i+1, v.sql))
			}
		}

		switch {
		case !g.replicatesRecords:
			items = append(items, g.distinctArgs[0].sql+" AS "+name)
		case name == replicaIndexColumn:
			items = append(items, name)
		default:
			items = append(items, fmt.Sprintf("CASE %s %s END AS %s", replicaIndexColumn, strings.Join(cases, " "), name))
		}
	}
	return items
}

// replicateRecords makes the partial query see several numbered copies of each record, by cross-joining its FROM clause
// with a range of numbers.
func (g *groupBySplitter) replicateRecords(ctx context.Context, partial node) error {
	first := 1
	if len(g.partials.columns) > 0 {
		first = 0 // other aggregates need copy 0
	}

	copies := fmt.Sprintf("FROM records CROSS JOIN range(%d, %d) AS __copies(%s)", first, len(g.distinctArgs)+1, replicaIndexColumn)
	copied, err := parseQuery(ctx, g.querier, copies)
	if err != nil {
		return err
	}
	join := child(copied, "from_table")
	join["left"], partial["from_table"] = partial["from_table"], join
	return nil
}
