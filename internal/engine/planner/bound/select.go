package bound

import (
	"errors"
	"slices"
)

// Select is the outermost SELECT of a plan. It identifies the clauses that need all rows, such as ORDER BY, so
// that a merge can apply them after the batches.
type Select struct {
	plan *Plan
	// Rows is the input of the SELECT's DISTINCT, ORDER BY and LIMIT, or nil if it has none of these clauses.
	Rows *Plan
	// Records is the input of the SELECT's aggregates, or nil if it doesn't aggregate.
	Records *Plan
	// Windows means that the SELECT has a window function.
	Windows bool

	modifiers []*operator // outermost first
	aggregate *operator
	// volatile names a volatile function that the SELECT calls in its keys, in its aggregates or after
	// aggregating. It is empty if there is none.
	volatile string
}

// Select returns the plan's outermost SELECT.
func (p *Plan) Select() *Select {
	s := &Select{plan: p}
	o := p.root
	if dropsSortKeys(o) {
		o = o.children[0]
	}
	for ; o.isModifier(); o = o.children[0] {
		s.modifiers = append(s.modifiers, o)
		s.Rows = p.below(o)
	}
	if o.name != projection { // the query is a set operation, such as UNION
		return s
	}
	// Walk down the operators of this SELECT. The walk doesn't enter subqueries: a subquery in an expression is on
	// the right side of a join, and a subquery in FROM starts with a projection or a modifier.
	for own := o; o == own || slices.Contains(belowProjection, o.name); o = o.children[0] {
		s.Windows = s.Windows || o.name == window && len(o.groups) > 0
		if o.volatile != "" {
			s.volatile = o.volatile
		}
		if o.name == aggregate {
			s.aggregate = o
			s.Records = p.below(o)
			break
		}
	}
	return s
}

// belowProjection lists the operators that can appear between a SELECT's projection and its tables.
var belowProjection = []string{"UNNEST", "FILTER", window, aggregate, "CROSS_PRODUCT", "COMPARISON_JOIN", "ANY_JOIN", "DELIM_JOIN"}

func (o *operator) isModifier() bool { return o.name == limit || o.name == order || o.name == distinct }

// dropsSortKeys reports whether o is the projection that DuckDB adds to remove a SELECT's sort keys, rather than
// the start of a separate SELECT. The test relies on DuckDB giving consecutive table indexes to the operators of
// one SELECT.
func dropsSortKeys(o *operator) bool {
	const distance = 5
	if o.name != projection || !o.children[0].isModifier() {
		return false
	}
	below := o.children[0]
	for below.isModifier() {
		below = below.children[0]
	}
	return below.name == projection && number(below.node["table_index"])+distance == number(o.node["table_index"])
}

// below returns the plan of an operator's input.
func (p *Plan) below(o *operator) *Plan {
	below := *p
	below.root = o.children[0]
	return &below
}

// Modifiers are the DISTINCT, ORDER BY, LIMIT and OFFSET of a SELECT.
type Modifiers struct {
	Distinct bool
	Orders   []SortKey
	// Limit and Offset are -1 if the SELECT has none.
	Limit, Offset int64
}

// SortKey is a column by which a SELECT sorts. ORDER BY ALL yields one SortKey for each column.
type SortKey struct {
	// Column is the key's index in the answer, or -1 if the answer doesn't include it.
	Column                 int
	Collation              string
	Descending, NullsFirst bool
	id                     columnID
}

// Modifiers returns the modifiers of a SELECT, or an error if a merge can't apply them.
func (s *Select) Modifiers() (m Modifiers, err error) {
	m = Modifiers{Limit: -1, Offset: -1}
	for _, o := range s.modifiers {
		switch o.name {
		case distinct:
			m.Distinct = true
			if text(o.node, "distinct_type") != "DISTINCT" {
				err = errors.New("DISTINCT ON depends on the order of all records")
			}
		case order:
			m.Orders, err = s.orders(o)
		case limit:
			m.Limit, err = rowCount(field(o.node, "limit_val"))
			if err == nil {
				m.Offset, err = rowCount(field(o.node, "offset_val"))
			}
		}
		if err != nil {
			break
		}
	}
	return m, err
}

// rowCount returns the value of a LIMIT or OFFSET, or -1 if the clause is absent.
func rowCount(n object) (int64, error) {
	switch text(n, "type") {
	case "UNSET":
		return -1, nil
	case "CONSTANT_VALUE":
		return int64(number(n["constant_integer"])), nil
	case "EXPRESSION_VALUE":
		return 0, errors.New("LIMIT and OFFSET are not plain numbers")
	}
	return 0, errors.New("a LIMIT in percent needs all records at once")
}

