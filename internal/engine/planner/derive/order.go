package derive

import (
	"cmp"
	"slices"
)

// This file orders joins greedily, without statistics. A join on a key with few distinct values may multiply the
// rows, so it should come late. A key can't have more values than the smaller of the two tables has rows, so that
// row count is the join's weight. Only the joins in a maximum spanning tree are considered. Among them, the join
// with the smallest result goes first.

// filterShare is the fraction of a table's rows that its conditions are assumed to keep. It affects only the order
// of joins. The decision to broadcast never relies on it.
const filterShare = 0.2

// edge is an equality between two tables of a SELECT.
type edge struct {
	tables [2]string
	keys   [2]string // the canonical texts of both sides
	// fewer and more are the heights (see heightOf) of the two tables that the compared values come from. The
	// smaller height is in fewer.
	fewer, more int64
}

// joinGraph holds the joins between the tables of a SELECT, and size estimates for these tables.
type joinGraph struct {
	*joined
	tree   []edge
	large  map[string]bool
	height map[string]int64
	share  map[string]float64 // the fraction of each table's rows that pass its filters
}

// heightOf returns a query's height: the size of one column of its longest table. The height is a proxy for the
// number of rows.
func (s *spreader) heightOf(query node) (height int64) {
	for _, t := range tablesBelow(query) {
		height = max(height, s.relations[tableName(t)].sizeOf(nil))
	}
	return height
}

// originOf returns the height of the table from which an expression's values come.
func (s *spreader) originOf(j *joined, e node) (height int64) {
	for n := range objects(e) {
		ref := j.refs[j.tableOf(n)]
		for _, t := range tablesBelow(ref) {
			height = max(height, cmp.Or(s.relations[tableName(t)].origins[fold(names(n)[1])], s.heightOf(t)))
		}
	}
	return height
}

// graphOf builds the joinGraph of a SELECT. The bytes argument has each table's size, by table number. The
// smallest tables count as small enough to broadcast, as long as their total size is within limit. The other
// tables are marked as large.
func (s *spreader) graphOf(j *joined, bytes []int64, limit int64) *joinGraph {
	g := &joinGraph{j, s.spanningTree(j), map[string]bool{}, map[string]int64{}, map[string]float64{}}
	sizes := map[string]int64{}
	for name, ref := range j.refs {
		g.height[name] = s.heightOf(ref)
		g.share[name] = 1
		for _, t := range tablesBelow(ref) {
			sizes[name] += bytes[number(t[tableNumber])]
			g.share[name] *= cmp.Or(s.relations[tableName(t)].share, 1)
		}
		filters := func(c node) bool { return j.isOver(c, []string{name}) && !s.readsLarge(c) }
		if slices.ContainsFunc(whereOf(j.query), filters) || anywhere(ref, func(n node) bool { return n["where_clause"] != nil }) {
			g.share[name] *= filterShare
		}
	}
	for _, name := range slices.SortedStableFunc(
		slices.Values(j.tables), func(a, b string) int { return cmp.Compare(sizes[a], sizes[b]) },
	) {
		limit -= sizes[name]
		g.large[name] = limit < 0
	}
	return g
}

// spanningTree returns a maximum spanning tree of a SELECT's tables. The edges are join equalities, and keys with
// more distinct values are preferred.
func (s *spreader) spanningTree(j *joined) (tree []edge) {
	conditions := whereOf(j.query)
	walk(j.query["from_table"], func(n node) bool {
		conditions = append(conditions, conjuncts(child(n, "condition"))...)
		return kind(n) == "JOIN"
	})
	var edges []edge
	for _, c := range equalitiesIn(conjunction(conditions)) {
		left := child(c, "left")
		right := child(c, "right")
		if a, b := j.named(left), j.named(right); len(a) == 1 && len(b) == 1 {
			l := s.originOf(j, left)
			r := s.originOf(j, right)
			edges = append(edges, edge{[2]string{a[0], b[0]}, [2]string{canonical(left), canonical(right)}, min(l, r), max(l, r)})
		}
	}
	slices.SortStableFunc(edges, func(a, b edge) int { return cmp.Or(cmp.Compare(b.fewer, a.fewer), cmp.Compare(b.more, a.more)) })
	for _, e := range edges {
		if !slices.Contains(reached(tree, e.tables[:1], func(string) bool { return true }), e.tables[1]) {
			tree = append(tree, e)
		}
	}
	return tree
}

