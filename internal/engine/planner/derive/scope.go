package derive

import (
	"maps"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// scope rewrites the expressions of a SELECT so that they refer only to columns of the FROM clause, not to
// aliases. It also gives equal expressions the same spelling. The result is not trusted: it is confirmed against
// the bound plan.
type scope struct {
	// base has the column names of the FROM, in lower case.
	base map[string]bool
	// tables are the names of the FROM's tables. shared are the columns that may occur in several of these tables.
	tables, shared map[string]bool
	// ambiguous are the column names that occur more than once in the FROM's result, because no USING or NATURAL
	// join merges them.
	ambiguous map[string]bool
	// items is the select list. aliases maps each lower-case alias to the index of its item.
	items   []node
	aliases map[string]int
}

func newScope(n node, base []*workpb.Column) *scope {
	s := &scope{base: map[string]bool{}, tables: map[string]bool{}, shared: map[string]bool{}, aliases: map[string]int{}, items: nodes(n, "select_list")}
	for _, c := range base {
		name := fold(c.GetName())
		s.shared[name] = s.base[name]
		s.base[name] = true
	}
	s.ambiguous = maps.Clone(s.shared)
	if from := child(n, "from_table"); kind(from) != "JOIN" || !anywhere(from, isNatural) {
		s.addTables(from)
	}
	for i, item := range s.items {
		if name := lower(item, "alias"); name != "" {
			s.aliases[name] = i
		}
	}
	return s
}

// addTables records the tables of a FROM clause in s.tables, and the USING columns of its joins in s.shared.
func (s *scope) addTables(from node) {
	switch {
	case isTable(from) || kind(from) == "SUBQUERY":
		s.tables[fold(alias(from))] = true
	case kind(from) == "JOIN":
		for _, name := range elements[string](from, "using_columns") {
			s.shared[fold(name)] = true
		}
		s.addTables(child(from, "left"))
		s.addTables(child(from, "right"))
	}
}

// plainName returns the name of an unqualified column reference, in lower case; "" for other nodes.
func plainName(n node) string {
	if parts := names(n); class(n) == "COLUMN_REF" && len(parts) == 1 {
		return fold(parts[0])
	}
	return ""
}

// resolve returns a copy of e in which each alias is replaced by the select item that it names. It also removes
// needless table names from column references. If a column and an alias have the same name, the column wins.
func (s *scope) resolve(e node) node { return s.expand(copyOf(e), len(s.items), nil) }

// item returns a resolved copy of item i of the select list. The item can use only the aliases of earlier items.
func (s *scope) item(i int) node { return s.expand(copyOf(s.items[i]), i, nil) }

// expand is like resolve, but modifies e in place. The `visible` argument is the number of leading select items
// whose aliases e can use. The `hidden` argument lists the parameters of the enclosing lambdas, which are left
// unchanged.
func (s *scope) expand(e node, visible int, hidden []string) node {
	return rewriteNode(e, func(n node) (node, bool) {
		switch class(n) {
		case "SUBQUERY":
			if operand := child(n, "child"); operand != nil {
				n["child"] = s.expand(operand, visible, hidden)
			}
		case "LAMBDA":
			inner := slices.Clone(hidden)
			for parameter := range objects(n["lhs"]) {
				inner = append(inner, plainName(parameter))
			}
			n["expr"] = s.expand(child(n, "expr"), visible, inner)
		case "COLUMN_REF":
			n = s.reference(n, visible, hidden)
		default:
			nameFields(n)
			return n, false
		}
		return n, true
	})
}

// nameFields makes the field names in a call such as struct_pack(x) explicit, as in struct_pack(x := x). Otherwise
// the field's name would change when the column is renamed.
func nameFields(call node) {
	arguments := nodes(call, "children")
	switch functionName(call) {
	case "struct_pack":
	case "struct_insert", "struct_update":
		arguments = arguments[min(len(arguments), 1):]
	default:
		return
	}
	for _, e := range arguments {
		if parts := names(e); len(parts) > 0 && text(e, "alias") == "" {
			e["alias"] = parts[len(parts)-1]
		}
	}
}

// reference resolves a column reference. It drops the table's name if the column is unambiguous without it.
func (s *scope) reference(n node, visible int, hidden []string) node {
	parts := names(n)
	switch first := fold(parts[0]); {
	case slices.Contains(hidden, first) || s.base[first]:
	case len(parts) == 1:
		if i, named := s.aliases[first]; named && i < visible {
			return aliased(s.item(i), n["alias"])
		}
	case s.tables[first] && s.base[fold(parts[1])] && !s.shared[fold(parts[1])]:
		return aliased(column(parts[1:]...), n["alias"])
	}
	return n
}
