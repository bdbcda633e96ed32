package sqlsplit

import (
	"maps"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// selectScope rewrites the expressions of a SELECT so that they refer only to columns of the FROM clause, not to
// aliases. It also gives equal expressions the same spelling. The result is not trusted: it is confirmed against
// the bound plan.
//
// For example, in SELECT t.a + 1 AS b, b * 2 FROM input t, the second item resolves to (a + 1) * 2.
type selectScope struct {
	// fromColumns has the column names of the FROM, in lower case.
	fromColumns map[string]bool
	// fromTables are the names of the FROM's tables. multiTableColumns are the columns that may occur in several of
	// these tables.
	fromTables, multiTableColumns map[string]bool
	// ambiguousColumns are the column names that occur more than once in the FROM's result, because no USING or NATURAL
	// join merges them.
	ambiguousColumns map[string]bool
	// selectItems is the select list. itemIndexByAlias maps each lower-case alias to the index of its item.
	selectItems      []node
	itemIndexByAlias map[string]int
}

// newSelectScope returns the scope of the SELECT n, whose FROM clause has the columns base.
func newSelectScope(n node, base []*workpb.Column) *selectScope {
	s := &selectScope{
		fromColumns: map[string]bool{}, fromTables: map[string]bool{}, multiTableColumns: map[string]bool{},
		selectItems: childNodes(n, "select_list"), itemIndexByAlias: map[string]int{},
	}
	for _, c := range base {
		name := foldCase(c.GetName())
		s.multiTableColumns[name] = s.fromColumns[name] // true from the second occurrence on
		s.fromColumns[name] = true
	}
	s.ambiguousColumns = maps.Clone(s.multiTableColumns)

	// The shared columns of a NATURAL JOIN aren't listed. Record no tables then, so that table names are never dropped.
	if from := child(n, "from_table"); nodeType(from) != "JOIN" || !anyNode(from, isNaturalJoin) {
		s.addTables(from)
	}

	for i, item := range s.selectItems {
		if name := lowerCaseField(item, "alias"); name != "" {
			s.itemIndexByAlias[name] = i
		}
	}
	return s
}

// addTables records the tables of a FROM clause in s.fromTables, and the USING columns of its joins in
// s.multiTableColumns.
func (s *selectScope) addTables(from node) {
	switch {
	case isTable(from) || nodeType(from) == "SUBQUERY":
		s.fromTables[foldCase(aliasOrName(from))] = true
	case nodeType(from) == "JOIN":
		for _, name := range listFieldOf[string](from, "using_columns") {
			s.multiTableColumns[foldCase(name)] = true
		}
		s.addTables(child(from, "left"))
		s.addTables(child(from, "right"))
	}
}

// unqualifiedColumnName returns the name of an unqualified column reference, in lower case; "" for other nodes.
func unqualifiedColumnName(n node) string {
	if parts := columnRefParts(n); nodeClass(n) == "COLUMN_REF" && len(parts) == 1 {
		return foldCase(parts[0])
	}
	return ""
}

// resolveAliases returns a copy of e in which each alias is replaced by the select item that it names. It also removes
// needless table names from column references. If a column and an alias have the same name, the column wins.
func (s *selectScope) resolveAliases(e node) node {
	return s.resolveInPlace(cloneNode(e), len(s.selectItems), nil)
}

// resolvedItem returns a resolved copy of item i of the select list. The item can use only the aliases of earlier
// items.
func (s *selectScope) resolvedItem(i int) node {
	return s.resolveInPlace(cloneNode(s.selectItems[i]), i, nil)
}

// resolveInPlace is like resolveAliases, but modifies e in place. The `visible` argument is the number of leading
// select items whose aliases e can use. The `hidden` argument lists the parameters of the enclosing lambdas, which are
// left unchanged.
func (s *selectScope) resolveInPlace(e node, visible int, hidden []string) node {
	return rewriteNode(e, func(n node) (node, bool) {
		switch nodeClass(n) {
		case "SUBQUERY":
			if operand := child(n, "child"); operand != nil {
				n["child"] = s.resolveInPlace(operand, visible, hidden)
			}
		case "LAMBDA":
			inner := slices.Clone(hidden)
			for parameter := range allNodes(n["lhs"]) {
				inner = append(inner, unqualifiedColumnName(parameter))
			}
			n["expr"] = s.resolveInPlace(child(n, "expr"), visible, inner)
		case "COLUMN_REF":
			n = s.resolveColumnRef(n, visible, hidden)
		default:
			makeStructFieldsExplicit(n)
			return n, false
		}
		return n, true
	})
}

// makeStructFieldsExplicit makes the field names in a call such as struct_pack(x) explicit, as in struct_pack(x := x).
// Otherwise the field's name would change when the column is renamed.
func makeStructFieldsExplicit(call node) {
	arguments := childNodes(call, "children")
	switch functionName(call) {
	case "struct_pack":
	case "struct_insert", "struct_update":
		// The first argument is the struct, rather than a field.
		arguments = arguments[min(len(arguments), 1):]
	default:
		return
	}
	for _, e := range arguments {
		if parts := columnRefParts(e); len(parts) > 0 && stringField(e, "alias") == "" {
			e["alias"] = parts[len(parts)-1]
		}
	}
}

// resolveColumnRef resolves a column reference. It drops the table's name if the column is unambiguous without it.
func (s *selectScope) resolveColumnRef(n node, visible int, hidden []string) node {
	parts := columnRefParts(n)
	switch first := foldCase(parts[0]); {
	case slices.Contains(hidden, first) || s.fromColumns[first]: // a lambda's parameter or a column
	case len(parts) == 1: // possibly an alias
		if i, named := s.itemIndexByAlias[first]; named && i < visible {
			return setAlias(s.resolvedItem(i), n["alias"])
		}
	case s.fromTables[first] && s.fromColumns[foldCase(parts[1])] && !s.multiTableColumns[foldCase(parts[1])]:
		return setAlias(columnRef(parts[1:]...), n["alias"])
	}
	return n
}
