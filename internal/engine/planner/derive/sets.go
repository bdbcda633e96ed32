package derive

import (
	"fmt"
	"slices"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The grouping sets of ROLLUP and CUBE have no key in common, so their merge can't be divided by a key. To get
// around that, a large merge copies each partial row once per set, with NULL for the keys that are not in the set.
// The merge is then a plain GROUP BY over the copies, which can be divided.

// setName is the name of the column that says which grouping set a copied row belongs to. Sets are numbered from
// 1.
const setName = "__set"

// hasArray reports whether a column has a fixed-size array, which DuckDB's CASE can't return.
func hasArray(c *workpb.Column) bool { return arraySize.MatchString(c.GetType()) }

// copiesSets reports whether the merge copies rows instead of using GROUPING SETS.
func (g *grouping) copiesSets() bool { return g.sets != nil && g.spot.largeGroups }

// mergeSets returns the query that merges the partials for all grouping sets by copying rows. It selects the keys,
// the combined aggregate states and the values of the GROUPING calls.
func (g *grouping) mergeSets(partials string, keys []*workpb.Column) string {
	var keyed [][]int
	var queries []string
	for _, set := range g.sets {
		if len(set) > 0 {
			keyed = append(keyed, set)
		} else {
			queries = append(queries, g.mergeTotal(partials, keys))
		}
	}
	return strings.Join(append([]string{g.mergeCopies(partials, keyed)}, queries...), " UNION ALL ")
}

// mergeCopies returns the query that merges the partials for the non-empty grouping sets.
func (g *grouping) mergeCopies(partials string, sets [][]int) string {
	var keys, masked []string
	for i := range g.keys {
		keys = append(keys, keyName(i))
		masked = append(masked, fmt.Sprintf("CASE WHEN %s = 0 THEN %s END AS %[2]s", groupingValue([]int{i}, sets, setName), keyName(i)))
	}
	copies := fmt.Sprintf("(SELECT * REPLACE (%s) FROM %s CROSS JOIN range(1, %d) AS __sets(%s))",
		strings.Join(masked, ", "), partials, len(sets)+1, setName)
	by := append([]string{setName}, keys...)
	return g.combined(g.withoutRepeats(copies, by), keys, g.mergedIn(sets, setName)) + " GROUP BY " + strings.Join(by, ", ")
}

// mergeTotal returns the query that merges the partials for the empty grouping set. It outputs one row, the grand
// total, even if there are no records.
func (g *grouping) mergeTotal(partials string, keys []*workpb.Column) string {
	var nulls []string
	for i, c := range keys {
		nulls = append(nulls, fmt.Sprintf("CAST(NULL AS %s) AS %s", c.GetType(), keyName(i)))
	}
	return g.combined(g.withoutRepeats(partials, nil), nulls, g.mergedIn([][]int{nil}, "1"))
}

// mergedIn returns the merge's select items for aggregates with DISTINCT and for GROUPING calls. The number
// argument is an SQL expression that gives the position of a row's grouping set in sets, counted from 1.
func (g *grouping) mergedIn(sets [][]int, number string) []string {
	items := slices.Clone(g.merged)
	for i, arguments := range g.groupings {
		items = append(items, groupingValue(arguments, sets, number)+" AS "+groupingName(i))
	}
	return items
}

// groupingValue returns an SQL expression for the value of GROUPING(keys). The number argument is an SQL
// expression that gives the position of a row's grouping set in sets, counted from 1.
func groupingValue(keys []int, sets [][]int, number string) string {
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