// equalitiesIn returns the equalities that must hold if a condition is true. It skips equalities that contain a
// subquery.
func equalitiesIn(condition node) (found []node) {
	if isEquality(condition) && !anywhere(condition, isClass("SUBQUERY")) {
		return []node{condition}
	} else if class(condition) != "CONJUNCTION" {
		return nil
	}
	for i, part := range nodes(condition, "children") {
		own := equalitiesIn(part)
		if i == 0 || kind(condition) == "CONJUNCTION_AND" {
			found = append(found, own...)
			continue
		}
		found = slices.DeleteFunc(found, func(a node) bool {
			return !slices.ContainsFunc(own, func(b node) bool { return canonical(a) == canonical(b) })
		})
	}
	return found
}

// reached returns the tables in `from`, plus all tables that can be reached from them along edges, visiting only
// accepted tables.
func reached(edges []edge, from []string, accept func(table string) bool) []string {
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

// around returns the subjoin that is built around the given large tables. It adds the small tables that filter
// these tables or connect them to other large tables. It also adds the tables that are required by g.needs.
func (g *joinGraph) around(core ...string) subjoin {
	tables := slices.Clone(core)
	small := func(name string) bool { return !g.large[name] }
	for _, name := range reached(g.tree, core, small)[len(core):] {
		branch := reached(g.tree, []string{name}, func(other string) bool { return !slices.Contains(tables, other) })
		if slices.ContainsFunc(branch, func(t string) bool { return g.large[t] || g.share[t] < 1 }) {
			tables = append(tables, name)
		}
	}
	for i := 0; i < len(tables); i++ {
		for _, name := range g.needs[tables[i]] {
			if !slices.Contains(tables, name) {
				tables = append(tables, name)
			}
		}
	}
	return subjoin{tables: slices.DeleteFunc(slices.Clone(g.tables), func(t string) bool { return !slices.Contains(tables, t) })}
}

// estimate returns the height of a subjoin before filtering, and the fraction of its rows that the filters keep.
func (g *joinGraph) estimate(part subjoin) (height int64, share float64) {
	share = 1
	for _, name := range part.tables {
		height = max(height, g.height[name])
		share = share * g.share[name]
	}
	return height, share
}

// subjoins returns the parts of the FROM that could be computed first, best first: large tables with a common key,
// then pairs of tables, then single tables, and finally the sides of outer joins.
func (g *joinGraph) subjoins() (parts []subjoin) {
	isLarge := func(name string) bool { return g.large[name] }
	var pairs []subjoin
	for _, e := range g.tree {
		if isLarge(e.tables[0]) && isLarge(e.tables[1]) {
			sameKey := slices.DeleteFunc(slices.Clone(g.tree), func(other edge) bool {
				return !slices.Contains(e.keys[:], other.keys[0]) && !slices.Contains(e.keys[:], other.keys[1])
			})
			parts = append(parts, g.around(reached(sameKey, e.tables[:], isLarge)...))
			pairs = append(pairs, g.around(e.tables[:]...))
		}
	}
	size := func(part subjoin) float64 {
		height, share := g.estimate(part)
		return float64(height) * share
	}
	slices.SortStableFunc(parts, func(a, b subjoin) int { return cmp.Compare(size(a), size(b)) })
	parts = append(parts, pairs...)
	for _, name := range g.tables {
		if isLarge(name) {
			parts = append(parts, g.around(name))
		}
	}
	return slices.DeleteFunc(append(parts, g.sides...), func(part subjoin) bool {
		return len(part.tables) == len(g.tables) || !slices.ContainsFunc(part.tables, isLarge)
	})
}
