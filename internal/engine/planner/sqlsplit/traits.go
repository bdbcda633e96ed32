package sqlsplit

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// Traits are the properties of a query that affect how it must be run.
type Traits struct {
	// ReadsClock means that the query may call a function such as now.
	ReadsClock bool
	// IsRecursive means that the query has a recursive WITH clause.
	IsRecursive bool
	// MayRescanInput means that the query may scan its input more than once.
	MayRescanInput bool
	// SetsRandomSeed means that the query calls setseed.
	SetsRandomSeed bool
	// IsVolatile means that the query takes a sample, or calls a function such as random.
	IsVolatile bool
	// MayDropRecords means that the query may drop records.
	MayDropRecords bool
	// HasJoinOrSubquery means that the query has a join, or a subquery in an expression. Both may change the order of
	// the records.
	HasJoinOrSubquery bool
	// SortsOrGroups means that the outermost SELECT sorts or groups, so the query doesn't preserve the order of the
	// records.
	SortsOrGroups bool
}

// inferTraits finds the traits of a query's parse trees, of which the last is the main statement. It errs on the side
// of setting a trait; for example, any WITH query may be read twice, and so may rescan the input.
func inferTraits(queries []any) (t Traits) {
	t.MayRescanInput = len(findNodes(queries, isInputTable)) > 1
	for n := range allNodes(queries) {
		t.MayRescanInput = t.MayRescanInput || len(cteEntries(n)) > 0
		t.ReadsClock = t.ReadsClock || mayReadClock(n)
		t.IsRecursive = t.IsRecursive || nodeType(n) == "RECURSIVE_CTE_NODE"
		t.SetsRandomSeed = t.SetsRandomSeed || functionName(n) == "setseed"
		t.IsVolatile = t.IsVolatile || isVolatile(n) || child(n, "sample") != nil
		t.MayDropRecords = t.MayDropRecords || mayDropRecords(n)
		t.HasJoinOrSubquery = t.HasJoinOrSubquery || nodeType(n) == "JOIN" || nodeClass(n) == "SUBQUERY"
	}

	if len(queries) > 0 {
		root, _ := queries[len(queries)-1].(node)
		sorts := slices.ContainsFunc(childNodes(root, "modifiers"), func(m node) bool { return nodeType(m) == "ORDER_MODIFIER" })
		t.SortsOrGroups = sorts || groupsByAll(root) || len(listField(root, "group_sets")) > 0
	}
	return t
}

// mayDropRecords reports whether a parse tree node may drop records, as a WHERE clause or a join does.
func mayDropRecords(n node) bool {
	has := func(clause string) bool { return child(n, clause) != nil }
	hasFilter := slices.ContainsFunc([]string{"where_clause", "having", "qualify", "sample"}, has)
	return nodeType(n) == "JOIN" || functionName(n) == "unnest" || hasFilter
}

// onlySelectsColumns reports whether a query does nothing but select columns of the input. It must not rename a column
// or select it twice.
func (sp *splitter) onlySelectsColumns(root node, result []string) bool {
	table := child(root, "from_table")
	isPlainTable := isInputTable(table) && table["sample"] == nil && len(listField(table, "column_name_alias")) == 0
	// Comparing with a SELECT that has only a select list and FROM rules out every other clause.
	if !isPlainTable || encodeTree(root) != encodeTree(selectNode(listField(root, "select_list"), table)) {
		return false
	}

	var selected []string
	for _, item := range childNodes(root, "select_list") {
		switch name := unqualifiedColumnName(item); {
		case nodeClass(item) == "STAR" && isPlainStar(item):
			selected = append(selected, format.ColumnNames(sp.input.Columns)...)
		case name != "" && hasColumn(sp.columns, name):
			selected = append(selected, name)
		default:
			return false
		}
	}

	// A repeated name would be changed by deduplication, so the two comparisons can't both succeed for it.
	return slices.EqualFunc(textreader.DeduplicateNames(selected), result, sameName) && slices.EqualFunc(selected, result, sameName)
}
