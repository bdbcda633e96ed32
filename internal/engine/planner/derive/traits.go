package derive

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// Traits are the properties of a query that affect how it must be run.
type Traits struct {
	// ReadsClock means that the query may call a function such as now.
	ReadsClock bool
	// Recursive means that the query has a recursive WITH clause.
	Recursive bool
	// Rescans means that the query may scan its input more than once.
	Rescans bool
	// SetsSeed means that the query calls setseed.
	SetsSeed bool
	// Volatile means that the query takes a sample, or calls a function such as random.
	Volatile bool
	// Filters means that the query may drop records.
	Filters bool
	// Joins means that the query has a join, or a subquery in an expression. Both may change the order of the
	// records.
	Joins bool
	// Arranges means that the outermost SELECT sorts or groups, so the query doesn't preserve the order of the
	// records.
	Arranges bool
}

func traitsOf(queries []any) (t Traits) {
	t.Rescans = len(find(queries, isData)) > 1
	for n := range objects(queries) {
		t.Rescans = t.Rescans || len(withQueries(n)) > 0
		t.ReadsClock = t.ReadsClock || isClock(n)
		t.Recursive = t.Recursive || kind(n) == "RECURSIVE_CTE_NODE"
		t.SetsSeed = t.SetsSeed || functionName(n) == "setseed"
		t.Volatile = t.Volatile || isVolatile(n) || child(n, "sample") != nil
		t.Filters = t.Filters || dropsRecords(n)
		t.Joins = t.Joins || kind(n) == "JOIN" || class(n) == "SUBQUERY"
	}
	if len(queries) > 0 {
		root, _ := queries[len(queries)-1].(node)
		sorts := slices.ContainsFunc(nodes(root, "modifiers"), func(m node) bool { return kind(m) == "ORDER_MODIFIER" })
		t.Arranges = sorts || groupsByAll(root) || len(list(root, "group_sets")) > 0
	}
	return t
}

// dropsRecords reports whether a parse tree node may drop records, as a WHERE clause or a join does.
func dropsRecords(n node) bool {
	has := func(clause string) bool { return child(n, clause) != nil }
	return kind(n) == "JOIN" || functionName(n) == "unnest" || slices.ContainsFunc([]string{"where_clause", "having", "qualify", "sample"}, has)
}

// onlySelects reports whether a query does nothing but select columns of the input. It must not rename a column or
// select it twice.
func (d *deriver) onlySelects(root node, result []string) bool {
	table := child(root, "from_table")
	isPlainTable := isData(table) && table["sample"] == nil && len(list(table, "column_name_alias")) == 0
	if !isPlainTable || encode(root) != encode(selectNode(list(root, "select_list"), table)) {
		return false
	}
	var selected []string
	for _, item := range nodes(root, "select_list") {
		switch name := plainName(item); {
		case class(item) == "STAR" && plainStar(item):
			selected = append(selected, format.NamesOf(d.in.Columns)...)
		case name != "" && hasColumn(d.columns, name):
			selected = append(selected, name)
		default:
			return false
		}
	}
	return slices.EqualFunc(reader.Distinct(selected), result, sameName) && slices.EqualFunc(selected, result, sameName)
}
