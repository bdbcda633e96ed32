package sqlsplit

import (
	"cmp"
	"context"
	"maps"
	"reflect"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// splitPoint describes the SELECT within a query that is split into a partial query and a merge. That SELECT is called
// the target. Everything inside the target runs in the batches, and everything around it in the merge. For example, in
// SELECT max(n) FROM (SELECT k, count(*) AS n FROM input GROUP BY k), the target is the inner SELECT.
type splitPoint struct {
	selectNode node
	// outerCTEs lists the WITH queries that the target reads but that are defined outside it, in order of
	// definition.
	outerCTEs []node
	// absorbedCTENames are the WITH queries that became part of the target.
	absorbedCTENames []string
	// isRoot means that the target is the whole query.
	isRoot bool
	// mergeMayBeLarge means that the merge may be too large for one batch, because of aggregates with DISTINCT or
	// because of grouping sets.
	mergeMayBeLarge bool
	// plan is the bound plan of the target as a standalone query, and boundSelect is the target's SELECT in that plan.
	plan        *logicalplan.Plan
	boundSelect *logicalplan.Select
}

// rootSplitPoint returns a splitPoint whose target is the whole query.
func rootSplitPoint(query node, plan *logicalplan.Plan) *splitPoint {
	return &splitPoint{selectNode: query, isRoot: true, plan: plan, boundSelect: plan.OutermostSelect()}
}

// errUnsupportedInputPosition is returned if `input` is read in a recursive query, or outside a FROM.
const errUnsupportedInputPosition = unsplittableError("input is read in a place that is not understood")

// findSplitPoint finds the SELECT to split. It starts at `input` and moves outwards, through subqueries in FROM and
// through WITH queries. It returns the first SELECT that combines rows, for example by aggregating or sorting. If
// there is none, it returns the last SELECT that it reaches. The plan argument is the whole query's plan, or nil
// if that plan is not understood.
func (sp *splitter) findSplitPoint(ctx context.Context, root node, plan *logicalplan.Plan) (*splitPoint, error) {
	from := findNodes(root, isInputTable)[0]
	if err := checkInputPosition(root, from); err != nil {
		return nil, err
	}

	var with *splitPoint // the WITH query that `from` reads; nil for a table or a subquery
	var absorbed []string
	for {
		at := enclosingSelect(from)
		if at == nil {
			return nil, errUnsupportedInputPosition
		}
		s := &splitPoint{selectNode: at.node, outerCTEs: requiredOuterCTEs(at), absorbedCTENames: absorbed, isRoot: at.parent == nil}
		rowwise, err := sp.bindSplitPoint(ctx, s, plan)
		if s.plan != nil && !rowwise {
			if err != nil && with != nil && !s.boundSelect.HasWindowFunction {
				// This SELECT can't be split. Split the WITH query that it reads instead, so that the batches at
				// least filter the rows.
				return with, nil
			}
			return s, err
		}

		// This SELECT treats rows independently, or doesn't bind alone, so move on to the SELECT that reads it.
		var name string
		from, name = findConsumerRef(root, at)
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

// checkInputPosition returns an error if no part of the query can be cut out as standalone SQL.
func checkInputPosition(root node, input *nodePath) error {
	ctes := countCTENames(root)
	for _, name := range slices.Sorted(maps.Keys(ctes)) {
		if ctes[name] > 1 {
			return unsplittableError("two WITH queries are named " + name)
		}
	}
	switch {
	case input.isInsideNodeType("SHOW_REF"):
		return unsplittableError("SUMMARIZE needs all records at once")
	case input.isInsideNodeType("RECURSIVE_CTE_NODE"):
		return errUnsupportedInputPosition
	}
	return nil
}

// bindSplitPoint binds the target as a standalone query, and stores the plan in s if that succeeds. It reports whether
// the target treats each row of the input separately. The error says why the target can't be split.
func (sp *splitter) bindSplitPoint(ctx context.Context, s *splitPoint, whole *logicalplan.Plan) (rowwise bool, err error) {
	alone := s.standaloneQuery()
	plan := whole
	if !s.isRoot || whole == nil {
		plan, err = sp.boundPlan(ctx, alone)
		if plan == nil && !s.isRoot {
			return false, cmp.Or(ctx.Err(), error(unsplittableError("its SELECT over input can't stand alone")))
		} else if err != nil {
			return false, err
		}
	}

	s.plan = plan
	s.boundSelect = plan.OutermostSelect()
	// batches is the part of the plan that each batch would run.
	batches := cmp.Or(s.boundSelect.AggregateInput, s.boundSelect.ModifierInput, plan)
	err = toUnsplittableError(batches.CheckArbitrarySplit(inputTableIndex(alone)))
	return err == nil && batches == plan, err
}

// enclosingSelect returns the SELECT whose FROM clause contains the given table or subquery, or nil if it isn't in a
// FROM clause.
func enclosingSelect(table *nodePath) *nodePath {
	for at := table; at.parent != nil; at = at.parent {
		if nodeType(at.parent.node) == "SELECT_NODE" {
			if at.parentField != "from_table" {
				return nil
			}
			return at.parent
		}
	}
	return nil
}

// findConsumerRef returns the entry of a FROM clause that reads the given SELECT, or nil if there is none. If the
// SELECT is a subquery in FROM, the entry is that subquery. If it is a WITH query with exactly one reference, the entry
// is that reference, and the second result is the WITH query's name.
func findConsumerRef(root node, query *nodePath) (reader *nodePath, with string) {
	if query.parentField != "node" {
		return nil, ""
	}
	// A query's parent is a statement, which is held by a subquery in FROM, a subquery expression (which has a class),
	// or the field "query" of a WITH entry.
	statement := query.parent
	if holder := statement.parent; nodeType(holder.node) == "SUBQUERY" && nodeClass(holder.node) == "" {
		return holder, ""
	} else if statement.parentField != "query" {
		return nil, ""
	}

	name := lowerCaseField(statement.parent.parent.node, "key")
	readers := findNodes(root, func(n node) bool { return isTable(n) && tableName(n) == name })
	if len(readers) != 1 || enclosingSelect(readers[0]) == nil {
		return nil, ""
	}
	return readers[0], name
}

// requiredOuterCTEs returns the outer WITH queries that a query reads, in order.
func requiredOuterCTEs(query *nodePath) []node {
	var entries []node // the WITH queries in scope
	// inside is the latest WITH query that the walk has passed on its way up the tree. A WITH query can see only
	// the entries that precede it in its WITH clause.
	var inside node
	for at := query.parent; at != nil; at = at.parent {
		if at.parentField == "map" {
			inside = at.node
		}
		own := cteEntries(at.node)
		if i := slices.IndexFunc(own, func(e node) bool { return sameNode(e, inside) }); i >= 0 {
			own = own[:i]
		}
		entries = append(own, entries...)

		// Go backwards, so that a WITH query also counts if only another required WITH query reads it.
	}
	readers := []any{query.node}
	for _, e := range slices.Backward(entries) {
		if anyNode(readers, func(n node) bool { return isTable(n) && tableName(n) == lowerCaseField(e, "key") }) {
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

// standaloneQuery returns a copy of the target as a standalone query, including the WITH queries that it needs.
func (s *splitPoint) standaloneQuery() node { return prependCTEs(cloneNode(s.selectNode), s.outerCTEs) }

// removeAbsorbedCTEs removes the WITH queries that became part of the target.
func (s *splitPoint) removeAbsorbedCTEs(root node) {
	isAbsorbed := func(e any) bool { return slices.Contains(s.absorbedCTENames, lowerCaseField(e.(node), "key")) }
	for n := range allNodes(root) {
		if ctes := child(n, "cte_map"); ctes != nil {
			ctes["map"] = slices.DeleteFunc(listField(ctes, "map"), isAbsorbed)
		}
	}
}
