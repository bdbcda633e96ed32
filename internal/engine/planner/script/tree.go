package script

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
)

// node is an object in DuckDB's parse tree.
type node = map[string]any

func child(n node, key string) node {
	c, _ := n[key].(node)
	return c
}

func list[T any](n node, key string) (items []T) {
	all, _ := n[key].([]any)
	for _, v := range all {
		if item, ok := v.(T); ok {
			items = append(items, item)
		}
	}
	return items
}

func text(n node, key string) string {
	s, _ := n[key].(string)
	return s
}

// tree is a SELECT with its parse tree.
type tree struct {
	*source
	all []*place // all nodes of the parse tree, in the order of the text
	// offsets are the tokens' positions in the text that DuckDB has parsed.
	offsets []int
	// inserted maps a token's index to the text that was inserted after that token before DuckDB parsed the query.
	// See pivotValues.
	inserted map[int]string
}

// parse lets DuckDB parse a SELECT.
func parse(ctx context.Context, db derive.Querier, sql string) (*tree, error) {
	t := &tree{source: newSource(sql)}
	root, err := derive.Parse(ctx, db, t.with(nil))
	if errors.Is(err, derive.ErrNoTree) {
		t.inserted = t.pivotValues()
		if root, err = derive.Parse(ctx, db, t.with(t.inserted)); err != nil {
			err = derive.ErrNoTree
		}
	}
	t.all = t.places(root)
	return t, derive.Locate(err, t.text)
}

// with returns the SQL text with additional text inserted after certain tokens, given by their index. It records
// the tokens' new offsets in t.offsets.
func (t *tree) with(after map[int]string) string {
	var sql []byte
	done := 0
	t.offsets = make([]int, len(t.tokens))
	for i, token := range t.tokens {
		t.offsets[i] = len(sql) + token.from - done
		sql = append(append(sql, t.text[done:token.to]...), after[i]...)
		done = token.to
	}
	return string(sql) + t.text[done:]
}

// pivotValues returns the insertions that give each column of a PIVOT a list of values. Without such a list,
// DuckDB turns the query into several statements, and returns no parse tree.
func (s *source) pivotValues() map[int]string {
	after := map[int]string{}
	for i := range s.tokens {
		isClause := s.is(i+1, "(") && s.is(s.find(s.inside(i+1), "for"), "for") // as in FROM t PIVOT (… FOR …)
		if !s.isKeyword(i, "pivot", "pivot_wider") || isClause {
			continue
		}
		end := s.find(span{i + 1, len(s.tokens)}, ")", "group", "order", "limit", "offset", "union", "except", "intersect", "pivot")
		columns := span{end, end}
		// Find the last ON, which starts the PIVOT's columns. Any earlier ON belongs to a join.
		for on := s.find(span{i, end}, "on"); on < end; on = s.find(span{on + 1, end}, "on") {
			columns.from = on + 1
		}
		columns.to = s.find(columns, "using")
		for _, column := range s.split(columns, ",") {
			switch in := s.find(column, "in"); {
			case in == column.to:
				after[column.to-1] = " IN (" + derive.PivotValues + "()) "
			case s.opensQuery(in + 1): // wrap the subquery in a single call of PivotValues
				after[in] = " (" + derive.PivotValues + "("
				after[s.token(in+1).last] = ")) "
			}
		}
	}
	return after
}

// opensQuery reports whether a token is the bracket around a subquery.
func (s *source) opensQuery(i int) bool {
	return s.is(i, "(") && s.is(i+1, "select", "from", "with", "values", "table", "pivot", "unpivot", "describe", "summarize")
}

// at returns the index of the token at a node's location in DuckDB's tree, or -1 if the node has no location.
func (t *tree) at(n node) int {
	number, _ := n["query_location"].(json.Number)
	offset, err := number.Int64()
	if err != nil {
		return -1
	}
	i, _ := slices.BinarySearch(t.offsets, int(offset)+1)
	return i - 1
}

