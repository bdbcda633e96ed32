package sqlsplit

import (
	"fmt"
	"slices"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The grouping sets of ROLLUP and CUBE have no key in common, so their merge can't be divided by a key. To get around
// that, a large merge copies each partial row once per set, with NULL for the keys that are not in the set. The merge
// is then a plain GROUP BY over the copies, which can be divided. For example, with ROLLUP (a, b), a partial row
// becomes (1, a, b) and (2, a, NULL), where the first column numbers the set. The empty set, which is the grand total,
// gets a query of its own.

// groupingSetColumn is the name of the column that says which grouping set a copied row belongs to. Sets are numbered
// from 1.
const groupingSetColumn = "__set"

// hasFixedSizeArray reports whether a column has a fixed-size array, which DuckDB's CASE can't return.
func hasFixedSizeArray(c *workpb.Column) bool { return fixedSizeArrayPattern.MatchString(c.GetType()) }

// shouldExpandGroupingSets reports whether the merge copies rows instead of using GROUPING SETS.
func (g *groupBySplitter) shouldExpandGroupingSets() bool {
	return g.groupingSets != nil && g.point.mergeMayBeLarge
}

// mergeGroupingSetsQuery returns the query that merges the partials for all grouping sets by copying rows. It selects
// the keys, the combined aggregate states and the values of the GROUPING calls.
func (g *groupBySplitter) mergeGroupingSetsQuery(partials string, keys []*workpb.Column) string {
	var keyed [][]int
	var queries []string
	for _, set := range g.groupingSets {
		if len(set) > 0 {
			keyed = append(keyed, set)
		} else {
			queries = append(queries, g.mergeGrandTotalQuery(partials, keys))
		}
	}
	return strings.Join(append([]string{g.mergeNonEmptySetsQuery(partials, keyed)}, queries...), " UNION ALL ")
}

// mergeNonEmptySetsQuery returns the query that merges the partials for the non-empty grouping sets.
func (g *groupBySplitter) mergeNonEmptySetsQuery(partials string, sets [][]int) string {
	// Replace each key by NULL in the copies for the sets that lack it.
	var keys, masked []string
	for i := range g.keys {
		keys = append(keys, keyColumnName(i))
		isAbsent := groupingBitmaskExpr([]int{i}, sets, groupingSetColumn)
		masked = append(masked, fmt.Sprintf("CASE WHEN %s = 0 THEN %s END AS %[2]s", isAbsent, keyColumnName(i)))
	}
	copies := fmt.Sprintf("(SELECT * REPLACE (%s) FROM %s CROSS JOIN range(1, %d) AS __sets(%s))",
		strings.Join(masked, ", "), partials, len(sets)+1, groupingSetColumn)

	by := append([]string{groupingSetColumn}, keys...)
	combined := g.combineStatesQuery(g.deduplicatedPartials(copies, by), keys, g.distinctAndGroupingItems(sets, groupingSetColumn))
	return combined + " GROUP BY " + strings.Join(by, ", ")
}

// mergeGrandTotalQuery returns the query that merges the partials for the empty grouping set. It outputs one row, the
// grand total, even if there are no records.
func (g *groupBySplitter) mergeGrandTotalQuery(partials string, keys []*workpb.Column) string {
	var nulls []string
	for i, c := range keys {
		nulls = append(nulls, fmt.Sprintf("CAST(NULL AS %s) AS %s", c.GetType(), keyColumnName(i)))
	}
	return g.combineStatesQuery(g.deduplicatedPartials(partials, nil), nulls, g.distinctAndGroupingItems([][]int{nil}, "1"))
}

// distinctAndGroupingItems returns the merge's select items for aggregates with DISTINCT and for GROUPING calls. The
// number argument is an SQL expression that gives the position of a row's grouping set in sets, counted from 1.
func (g *groupBySplitter) distinctAndGroupingItems(sets [][]int, number string) []string {
	items := slices.Clone(g.distinctMergeItems)
	for i, arguments := range g.groupingCallArgs {
		items = append(items, groupingBitmaskExpr(arguments, sets, number)+" AS "+groupingCallColumnName(i))
	}
	return items
}

// groupingBitmaskExpr returns an SQL expression for the value of GROUPING(keys), which has a 1 bit for each key that
// the row's set lacks, with the first key as the highest bit. The number argument is an SQL expression that gives the
// position of a row's grouping set in sets, counted from 1.
func groupingBitmaskExpr(keys []int, sets [][]int, number string) string {
	values := make([]string, len(sets))
	for i, set := range sets {
		var bits int64
		for _, key := range keys {
			bits <<= 1
			if !slices.Contains(set, key) {
				bits++
			}
		}
		values[i] = fmt.Sprint(bits)
	}
	return fmt.Sprintf("CAST([%s][%s] AS BIGINT)", strings.Join(values, ", "), number)
}
