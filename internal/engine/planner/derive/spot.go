package derive

import (
	"cmp"
	"context"
	"maps"
	"reflect"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// spot describes the SELECT within a query that is split into a partial query and a merge. That SELECT is called
// the target.
type spot struct {
	target node
	// outside lists the WITH queries that the target reads but that are defined outside it, in order of
	// definition.
	outside []node
	// absorbed are the WITH queries that became part of the target.
	absorbed []string
	// root means that the target is the whole query.
	root bool
	// largeGroups means that the merge may be too large for one batch, because of aggregates with DISTINCT or
	// because of grouping sets.
	largeGroups bool
	// plan is the bound plan of the target as a standalone query, and bound is the target's SELECT in that plan.
	plan  *bound.Plan
	bound *bound.Select
}

// rootSpot returns a spot whose target is the whole query.
func rootSpot(query node, plan *bound.Plan) *spot {
	return &spot{target: query, root: true, plan: plan, bound: plan.Select()}
}

// errMisplaced is returned if `input` is read in a recursive query, or outside a FROM.
const errMisplaced = unsplittable("input is read in a place that is not understood")

// findSpot finds the SELECT to split. It starts at `input` and moves outwards, through subqueries in FROM and
// through WITH queries. It returns the first SELECT that combines rows, for example by aggregating or sorting. If
// there is none, it returns the last SELECT that it reaches. The plan argument is the whole query's plan, or nil
// if that plan is not understood.
func (d *deriver) findSpot(ctx context.Context, root node, plan *bound.Plan) (*spot, error) {
	from := find(root, isData)[0]
	if err := checkPlace(root, from); err != nil {
		return nil, err
	}
	var with *spot // the WITH query that `from` reads; nil for a table or a subquery
	var absorbed []string
	for {
		at := selectOf(from)
		if at == nil {
			return nil, errMisplaced
		}
		s := &spot{target: at.node, outside: neededBy(at), absorbed: absorbed, root: at.parent == nil}
		rowwise, err := d.bindSpot(ctx, s, plan)
		if s.plan != nil && !rowwise {
			if err != nil && with != nil && !s.bound.Windows {
				// This SELECT can't be split. Split the WITH query that it reads instead, so that the batches at
				// least filter the rows.
				return with, nil
			}
			return s, err
		}
		var name string
		from, name = readerOf(root, at)
		if from == nil {
			return s, err
		}
		with = nil
		if name != "" {
			absorbed = append(slices.Clip(absorbed), name)
			if err == nil {
				with = s
			}
		}
	}
}

// checkPlace returns an error if no part of the query can be cut out as standalone SQL.
func checkPlace(root node, input *place) error {
	ctes := cteNames(root)
	for _, name := range slices.Sorted(maps.Keys(ctes)) {
		if ctes[name] > 1 {
			return unsplittable("two WITH queries are named " + name)
		}
	}
	switch {
	case input.within("SHOW_REF"):
		return unsplittable("SUMMARIZE needs all records at once")
	case input.within("RECURSIVE_CTE_NODE"):
		return errMisplaced
	}
	return nil
}

// bindSpot binds the target as a standalone query, and stores the plan in s if that succeeds. It reports whether
// the target treats each row of the input separately. The error says why the target can't be split.
func (d *deriver) bindSpot(ctx context.Context, s *spot, whole *bound.Plan) (rowwise bool, err error) {
	alone := s.alone()
	plan := whole
	if !s.root || whole == nil {
		plan, err = d.boundPlan(ctx, alone)
		if plan == nil && !s.root {
			return false, cmp.Or(ctx.Err(), error(unsplittable("its SELECT over input can't stand alone")))
		} else if err != nil {
			return false, err
		}
	}
	s.plan = plan
	s.bound = plan.Select()
	// batches is the part of the plan that each batch would run.
	batches := cmp.Or(s.bound.Records, s.bound.Rows, plan)
	err = because(batches.CheckSplit(inputNumber(alone)))
	return err == nil && batches == plan, err
}

// selectOf returns the SELECT whose FROM clause contains the given table or subquery, or nil if it isn't in a FROM
// clause.
func selectOf(table *place) *place {
	for at := table; at.parent != nil; at = at.parent {
		if kind(at.parent.node) == "SELECT_NODE" {
			if at.key != "from_table" {
				return nil
			}
			return at.parent
		}
	}
	return nil
}

// readerOf returns the entry of a FROM clause that reads the given SELECT, or nil if there is none. If the SELECT
// is a subquery in FROM, the entry is that subquery. If it is a WITH query with exactly one reference, the entry
// is that reference, and the second result is the WITH query's name.
func readerOf(root node, query *place) (reader *place, with string) {
	if query.key != "node" {
		return nil, ""
	}
	statement := query.parent
	if holder := statement.parent; kind(holder.node) == "SUBQUERY" && class(holder.node) == "" {
		return holder, ""
	} else if statement.key != "query" {
		return nil, ""
	}
	name := lower(statement.parent.parent.node, "key")
	readers := find(root, func(n node) bool { return isTable(n) && tableName(n) == name })
	if len(readers) != 1 || selectOf(readers[0]) == nil {
		return nil, ""
	}
	return readers[0], name
}

// neededBy returns the outer WITH queries that a query reads, in order.
func neededBy(query *place) []node {
	var entries []node // the WITH queries in scope
	// inside is the latest WITH query that the walk has passed on its way up the tree. A WITH query can see only
	// the entries that precede it in its WITH clause.
	var inside node
	for at := query.parent; at != nil; at = at.parent {
		if at.key == "map" {
			inside = at.node
		}
		own := withQueries(at.node)
		if i := slices.IndexFunc(own, func(e node) bool { return sameNode(e, inside) }); i >= 0 {
			own = own[:i]
		}
		entries = append(own, entries...)
	}
	readers := []any{query.node}
	for _, e := range slices.Backward(entries) {
		if anywhere(readers, func(n node) bool { return isTable(n) && tableName(n) == lower(e, "key") }) {
			readers = append(readers, e)
		}
	}
	return slices.DeleteFunc(entries, func(e node) bool {
		return !slices.ContainsFunc(readers, func(r any) bool { return sameNode(r.(node), e) })
	})
}

// sameNode reports whether a and b are the same object.
func sameNode(a, b node) bool {
	return reflect.ValueOf(a).Pointer() == reflect.ValueOf(b).Pointer()
}

// alone returns a copy of the target as a standalone query, including the WITH queries that it needs.
func (s *spot) alone() node { return prependWith(copyOf(s.target), s.outside) }

// forget removes the WITH queries that became part of the target.
func (s *spot) forget(root node) {
	for n := range objects(root) {
		if ctes := child(n, "cte_map"); ctes != nil {
			ctes["map"] = slices.DeleteFunc(list(ctes, "map"), func(e any) bool { return slices.Contains(s.absorbed, lower(e.(node), "key")) })
		}
	}
}
