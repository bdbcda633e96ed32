package sqlsplit

import (
	"cmp"
	"slices"
)

// This file orders joins greedily, without statistics. A join on a key with few distinct values may multiply the
// rows, so it should come late. A key can't have more values than the smaller of the two tables has rows, so that
// row count is the join's weight. Only the joins in a maximum spanning tree are considered. Among them, the join
// with the smallest result goes first.
//
// Row counts are unknown, so the size of one column of a table stands in for them. This is called the table's height.

// assumedSelectivity is the fraction of a table's rows that its conditions are assumed to keep. It affects only the
// order of joins. The decision to broadcast never relies on it.
const assumedSelectivity = 0.2

// joinEdge is an equality between two tables of a SELECT.
type joinEdge struct {
	tables [2]string
	keys   [2]string // the canonical texts of both sides
	// smallerSourceBytes and largerSourceBytes are the heights of the two tables that the compared values come from.
	smallerSourceBytes, largerSourceBytes int64
}

// joinGraph holds the joins between the tables of a SELECT, and size estimates for these tables.
type joinGraph struct {
	*joinQuery
	spanningTree       []joinEdge
	isLargeByAlias     map[string]bool
	columnBytesByAlias map[string]int64
	selectivityByAlias map[string]float64 // the fraction of each table's rows that pass its filters
}

// maxColumnBytes returns a query's height: the size of one column of its longest table. The height is a proxy for the
// number of rows.
func (s *stagePlanner) maxColumnBytes(query node) (height int64) {
	for _, t := range allTableRefs(query) {
		height = max(height, s.relationsByName[tableName(t)].estimateColumnBytes(nil))
	}
	return height
}

// sourceColumnBytes returns the height of the table from which an expression's values come.
func (s *stagePlanner) sourceColumnBytes(j *joinQuery, e node) (height int64) {
	for n := range allNodes(e) {
		ref := j.refsByAlias[j.aliasOfColumnRef(n)]
		for _, t := range allTableRefs(ref) {
			// A materialized subjoin remembers the original table of each of its columns.
			original := s.relationsByName[tableName(t)].sourceBytesByColumn[foldCase(columnRefParts(n)[1])]
			height = max(height, cmp.Or(original, s.maxColumnBytes(t)))
		}
	}
	return height
}

// buildJoinGraph builds the joinGraph of a SELECT. The bytes argument has each table's size, by table number. The
// smallest tables count as small enough to broadcast, as long as their total size is within limit. The other
// tables are marked as large.
func (s *stagePlanner) buildJoinGraph(j *joinQuery, bytes []int64, limit int64) *joinGraph {
	g := &joinGraph{j, s.buildJoinSpanningTree(j), map[string]bool{}, map[string]int64{}, map[string]float64{}}
	sizes := map[string]int64{}
	for name, ref := range j.refsByAlias {
		g.columnBytesByAlias[name] = s.maxColumnBytes(ref)
		g.selectivityByAlias[name] = 1
		for _, t := range allTableRefs(ref) {
			sizes[name] += bytes[toInt(t[tableIndexField])]
			g.selectivityByAlias[name] *= cmp.Or(s.relationsByName[tableName(t)].selectivity, 1)
		}

		filters := func(c node) bool { return j.dependsOnlyOn(c, []string{name}) && !s.readsLargeInput(c) }
		hasWhere := func(n node) bool { return n["where_clause"] != nil }
		if slices.ContainsFunc(whereConditions(j.query), filters) || anyNode(ref, hasWhere) {
			g.selectivityByAlias[name] *= assumedSelectivity
		}
	}

	bySize := func(a, b string) int { return cmp.Compare(sizes[a], sizes[b]) }
	for _, name := range slices.SortedStableFunc(slices.Values(j.tableAliases), bySize) {
		limit -= sizes[name]
		g.isLargeByAlias[name] = limit < 0
	}
	return g
}

// buildJoinSpanningTree returns a maximum spanning tree of a SELECT's tables. The edges are join equalities, and keys
// with more distinct values are preferred.
func (s *stagePlanner) buildJoinSpanningTree(j *joinQuery) (tree []joinEdge) {
	conditions := whereConditions(j.query)
	walk(j.query["from_table"], func(n node) bool {
		conditions = append(conditions, conjuncts(child(n, "condition"))...)
		return nodeType(n) == "JOIN"
	})

	var edges []joinEdge
	for _, c := range impliedEqualities(conjunction(conditions)) {
		left := child(c, "left")
		right := child(c, "right")
		if a, b := j.referencedTables(left), j.referencedTables(right); len(a) == 1 && len(b) == 1 {
			l := s.sourceColumnBytes(j, left)
			r := s.sourceColumnBytes(j, right)
			edges = append(edges, joinEdge{
				tables: [2]string{a[0], b[0]}, keys: [2]string{canonicalText(left), canonicalText(right)},
				smallerSourceBytes: min(l, r), largerSourceBytes: max(l, r),
			})
		}
	}

	// This is Kruskal's algorithm: take the edges by descending weight, and skip those that would close a cycle.
	slices.SortStableFunc(edges, func(a, b joinEdge) int {
		return cmp.Or(cmp.Compare(b.smallerSourceBytes, a.smallerSourceBytes), cmp.Compare(b.largerSourceBytes, a.largerSourceBytes))
	})
	for _, e := range edges {
		if !slices.Contains(reachableTables(tree, e.tables[:1], func(string) bool { return true }), e.tables[1]) {
			tree = append(tree, e)
		}
	}
	return tree
}

