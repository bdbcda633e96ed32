package derive

import (
	"context"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
)

// PivotValues is the name of a placeholder function for PIVOT values that come from the data. ON k IN (__values())
// means ON k, and ON k IN (__values((query))) means ON k IN (query). Package script inserts the placeholder,
// because DuckDB can't serialize the parse tree of the usual forms. As in DuckDB, the values become an ENUM type
// before the query runs.
const PivotValues = "__values"

// maxPivots limits the calls of PivotValues in a query, because each call needs a copy of a part of the query.
const maxPivots = 64

func pivotType(i int) string { return fmt.Sprint("__pivot_enum_", i) }

// read parses a query into a list of trees. The last tree is the user's query. The trees before it find the values
// of its PIVOTs.
func (d *deriver) read(ctx context.Context, query string) ([]any, error) {
	parsed, err := parse(ctx, d.q, query)
	if err != nil {
		return nil, err
	} else if len(parsed) > 1 {
		return nil, refuse("%d statements, but only one SELECT is allowed: remove all but one", len(parsed))
	}
	open := find(parsed, lacksValues)
	if len(open) > maxPivots {
		return nil, refuse("more than %d columns of PIVOTs lack their values: write them, as in ON k IN ('a', 'b')", maxPivots)
	}
	var queries []any
	// Handle one PIVOT column per iteration, innermost first. The values of an outer PIVOT can be queried only
	// after the inner PIVOT has its ENUM type.
	for len(open) > 0 {
		next := slices.IndexFunc(open, func(at *place) bool {
			return !anywhere(valuesQuery(at), lacksValues)
		})
		at := open[next]
		name := pivotType(len(queries))
		values := valuesQuery(at)
		at.node["pivot_enum"] = name
		at.node["entries"] = []any{}
		queries = append(queries, values)
		open = slices.Delete(open, next, next+1)
	}
	return append(queries, parsed[0]), nil
}

func lacksValues(n node) bool { return valuesCall(n) != nil }

// valuesCall returns the call of PivotValues in a column of a PIVOT; nil for any other node.
func valuesCall(n node) node {
	if entries := nodes(n, "entries"); len(entries) == 1 && len(list(n, "pivot_expressions")) == 1 {
		if e := child(entries[0], "star_expr"); functionName(e) == PivotValues {
			return e
		}
	}
	return nil
}

// valuesQuery builds the query that finds the values of a PIVOT's column.
func valuesQuery(at *place) node {
	if given := nodes(valuesCall(at.node), "children"); len(given) == 1 && class(given[0]) == "SUBQUERY" {
		return at.withScope(child(child(given[0], "subquery"), "node"))
	}
	e := nodes(at.node, "pivot_expressions")[0]
	query := selectNode([]any{castNode(e, "VARCHAR")}, child(at.parent.node, "source"))
	query["where_clause"] = node{"class": "OPERATOR", "type": "OPERATOR_IS_NOT_NULL", "alias": "", "children": []any{e}}
	query["modifiers"] = []any{
		node{"type": "DISTINCT_MODIFIER", "distinct_on_targets": []any{}},
		node{"type": "ORDER_MODIFIER", "orders": []any{node{"type": "ASCENDING", "null_order": "ORDER_DEFAULT", "expression": integer(1)}}},
	}
	return at.withScope(query)
}

// withScope returns a copy of a query, extended by the WITH queries that are visible at p.
func (p *place) withScope(query node) node {
	query = copyOf(query)
	for clause := range p.withClauses() {
		// Nest the query, because its own WITH clause may define the same names.
		if len(withQueries(query)) > 0 {
			query = selectNode([]any{star()}, subqueryRef(query, ""))
		}
		prependWith(query, clause)
	}
	return query
}

func hasPivotType(n node) bool { return text(n, "pivot_enum") != "" }

// inventValues replaces the ENUM type of each PIVOT column with a single dummy value, because the type doesn't
// exist during planning.
func inventValues(v any) {
	for n := range objects(v) {
		if hasPivotType(n) {
			n["pivot_enum"] = ""
			n["entries"] = []any{node{"values": []any{}, "star_expr": integer(0), "alias": ""}}
		}
	}
}

// checkPivots binds each PIVOT whose source has known columns, so that errors are reported before the job does any
// work.
func (d *deriver) checkPivots(ctx context.Context, root node) error {
	for _, at := range find(root, hasPivotType) {
		if pivot := at.parent; !anywhere(pivot.withScope(selectNode(nil, child(pivot.node, "source"))), hasPivotType) {
			alone := pivot.withScope(selectNode([]any{star()}, pivot.node))
			inventValues(alone)
			if _, err := d.describe(ctx, alone, d.columns); err != nil {
				return err
			}
		}
	}
	return nil
}

// pivot derives a query with a PIVOT whose values come from the data. Such a query runs as several statements. It
// can't be split, because its columns depend on all records.
func (d *deriver) pivot(ctx context.Context, queries []any) (*Derivation, error) {
	last := len(queries) - 1
	if len(d.columns) > 0 {
		if err := d.checkPivots(ctx, queries[last].(node)); err != nil {
			return nil, err
		}
	}
	var roots []node
	for _, query := range queries {
		roots = append(roots, overBatch(query.(node)))
	}
	texts, err := printAll(ctx, d.q, roots...)
	if err != nil {
		return nil, err
	}
	for i, values := range texts[:last] {
		texts[i] = fmt.Sprintf("CREATE OR REPLACE TEMP TYPE %s AS ENUM (%s)", pivotType(i), values)
	}
	return &Derivation{Kind: One, Before: texts[:last], Whole: texts[last], Reason: protocol.OneBatchLabel + "the columns of a PIVOT depend on all records"}, nil
}