func (s *Select) orders(o *operator) (keys []SortKey, err error) {
	for _, term := range objects(o.node, "orders") {
		e := field(term, "expression")
		// For some types, DuckDB wraps the sort key in a function before comparing it. Skip that function, because
		// the merge's ORDER BY will add it again.
		for len(objects(e, "children")) == 1 {
			e = objects(e, "children")[0]
		}
		ids := columnsIn([]object{e}, o.in)
		if len(ids) == 0 {
			return nil, errors.New("its ORDER BY is not understood")
		}
		keys = append(keys, SortKey{
			Column: slices.Index(s.plan.root.out, ids[0]), Collation: text(field(field(e, "return_type"), "type_info"), "collation"), id: ids[0],
			Descending: text(term, "type") == "DESCENDING", NullsFirst: text(term, "null_order") == "NULLS FIRST",
		})
	}
	return keys, nil
}

// Find looks for a sort key in `in`, the plan of a second query. That query must return the same rows as this
// SELECT, with extra columns at the end. Find returns the key's index among the extra columns, or -1.
func (s *Select) Find(key SortKey, in *Plan) int {
	own := s.plan.meanings()
	others := in.meanings()
	if own.ofRows(s.Rows.root) != others.ofRows(in.root) {
		return -1
	}
	return slices.Index(others.ofColumns(in.root.out[min(len(s.plan.root.out), len(in.root.out)):]), own.ofColumn(key.id))
}

// ErrCollation says that a value has a collation. A collation is a part of the value's type, and Arrow can't carry it.
var ErrCollation = errors.New("a collation can't be carried from batch to batch")

// CheckAnswer returns an error if the rows of a SELECT's answer can't be passed from batches to a merge.
func (p *Plan) CheckAnswer() error {
	o := p.root
	for o.isModifier() {
		o = o.children[0]
	}
	for _, e := range objects(o.node, "expressions") {
		if hasCollation(e["return_type"]) {
			return ErrCollation
		}
	}
	return nil
}

// HasCollation reports whether any value in a plan has a collation.
func (p *Plan) HasCollation() bool { return hasCollation(p.document) }

func hasCollation(v any) bool {
	switch v := v.(type) {
	case []any:
		return slices.ContainsFunc(v, hasCollation)
	case object:
		for _, e := range v {
			if hasCollation(e) {
				return true
			}
		}
		return text(v, "collation") != ""
	}
	return false
}

// CheckGroups returns an error if the keys and aggregates of a SELECT can't be computed in parts. The caller must
// check whether each aggregate function can be split.
func (s *Select) CheckGroups() error {
	o := s.aggregate
	switch {
	// A volatile function prevents the split, which may change how often an expression is evaluated.
	case s.volatile != "":
		return errors.New(s.volatile + " returns a different value on each call")
	case hasCollation(o.node["groups"]) || hasCollation(o.node["expressions"]):
		return ErrCollation
	case s.HasSets() && len(s.plan.meanings().ofKeys(o.keys)) < len(o.keys):
		return errors.New("its grouping sets name a key in several ways")
	}
	for _, call := range objects(o.node, "expressions") {
		if len(sortKeys(field(call, "order_bys"))) > 0 {
			return errors.New(text(call, "name") + " depends on the order of all records")
		}
	}
	return nil
}

// Aggregates returns the names of the aggregate functions that a SELECT calls.
func (s *Select) Aggregates() (names []string) {
	for _, call := range objects(s.aggregate.node, "expressions") {
		if !isKeyValue(call) {
			names = append(names, text(call, "name"))
		}
	}
	return names
}

// Keys returns the number of grouping keys. The SELECT must aggregate.
func (s *Select) Keys() int { return len(s.aggregate.keys) }

// HasSets reports whether the SELECT has ROLLUP, CUBE or several GROUPING SETS. The SELECT must aggregate.
func (s *Select) HasSets() bool { return len(s.aggregate.groups) > 1 }

// IsKey reports whether a column of the answer is a grouping key. It is meant for a SELECT with GROUP BY ALL.
func (s *Select) IsKey(column int) bool {
	return column < len(s.plan.root.out) && slices.Contains(s.aggregate.keys, s.plan.root.out[column])
}

// IsPlain reports whether a query and its subqueries only filter, project and join.
func (p *Plan) IsPlain() bool {
	return !p.root.has(func(o *operator) bool { return len(o.groups) > 0 || o.combines == union })
}

// Reduces reports whether a query or one of its subqueries aggregates, or has DISTINCT, ORDER BY or LIMIT.
func (p *Plan) Reduces() bool {
	return p.root.has(func(o *operator) bool { return o.name == aggregate || o.isModifier() })
}
