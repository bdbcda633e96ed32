package sqlsplit

import (
	"context"
	"slices"
)

// This file finds out which columns a query uses when the input's columns are unknown, as they are after a program that
// doesn't declare its output. Such a query can't be bound, so the analysis relies on the names in its parse tree, and
// gives up on any construct that may read a column without naming it. For known columns, see column_uses.go.

// ColumnUsage says how a query uses an input whose columns are unknown. All names are in lower case.
type ColumnUsage struct {
	// ReferencedNames lists every column that the query may read by name. It may include other names from the query,
	// such as aliases.
	ReferencedNames []string
	// PassesOtherColumns means that the query copies the columns that it doesn't name to its result, as `*` does.
	// ExcludedColumns lists the columns that EXCLUDE removes from the copy. If PassesOtherColumns is false, the query
	// ignores the columns that it doesn't name.
	PassesOtherColumns bool
	ExcludedColumns    []string
	// ReadsStructFields means that the query may refer to a field of a STRUCT.
	ReadsStructFields bool
	// HasAmbiguousName means that a name in the query would silently refer to something else if the input had no
	// such column. This happens if the name is also an alias, or if it is `user`, which is also a DuckDB function.
	HasAmbiguousName bool
	// NeedsOnlyFirstRecords means that the query needs only the first records of its input.
	NeedsOnlyFirstRecords bool
}

// InferColumnUsage returns the usage of a query, or nil if the query may read columns that it doesn't name. It
// recognizes only a SELECT from `input`, or from another such SELECT.
func InferColumnUsage(ctx context.Context, q Querier, query string) *ColumnUsage {
	queries, err := parseStatements(ctx, q, query)
	if err != nil || len(queries) > 1 {
		return nil
	}

	root := queries[0].(node)
	first, _ := leadingRecordsNeeded(root)
	u := &ColumnUsage{PassesOtherColumns: true, NeedsOnlyFirstRecords: first != nil}

	// Find the stars that only pass columns through. Any other star computes something from columns that it doesn't
	// name, so the next loop subtracts all stars from the count, which must end at 0.
	tables := []string{"input", "unnamed_subquery"}
	stars := 0
	for _, layer := range selectChainToInput(root) {
		own := extractPassThroughStars(layer)
		u.HasAmbiguousName = u.HasAmbiguousName || referencesOwnAlias(layer)
		tables = append(tables, lowerCaseField(child(layer, "from_table"), "alias"))
		stars += len(own)
		u.PassesOtherColumns = u.PassesOtherColumns && len(own) > 0
		if len(own) == 1 {
			u.ExcludedColumns = append(u.ExcludedColumns, foldNonEmptyNames(listFieldOf[string](own[0], "exclude_list"))...)
		}
	}

	for n := range allNodes(root) {
		switch nodeClass(n) {
		case "STAR":
			stars--
		case "SUBQUERY", "POSITIONAL_REFERENCE":
			return nil
		}

		path := u.addNames(n)
		// A table's name used as a value stands for the whole row, so the query reads all columns.
		if len(path) > 0 && slices.Contains(tables, path[len(path)-1]) {
			return nil
		}
		u.HasAmbiguousName = u.HasAmbiguousName || slices.Equal(path, []string{"user"})
		// Both a.b and t.a.b name a struct's field, but t.a names only a column of the table t.
		namesMember := len(path) > 2 || len(path) == 2 && !slices.Contains(tables, path[0])
		u.ReadsStructFields = u.ReadsStructFields || isStructFieldAccess(n) || namesMember
	}

	if stars != 0 || selectChainToInput(root) == nil {
		return nil
	}
	slices.Sort(u.ReferencedNames)
	u.ReferencedNames = slices.Compact(u.ReferencedNames)
	return u
}

