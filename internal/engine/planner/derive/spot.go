package derive

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
)

// spot is the SELECT that is split: the outermost one whose FROM treats each row of input separately.
type spot struct {
	target node
	// outside are the WITH queries around the target that it needs, in order.
	outside []node
	// absorbed are the WITH queries that went into the target.
	absorbed map[string]bool
	// root means that the target is the whole query.
	root bool
}

// unsplittable is the reason why a query runs as one batch.
type unsplittable string

func (u unsplittable) Error() string { return string(u) }

// errMisplaced is for input in a recursive query, or outside a FROM.
const errMisplaced = unsplittable("input is read in a place that is not understood")

// findSpot finds the SELECT to split. It starts at input, and climbs through the subqueries and WITH
// queries that only filter and project.
func (d *deriver) findSpot(root node) (*spot, error) {
	ctes := cteNames(root)
	for _, name := range slices.Sorted(maps.Keys(ctes)) {
		if ctes[name] > 1 {
			return nil, unsplittable("two WITH queries are named " + name)
		}
	}
	from, s := find(root, isData)[0], &spot{absorbed: map[string]bool{}}
	if from.within("SHOW_REF") {
		return nil, unsplittable("SUMMARIZE needs all records at once")
	}
	for from != nil {
		if from.within("RECURSIVE_CTE_NODE") {
			return nil, errMisplaced
		}
		at, err := selectOver(from)
		if err != nil {
			return nil, err
		}
		s.target, s.root, from = at.node, at.parent == nil, nil
		if d.rowwise(at.node) && at.key == "node" {
			from = s.climb(root, at.parent)
		}
	}
	s.outside = s.needed(root)
	return s, nil
}

// selectOver returns the SELECT whose FROM has a table or a subquery. It fails unless that FROM
// treats each of its rows separately.
func selectOver(table *place) (*place, error) {
	var outermost error
	for at, side := table, ""; at.parent != nil; at, side = at.parent, at.key {
		outermost = cmp.Or(checkRelation(at.node, side), outermost)
		if kind(at.parent.node) == "SELECT_NODE" {
			if at.key != "from_table" {
				break
			}
			return at.parent, outermost
		}
	}
	return nil, errMisplaced
}

// checkRelation checks that a part of a FROM treats each row of one side separately. The side is
// empty for the table itself.
func checkRelation(n node, side string) error {
	switch {
	case n["sample"] != nil:
		return unsplittable("a sample is drawn from all records at once")
	case side == "":
		return nil
	case kind(n) != "JOIN":
		return unsplittable("input is read through " + lower(n, "type"))
	case !slices.Contains([]string{"REGULAR", "CROSS", "NATURAL"}, text(n, "ref_type")):
		return unsplittable("a join that looks at the order of the rows needs all records at once")
	case !slices.Contains(rowwiseJoins[side], text(n, "join_type")) && text(n, "join_type") != "INNER":
		return unsplittable("a join that keeps rows of the other side needs all records at once")
	}
	return nil
}

// rowwiseJoins are the types of joins that treat the rows of only one side separately.
var rowwiseJoins = map[string][]string{"left": {"LEFT", "SEMI", "ANTI"}, "right": {"RIGHT"}}

// climb returns the place in a FROM that reads a statement: its subquery, or the only use of its WITH
// query. It returns nil if there is no such place.
func (s *spot) climb(root node, statement *place) *place {
	holder := statement.parent
	if kind(holder.node) == "SUBQUERY" && class(holder.node) == "" {
		return holder
	}
	if statement.key != "query" {
		return nil
	}
	name := lower(holder.parent.node, "key")
	readers := find(root, func(n node) bool { return isTable(n) && tableName(n) == name })
	if len(readers) != 1 {
		return nil
	}
	if _, err := selectOver(readers[0]); err != nil {
		return nil
	}
	s.absorbed[name] = true
	return readers[0]
}

// needed returns the outer WITH queries that the target reads, in order.
func (s *spot) needed(root node) []node {
	var entries []node
	walk(root, func(n node) bool {
		if sameNode(n, s.target) {
			return false
		}
		entries = append(entries, withQueries(n)...)
		return true
	})
	unread := map[string]node{}
	for _, e := range entries {
		unread[lower(e, "key")] = e
	}
	for queue := []node{s.target}; len(queue) > 0; queue = queue[1:] {
		for n := range objects(queue[0]) {
			if e := unread[tableName(n)]; isTable(n) && e != nil {
				queue = append(queue, e)
				delete(unread, tableName(n))
			}
		}
	}
	return slices.DeleteFunc(entries, func(e node) bool { return unread[lower(e, "key")] != nil })
}

// sameNode reports whether a and b are the same object.
func sameNode(a, b node) bool {
	return reflect.ValueOf(a).Pointer() == reflect.ValueOf(b).Pointer()
}

// alone returns a copy of the target as a query of its own.
func (s *spot) alone() node { return prependWith(copyOf(s.target), s.outside) }

// forget removes the WITH queries that went into the target.
func (s *spot) forget(root node) {
	for n := range objects(root) {
		if ctes := child(n, "cte_map"); ctes != nil {
			ctes["map"] = slices.DeleteFunc(list(ctes, "map"), func(e any) bool { return s.absorbed[lower(e.(node), "key")] })
		}
	}
}