// impliedEqualities returns the equalities that must hold if a condition is true. It skips equalities that contain a
// subquery.
func impliedEqualities(condition node) (found []node) {
	if isEquality(condition) && !anyNode(condition, isClass("SUBQUERY")) {
		return []node{condition}
	} else if nodeClass(condition) != "CONJUNCTION" {
		return nil
	}

	for i, part := range childNodes(condition, "children") {
		own := impliedEqualities(part)
		if i == 0 || nodeType(condition) == "CONJUNCTION_AND" {
			found = append(found, own...)
			continue
		}
		// An OR implies only the equalities that all of its branches imply.
		found = slices.DeleteFunc(found, func(a node) bool {
			return !slices.ContainsFunc(own, func(b node) bool { return canonicalText(a) == canonicalText(b) })
		})
	}
	return found
}

// reachableTables returns the tables in `from`, plus all tables that can be reached from them along edges, visiting
// only accepted tables.
func reachableTables(edges []joinEdge, from []string, accept func(table string) bool) []string {
	tables := slices.Clone(from)
	for i := 0; i < len(tables); i++ {
		for _, e := range edges {
			if at := slices.Index(e.tables[:], tables[i]); at >= 0 && accept(e.tables[1-at]) && !slices.Contains(tables, e.tables[1-at]) {
				tables = append(tables, e.tables[1-at])
			}
		}
	}
	return tables
}

// subjoinAround returns the subjoin that is built around the given large tables. It adds the small tables that filter
// these tables or connect them to other large tables. It also adds the tables that are required by
// g.prerequisiteTables.
func (g *joinGraph) subjoinAround(core ...string) subjoin {
	tables := slices.Clone(core)
	small := func(name string) bool { return !g.isLargeByAlias[name] }
	for _, name := range reachableTables(g.spanningTree, core, small)[len(core):] {
		branch := reachableTables(g.spanningTree, []string{name}, func(other string) bool { return !slices.Contains(tables, other) })
		if slices.ContainsFunc(branch, func(t string) bool { return g.isLargeByAlias[t] || g.selectivityByAlias[t] < 1 }) {
			tables = append(tables, name)
		}
	}

	for i := 0; i < len(tables); i++ {
		for _, name := range g.prerequisiteTables[tables[i]] {
			if !slices.Contains(tables, name) {
				tables = append(tables, name)
			}
		}
	}

	isLeftOut := func(t string) bool { return !slices.Contains(tables, t) }
	return subjoin{tableAliases: slices.DeleteFunc(slices.Clone(g.tableAliases), isLeftOut)}
}

// estimateSubjoinSize returns the height of a subjoin before filtering, and the fraction of its rows that the filters
// keep.
func (g *joinGraph) estimateSubjoinSize(part subjoin) (height int64, selectivity float64) {
	selectivity = 1
	for _, name := range part.tableAliases {
		height = max(height, g.columnBytesByAlias[name])
		selectivity = selectivity * g.selectivityByAlias[name]
	}
	return height, selectivity
}

// candidateSubjoins returns the parts of the FROM that could be computed first, best first: large tables with a common
// key, then pairs of tables, then single tables, and finally the sides of outer joins.
func (g *joinGraph) candidateSubjoins() (parts []subjoin) {
	isLarge := func(name string) bool { return g.isLargeByAlias[name] }
	var pairs []subjoin
	for _, e := range g.spanningTree {
		if isLarge(e.tables[0]) && isLarge(e.tables[1]) {
			sameKey := slices.DeleteFunc(slices.Clone(g.spanningTree), func(other joinEdge) bool {
				return !slices.Contains(e.keys[:], other.keys[0]) && !slices.Contains(e.keys[:], other.keys[1])
			})
			parts = append(parts, g.subjoinAround(reachableTables(sameKey, e.tables[:], isLarge)...))
			pairs = append(pairs, g.subjoinAround(e.tables[:]...))
		}
	}

	size := func(part subjoin) float64 {
		height, share := g.estimateSubjoinSize(part)
		return float64(height) * share
	}
	slices.SortStableFunc(parts, func(a, b subjoin) int { return cmp.Compare(size(a), size(b)) })
	parts = append(parts, pairs...)
	for _, name := range g.tableAliases {
		if isLarge(name) {
			parts = append(parts, g.subjoinAround(name))
		}
	}

	// A subjoin is useless if it is the whole FROM, or if it has only small tables.
	return slices.DeleteFunc(append(parts, g.nullableSides...), func(part subjoin) bool {
		return len(part.tableAliases) == len(g.tableAliases) || !slices.ContainsFunc(part.tableAliases, isLarge)
	})
}