// place is a parse tree node together with its parent and the WITH queries in scope.
type place struct {
	node
	parent *place // nil for the root
	with   *scope
	// item is the outermost unaliased SELECT-list expression that contains the node, or nil if there is none.
	item node
}

// scope is a list of the WITH queries that a node can read.
type scope struct {
	name  string
	outer *scope
}

func (s *scope) has(name string) bool {
	return s != nil && (sqlname.Equal(s.name, name) || s.outer.has(name))
}

// places returns all nodes below a root, in the order of the text. If a parent and its child start at the same
// token, the parent comes first.
func (t *tree) places(root node) (all []*place) {
	var visit func(v any, at place)
	visit = func(v any, at place) {
		items, _ := v.([]any)
		for _, item := range items {
			visit(item, at)
		}
		at.node, _ = v.(node)
		if at.node == nil {
			return
		}
		all = append(all, &at)
		inner := place{parent: &at, with: at.with, item: at.item}
		for _, entry := range list[node](child(at.node, "cte_map"), "map") {
			visit(entry, inner)
			inner.with = &scope{text(entry, "key"), inner.with}
		}
		for _, e := range list[node](at.node, "select_list") {
			listed := inner
			if listed.item == nil && text(e, "alias") == "" {
				listed.item = e
			}
			visit(e, listed)
		}
		for _, key := range slices.Sorted(maps.Keys(at.node)) {
			switch below := inner; {
			case key == "right" && at.is("RECURSIVE_CTE_NODE"):
				below.with = &scope{text(at.node, "cte_name"), below.with}
				visit(at.node[key], below)
			case key != "cte_map" && key != "select_list":
				visit(at.node[key], below)
			}
		}
	}
	visit(root, place{})
	all = slices.DeleteFunc(all, func(p *place) bool { return p.node["query_location"] == nil })
	slices.SortStableFunc(all, func(a, b *place) int { return cmp.Compare(t.at(a.node), t.at(b.node)) })
	return all
}

// is reports whether the node has the given type.
func (p *place) is(kind string) bool { return p != nil && text(p.node, "type") == kind }

// within reports whether the node or one of its ancestors has the given type.
func (p *place) within(kind string) bool { return p != nil && (p.is(kind) || p.parent.within(kind)) }

// keepNames returns edits that give each of the select items its current column name as an alias. Without an
// alias, DuckDB names a column after its expression, so the name would change when other edits change the
// expression.
func (t *tree) keepNames(ctx context.Context, db derive.Querier, items []node) (edits []edit, err error) {
	var named []node
	seen := map[int]bool{}
	for _, item := range items {
		if item == nil || seen[t.at(item)] && t.at(item) >= 0 {
			continue
		}
		seen[t.at(item)] = true
		if start := t.itemStart(item); start >= 0 {
			named = append(named, item)
			edits = append(edits, edit{span: span{start, start}})
		}
	}
	names, err := derive.ColumnNames(ctx, db, named)
	for i, name := range names {
		edits[i].text = duckdb.QuoteName(name) + ":"
	}
	return edits, err
}

// itemStart returns the index of the first token of a select item. It returns -1 for an item that needs no alias
// because its column isn't named after the expression's text, such as a star or a plain column.
func (t *tree) itemStart(item node) int {
	inner := -1
	for _, p := range t.places(item) {
		switch {
		case p.within("SELECT_NODE"):
		case p.is("STAR") || text(item, "class") == "COLUMN_REF":
			return -1
		case inner < 0:
			inner = t.at(p.node)
		}
	}
	// Look for the item's SELECT at each level of brackets, from the innermost outwards.
	for ; inner >= 0; inner = t.token(inner).opener {
		start := -1
		for i := t.token(inner).opener + 1; i < inner; i = t.next(i) {
			switch {
			case t.isKeyword(i, "select"), start >= 0 && t.is(i, ","), start == i && t.is(i, "distinct", "all"):
				start = i + 1
			case start == i && t.is(i, "on"):
				start = t.next(i + 1)
			}
		}
		if start >= 0 {
			return start
		}
	}
	return -1
}
