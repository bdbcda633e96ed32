package sqlsplit

import (
	"context"
	"slices"
)

// traceByName fills in a DoubtTrace for a query that can't be analyzed. A column that the query doesn't name matters
// only if something such as `*` takes it from its table.
func (t *doubtTracer) traceByName(ctx context.Context, trace *DoubtTrace) {
	statements, _ := parseStatements(ctx, t.querier, trace.Query)
	named := ReferencedNames(ctx, t.querier, trace.Query)
	usesUnnamed := anyNode(statements, func(n node) bool {
		return n["columns"] == true || len(listField(n, "rename_list")) > 0 || isNaturalJoin(n) || usesColumnPositions(n)
	})
	tables := findNodes(statements, isTable)
	for i, c := range t.doubtful {
		isTaken := slices.ContainsFunc(tables, func(at *nodePath) bool {
			isWholeRow := slices.Contains(named, foldCase(aliasOrName(at.node)))
			return refersToTable(at.node, c.Table) && (isWholeRow || takesAllColumns(at))
		})
		if isTaken && usesUnnamed || slices.Contains(named, foldCase(c.Name)) {
			trace.Suspected = append(trace.Suspected, i)
		} else if isTaken {
			trace.Spelled = append(trace.Spelled, i)
			part := ResultPart{c.Name, c.Field}
			trace.CopiesByResult[part] = append(trace.CopiesByResult[part], i)
		}
	}
}

// takesAllColumns reports whether the SELECT or PIVOT that reads a table may get columns that it doesn't name.
func takesAllColumns(table *nodePath) bool {
	isUnnamed := func(n node) bool { return nodeClass(n) == "STAR" || nodeClass(n) == "POSITIONAL_REFERENCE" }
	for at := table; at != nil; at = at.parent {
		if len(listField(at.node, "column_name_alias")) > 0 || isNaturalJoin(at.node) {
			return true
		} else if len(listField(at.node, "groups")) > 0 || nodeType(at.node) == "SELECT_NODE" {
			return anyNode(at.node, isUnnamed)
		}
	}
	return true
}

// usesColumnPositions reports whether a node picks, matches or renames the columns of a table by their position.
func usesColumnPositions(n node) bool {
	isPosition := func(order node) bool { return nodeClass(child(order, "expression")) == "CONSTANT" }
	sortsByPosition := func(modifier node) bool { return slices.ContainsFunc(childNodes(modifier, "orders"), isPosition) }
	switch {
	case selectsUnlistedColumns(n):
		matchesByPosition := nodeType(n) == "SET_OPERATION_NODE" && stringField(n, "setop_type") != "UNION_BY_NAME"
		return matchesByPosition || slices.ContainsFunc(childNodes(n, "modifiers"), sortsByPosition)
	case len(listField(n, "column_name_alias"))+len(listField(n, "aliases")) > 0:
		return isTable(n) || nodeType(n) == "PIVOT" || anyNode(n, selectsUnlistedColumns)
	}
	return nodeClass(n) == "POSITIONAL_REFERENCE"
}

// selectsUnlistedColumns reports whether n is a query with an item that may expand to several columns.
func selectsUnlistedColumns(n node) bool {
	if nodeType(n) == "SET_OPERATION_NODE" {
		return slices.ContainsFunc(flattenSetOperation(n), func(side any) bool { return selectsUnlistedColumns(side.(node)) })
	}
	return slices.ContainsFunc(childNodes(n, "select_list"), func(item node) bool {
		return functionName(item) == "unnest" || anyOutsideSubqueries(item, isClass("STAR"))
	})
}
