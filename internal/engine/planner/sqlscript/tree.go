package sqlscript

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
)

// This file wraps DuckDB's parse tree, which arrives as JSON. Rather than walking the tree, the package iterates over a
// flat list of its nodes in the order of the text. Each node knows its parent and the WITH queries in scope, and
// tokenIndexOf connects it with the tokens, on which all edits are made.

// node is an object in DuckDB's parse tree.
type node = map[string]any

func objectField(n node, key string) node {
	c, _ := n[key].(node)
	return c
}

func listField[T any](n node, key string) (items []T) {
	all, _ := n[key].([]any)
	for _, v := range all {
		if item, ok := v.(T); ok {
			items = append(items, item)
		}
	}
	return items
}

func stringField(n node, key string) string {
	s, _ := n[key].(string)
	return s
}

// parseTree is a SELECT with its parse tree.
type parseTree struct {
	*tokenizedSQL
	nodes []*scopedNode // the nodes of the parse tree, in the order of the text
	// parsedTokenOffsets are the tokens' positions in the text that DuckDB has parsed.
	parsedTokenOffsets []int
	// insertedTextByToken maps a token's index to the text that was inserted after that token before DuckDB parsed the
	// query. See pivotValueInsertions.
	insertedTextByToken map[int]string
}

// parseSelect lets DuckDB parse a SELECT.
func parseSelect(ctx context.Context, db sqlsplit.Querier, sql string) (*parseTree, error) {
	t := &parseTree{tokenizedSQL: tokenize(sql)}
	root, err := sqlsplit.Parse(ctx, db, t.applyInsertions(nil))
	if errors.Is(err, sqlsplit.ErrNoParseTree) {
		t.insertedTextByToken = t.pivotValueInsertions()
		if root, err = sqlsplit.Parse(ctx, db, t.applyInsertions(t.insertedTextByToken)); err != nil {
			err = sqlsplit.ErrNoParseTree
		}
	}
	t.nodes = t.flattenSubtree(root)
	return t, sqlsplit.AnnotateErrorPosition(err, t.text)
}

// applyInsertions returns the SQL text with additional text inserted after certain tokens, given by their index. It
// records the tokens' new offsets in t.parsedTokenOffsets.
func (t *parseTree) applyInsertions(after map[int]string) string {
	var sql []byte
	done := 0
	t.parsedTokenOffsets = make([]int, len(t.tokens))
	for i, token := range t.tokens {
		t.parsedTokenOffsets[i] = len(sql) + token.startOffset - done
		sql = append(append(sql, t.text[done:token.endOffset]...), after[i]...)
		done = token.endOffset
	}
	return string(sql) + t.text[done:]
}

// pivotValueInsertions returns the insertions that give each column of a PIVOT a list of values. Without such a list,
// DuckDB turns the query into several statements, and returns no parse tree.
func (s *tokenizedSQL) pivotValueInsertions() map[int]string {
	after := map[int]string{}
	for i := range s.tokens {
		isClause := s.tokenIs(i+1, "(") && s.tokenIs(s.findKeyword(s.spanInsideBrackets(i+1), "for"), "for") // as in FROM t PIVOT (… FOR …)
		if !s.isKeyword(i, "pivot", "pivot_wider") || isClause {
			continue
		}

		end := s.findKeyword(span{i + 1, len(s.tokens)}, ")", "group", "order", "limit", "offset", "union", "except", "intersect", "pivot")
		columns := span{end, end}
		// Find the last ON, which starts the PIVOT's columns. Any earlier ON belongs to a join.
		for on := s.findKeyword(span{i, end}, "on"); on < end; on = s.findKeyword(span{on + 1, end}, "on") {
			columns.from = on + 1
		}
		columns.to = s.findKeyword(columns, "using")

		for _, column := range s.splitAt(columns, ",") {
			switch in := s.findKeyword(column, "in"); {
			case in == column.to:
				after[column.to-1] = " IN (" + sqlsplit.PivotValuesFunction + "()) "
			case s.opensSubquery(in + 1): // wrap the subquery in a single call of PivotValuesFunction
				after[in] = " (" + sqlsplit.PivotValuesFunction + "("
				after[s.tokenAt(in+1).closingBracketIndex] = ")) "
			}
		}
	}
	return after
}

// opensSubquery reports whether a token is the bracket around a subquery.
func (s *tokenizedSQL) opensSubquery(i int) bool {
	return s.tokenIs(i, "(") && s.tokenIs(i+1, "select", "from", "with", "values", "table", "pivot", "unpivot", "describe", "summarize")
}

// tokenIndexOf returns the index of the token at a node's location in DuckDB's tree, or -1 if the node has no location.
func (t *parseTree) tokenIndexOf(n node) int {
	number, _ := n["query_location"].(json.Number)
	offset, err := number.Int64()
	if err != nil {
		return -1
	}
	i, _ := slices.BinarySearch(t.parsedTokenOffsets, int(offset)+1)
	return i - 1
}

