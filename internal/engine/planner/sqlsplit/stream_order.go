package sqlsplit

import (
	"context"
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// DuckDB's joins don't keep the order of their input. To restore it, this file numbers the records of a batch, passes
// the number through each SELECT between the batch and the result, and sorts the result by it. The number is hidden from
// `*` as a virtual column is; see virtual_columns.go.

const positionColumnName = "__input_position"

// KeepInputOrder rewrites a query over `batch` so that its rows are in the order of the records from which they come. It
// returns "" if the query's form doesn't allow that, and the query itself if its rows are groups.
func KeepInputOrder(ctx context.Context, q Querier, query string, columns []*workpb.Column) (string, error) {
	sp := &splitter{querier: q, input: Input{Columns: columns}, columns: columns}
	root := sp.parseIfReadsInputOnce(ctx, query)
	if root == nil {
		return "", ctx.Err()
	}
	result, err := sp.resultColumns(ctx, root, columns)
	if err != nil {
		return "", ctx.Err()
	}

	tables, selects := selectsFromInput(root)
	switch {
	case slices.ContainsFunc(selects, func(s node) bool { return groupsByAll(s) || len(listField(s, "group_sets")) > 0 }):
		return query, nil
	case len(selects) == 0 || !sameNode(selects[len(selects)-1], root):
		return "", nil
	}

	position := &workpb.Column{Name: positionColumnName, Type: "BIGINT"}
	sp.setVirtualColumns([]*workpb.Column{position})
	for i, s := range selects {
		if !sp.passPosition(ctx, root, s, tables[i]) {
			return "", ctx.Err()
		}
	}
	if err := numberRecords(ctx, q, tables[0]); err != nil {
		return "", err
	}

	// Confirm that the position is the only new column.
	got, err := sp.resultColumns(ctx, root, columns)
	if err != nil || !sameColumnTypes(got, append(slices.Clone(result), position)) {
		return "", ctx.Err()
	}
	numbered, err := printQuery(ctx, q, root)
	if err != nil {
		return "", ctx.Err()
	}
	// The second key keeps the order among the rows of one record, such as those of an unnest.
	return wrapWithCasts(numbered, result, result) + " ORDER BY made." + positionColumnName + ", row_number() OVER ()", nil
}

// selectsFromInput returns the SELECTs through which the input's records pass, innermost first, and the entry of each
// one's FROM clause through which the records arrive.
func selectsFromInput(root node) (tables, selects []node) {
	for from := findNodes(root, isInputTable)[0]; from != nil && enclosingSelect(from) != nil; {
		at := enclosingSelect(from)
		tables = append(tables, from.node)
		selects = append(selects, at.node)
		from, _ = findConsumerRef(root, at)
	}
	return tables, selects
}

// passPosition makes a SELECT return the position column of one of its tables as its last column, and nowhere else. It
// reports whether that is possible.
func (sp *splitter) passPosition(ctx context.Context, root, s, table node) bool {
	if len(listField(s, "modifiers")) > 0 { // DISTINCT, ORDER BY or LIMIT
		return false
	}
	if aliasOrName(table) == "" {
		table["alias"] = "__numbered"
	}

	// The splitter can expand whole rows and check positions only for the input's own columns.
	dependsOnColumnList := func(e node) bool {
		return nodeClass(e) == "POSITIONAL_REFERENCE" || sameName(unqualifiedColumnName(e), aliasOrName(table))
	}
	if !isInputTable(table) && anyNode(s["select_list"], dependsOnColumnList) {
		return false
	}
	if err := sp.hideVirtualColumnsInSelect(ctx, root, s, table); err != nil {
		return false
	}
	s["select_list"] = append(listField(s, "select_list"), columnRef(aliasOrName(table), positionColumnName))
	return true
}

// numberRecords replaces a reference to the input with a subquery that adds the position column.
func numberRecords(ctx context.Context, q Querier, table node) error {
	number, err := parseExpr(ctx, q, "row_number() OVER () AS "+positionColumnName)
	if err != nil {
		return err
	}
	wrapWithVirtualColumns(table, nil)
	inner := child(child(table, "subquery"), "node")
	inner["select_list"] = append(listField(inner, "select_list"), number)
	return nil
}