// NamesWithPassThrough returns ReferencedNames, together with those of the given columns that the query copies to its
// result.
func (u *ColumnUsage) NamesWithPassThrough(columns []string) []string {
	names := slices.Clone(u.ReferencedNames)
	for _, name := range columns {
		if u.PassesOtherColumns && !slices.Contains(u.ExcludedColumns, name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// referencesOwnAlias reports whether a SELECT uses the alias of one select item in another item or in WHERE.
func referencesOwnAlias(query node) bool {
	items := childNodes(query, "select_list")
	for i, item := range items {
		alias := lowerCaseField(item, "alias")
		names := func(n node) bool { return foldCase(unqualifiedColumnName(n)) == alias }
		inItem := func(other node) bool { return anyNode(other, names) }
		elsewhere := slices.ContainsFunc(slices.Concat(items[:i], items[i+1:]), inItem)
		if alias != "" && (elsewhere || anyNode(query["where_clause"], names)) {
			return true
		}
	}
	return false
}

// addNames adds the names in a node to u.ReferencedNames. If the node refers to a column, it returns the dot-separated
// parts of that reference.
func (u *ColumnUsage) addNames(n node) (path []string) {
	// Include the qualifiers, because in x.lower() the parser mistakes the column x for a schema.
	path = foldNonEmptyNames(append(columnRefParts(n), stringField(n, "catalog"), stringField(n, "schema")))
	// The parser adds the schema "main" to the calls that it generates itself, so it isn't part of a column
	// reference.
	if len(path) > 0 && path[0] == "main" && nodeClass(n) == "FUNCTION" {
		u.ReferencedNames = append(u.ReferencedNames, "main")
		path = path[1:]
	}
	// Also collect the node's alias, and the JSON field "column", which holds the old name in a RENAME.
	u.ReferencedNames = slices.Concat(u.ReferencedNames, path, foldNonEmptyNames([]string{stringField(n, "alias"), stringField(n, "column")}))
	return path
}

func foldNonEmptyNames(names []string) (lower []string) {
	for _, name := range names {
		if name != "" {
			lower = append(lower, foldCase(name))
		}
	}
	return lower
}

// isStructFieldAccess reports whether n extracts a field, as in (s).a, s['a'] or struct_extract(s, 'a').
func isStructFieldAccess(n node) bool {
	byText := nodeType(n) == "ARRAY_EXTRACT" && anyNode(childNodes(n, "children")[1], func(t node) bool { return t["id"] == "VARCHAR" })
	return byText || nodeType(n) == "STRUCT_EXTRACT" || functionName(n) == "struct_extract"
}

// selectChainToInput returns a SELECT and its nested SELECTs, down to the one that reads `input`. It returns nil for
// other queries.
func selectChainToInput(query node) (layers []node) {
	for nodeType(query) == "SELECT_NODE" && len(cteEntries(query)) == 0 {
		table := child(query, "from_table")
		layers = append(layers, query)
		if len(listField(table, "column_name_alias")) > 0 {
			break
		} else if isInputTable(table) {
			return layers
		}
		query = child(child(table, "subquery"), "node")
	}
	return nil
}

// extractPassThroughStars returns the stars in a select list that merely copy their columns to the result. It treats
// unnest(struct_update(__record, …)) as such a star too, and replaces __record with a star in the tree. The Python
// package generates that form to set a column whether or not the column exists.
func extractPassThroughStars(query node) (stars []node) {
	// DISTINCT, grouping and ORDER BY a position may depend on columns that the query doesn't name.
	usesAll := func(n node) bool {
		return nodeType(n) == "DISTINCT_MODIFIER" || anyNode(n["orders"], func(e node) bool { return nodeClass(e) == "CONSTANT" })
	}
	isGrouped := len(listField(query, "group_sets")) > 0 || query["aggregate_handling"] != "STANDARD_HANDLING"
	if anyNode(query["modifiers"], usesAll) || isGrouped {
		return nil
	}

	// mayRename is set after a star or an unnest, which can output columns with any name. DuckDB might then rename
	// a later star's column x to x_1.
	mayRename := false
	for _, item := range childNodes(query, "select_list") {
		row := firstArgumentOf(firstArgumentOf(item, "unnest"), "struct_update")
		if unqualifiedColumnName(row) == "__record" && len(listField(item, "children")) == 1 {
			overwriteNode(row, starNode())
			item = row
		}
		if nodeClass(item) == "STAR" && item["expr"] == nil && stringField(item, "relation_name")+stringField(item, "alias") == "" {
			if mayRename {
				return nil
			}
			stars = append(stars, item)
		}
		mayRename = mayRename || len(stars) > 0 || functionName(item) == "unnest"
	}
	return stars
}

// firstArgumentOf returns the first argument of a call to the given function. It returns nil for any other node.
func firstArgumentOf(call node, function string) node {
	if arguments := childNodes(call, "children"); functionName(call) == function && len(arguments) > 0 {
		return arguments[0]
	}
	return nil
}