// scopedNode is a parse tree node together with its parent and the WITH queries in scope.
type scopedNode struct {
	node
	parent      *scopedNode // nil for the root
	visibleCTEs *cteScope
	// unaliasedSelectItem is the outermost unaliased SELECT-list expression that contains the node, or nil if there is
	// none.
	unaliasedSelectItem node
}

// cteScope is a list of the WITH queries that a node can read.
type cteScope struct {
	name  string
	outer *cteScope
}

func (s *cteScope) has(name string) bool {
	return s != nil && (sqlname.Equal(s.name, name) || s.outer.has(name))
}

// flattenSubtree returns all nodes below a root, in the order of the text. If a parent and its child start at the same
// token, the parent comes first.
func (t *parseTree) flattenSubtree(root node) (all []*scopedNode) {
	var visit func(v any, at scopedNode)
	visit = func(v any, at scopedNode) {
		items, _ := v.([]any)
		for _, item := range items {
			visit(item, at)
		}
		at.node, _ = v.(node)
		if at.node == nil {
			return
		}

		all = append(all, &at)
		inner := scopedNode{parent: &at, visibleCTEs: at.visibleCTEs, unaliasedSelectItem: at.unaliasedSelectItem}
		// Each WITH query can read those before it, and the rest of the node can read all of them.
		for _, entry := range listField[node](objectField(at.node, "cte_map"), "map") {
			visit(entry, inner)
			inner.visibleCTEs = &cteScope{stringField(entry, "key"), inner.visibleCTEs}
		}
		for _, e := range listField[node](at.node, "select_list") {
			listed := inner
			if listed.unaliasedSelectItem == nil && stringField(e, "alias") == "" {
				listed.unaliasedSelectItem = e
			}
			visit(e, listed)
		}

		for _, key := range slices.Sorted(maps.Keys(at.node)) {
			switch below := inner; {
			case key == "right" && at.hasType("RECURSIVE_CTE_NODE"):
				below.visibleCTEs = &cteScope{stringField(at.node, "cte_name"), below.visibleCTEs}
				visit(at.node[key], below)
			case key != "cte_map" && key != "select_list":
				visit(at.node[key], below)
			}
		}
	}

	visit(root, scopedNode{})
	all = slices.DeleteFunc(all, func(p *scopedNode) bool { return p.node["query_location"] == nil })
	slices.SortStableFunc(all, func(a, b *scopedNode) int { return cmp.Compare(t.tokenIndexOf(a.node), t.tokenIndexOf(b.node)) })
	return all
}

// hasType reports whether the node has the given type.
func (n *scopedNode) hasType(kind string) bool {
	return n != nil && stringField(n.node, "type") == kind
}

// isWithinType reports whether the node or one of its ancestors has the given type.
func (n *scopedNode) isWithinType(kind string) bool {
	return n != nil && (n.hasType(kind) || n.parent.isWithinType(kind))
}

// columnAliasEdits returns edits that give each of the select items its current column name as an alias. Without an
// alias, DuckDB names a column after its expression, so the name would change when other edits change the
// expression.
func (t *parseTree) columnAliasEdits(ctx context.Context, db sqlsplit.Querier, items []node) (edits []edit, err error) {
	var named []node
	seen := map[int]bool{}
	for _, item := range items {
		if item == nil || seen[t.tokenIndexOf(item)] && t.tokenIndexOf(item) >= 0 {
			continue
		}
		seen[t.tokenIndexOf(item)] = true
		if start := t.selectItemStart(item); start >= 0 {
			named = append(named, item)
			edits = append(edits, edit{span: span{start, start}})
		}
	}

	names, err := sqlsplit.DefaultColumnNames(ctx, db, named)
	for i, name := range names {
		edits[i].text = duckdb.QuoteName(name) + ":"
	}
	return edits, err
}

// selectItemStart returns the index of the first token of a select item. It returns -1 for an item that needs no alias
// because its column isn't named after the expression's text, such as a star or a plain column.
func (t *parseTree) selectItemStart(item node) int {
	inner := -1
	for _, p := range t.flattenSubtree(item) {
		switch {
		case p.isWithinType("SELECT_NODE"):
		case p.hasType("STAR") || stringField(item, "class") == "COLUMN_REF":
			return -1
		case inner < 0:
			inner = t.tokenIndexOf(p.node)
		}
	}

	// Look for the item's SELECT at each level of brackets, from the innermost outwards.
	for ; inner >= 0; inner = t.tokenAt(inner).enclosingBracketIndex {
		start := -1
		for i := t.tokenAt(inner).enclosingBracketIndex + 1; i < inner; i = t.skipTokenOrBrackets(i) {
			switch {
			case t.isKeyword(i, "select"), // the first item follows SELECT,
				start >= 0 && t.tokenIs(i, ","),               // a later item follows a comma,
				start == i && t.tokenIs(i, "distinct", "all"): // and these keywords aren't part of the item
				start = i + 1
			case start == i && t.tokenIs(i, "on"): // DISTINCT ON (…)
				start = t.skipTokenOrBrackets(i + 1)
			}
		}
		if start >= 0 {
			return start
		}
	}
	return -1
}
