package logicalplan

import (
	"errors"
	"slices"
)

// A query that can't run independently over each batch can often be split at its outermost SELECT: the batches compute
// the input of its aggregates, or of its modifiers (DISTINCT, ORDER BY and LIMIT), and a final query, the merge,
// combines their outputs. This file locates these parts in a plan, and checks whether a merge can apply them.

// Select is the outermost SELECT of a plan. It identifies the clauses that need all rows, such as ORDER BY, so
// that a merge can apply them after the batches.
type Select struct {
	plan *Plan
	// ModifierInput is the input of the SELECT's DISTINCT, ORDER BY and LIMIT, or nil if it has none of these clauses.
	ModifierInput *Plan
	// AggregateInput is the input of the SELECT's aggregates, or nil if it doesn't aggregate.
	AggregateInput *Plan
	// HasWindowFunction means that the SELECT has a window function.
	HasWindowFunction bool

	modifiers []*operator // outermost first
	aggregate *operator
	// volatileFunction names a volatile function that the SELECT calls in its keys, in its aggregates or after
	// aggregating. It is empty if there is none.
	volatileFunction string
}

// OutermostSelect returns the plan's outermost SELECT.
func (p *Plan) OutermostSelect() *Select {
	s := &Select{plan: p}
	o := p.root
	if dropsSortKeys(o) {
		o = o.children[0]
	}
	for ; o.isDistinctOrderOrLimit(); o = o.children[0] {
		s.modifiers = append(s.modifiers, o)
		s.ModifierInput = p.inputPlan(o)
	}

	if o.name != opProjection { // the query is a set operation, such as UNION
		return s
	}

	// Walk down the operators of this SELECT. The walk doesn't enter subqueries: a subquery in an expression is on
	// the right side of a join, and a subquery in FROM starts with a projection or a modifier.
	for own := o; o == own || slices.Contains(selectBodyOperators, o.name); o = o.children[0] {
		s.HasWindowFunction = s.HasWindowFunction || o.name == opWindow && len(o.groupingSets) > 0
		if o.volatileFunction != "" {
			s.volatileFunction = o.volatileFunction
		}
		if o.name == opAggregate {
			s.aggregate = o
			s.AggregateInput = p.inputPlan(o)
			break
		}
	}
	return s
}

// selectBodyOperators lists the operators that can appear between a SELECT's projection and its tables.
var selectBodyOperators = []string{"UNNEST", "FILTER", opWindow, opAggregate, "CROSS_PRODUCT", "COMPARISON_JOIN", "ANY_JOIN", "DELIM_JOIN"}

func (o *operator) isDistinctOrderOrLimit() bool {
	return o.name == opLimit || o.name == opOrderBy || o.name == opDistinct
}

// dropsSortKeys reports whether o is the projection that DuckDB adds to remove a SELECT's sort keys, rather than
// the start of a separate SELECT. The test relies on DuckDB giving consecutive table indexes to the operators of
// one SELECT.
func dropsSortKeys(o *operator) bool {
	const distance = 5 // between the table indexes of a SELECT's own projection and of the added one
	if o.name != opProjection || !o.children[0].isDistinctOrderOrLimit() {
		return false
	}

	below := o.children[0]
	for below.isDistinctOrderOrLimit() {
		below = below.children[0]
	}
	return below.name == opProjection && jsonInt(below.planJSON["table_index"])+distance == jsonInt(o.planJSON["table_index"])
}

// inputPlan returns the plan of an operator's input.
func (p *Plan) inputPlan(o *operator) *Plan {
	below := *p
	below.root = o.children[0]
	return &below
}

// ResultModifiers are the DISTINCT, ORDER BY, LIMIT and OFFSET of a SELECT.
type ResultModifiers struct {
	Distinct bool
	SortKeys []SortKey
	// Limit and Offset are -1 if the SELECT has none.
	Limit, Offset int64
}

// SortKey is a column by which a SELECT sorts. ORDER BY ALL yields one SortKey for each column.
type SortKey struct {
	// ResultColumn is the key's index in the result, or -1 if the result doesn't include it.
	ResultColumn           int
	Collation              string
	Descending, NullsFirst bool
	id                     columnID
}

// Modifiers returns the modifiers of a SELECT, or an error if a merge can't apply them.
func (s *Select) Modifiers() (m ResultModifiers, err error) {
	m = ResultModifiers{Limit: -1, Offset: -1}
	for _, o := range s.modifiers {
		switch o.name {
		case opDistinct:
			m.Distinct = true
			if stringField(o.planJSON, "distinct_type") != "DISTINCT" {
				err = errors.New("DISTINCT ON depends on the order of all records")
			}
		case opOrderBy:
			m.SortKeys, err = s.parseSortKeys(o)
		case opLimit:
			m.Limit, err = parseLimitOrOffset(objectField(o.planJSON, "limit_val"))
			if err != nil {
				return m, err
			}
			m.Offset, err = parseLimitOrOffset(objectField(o.planJSON, "offset_val"))
		}
		if err != nil {
			return m, err
		}
	}
	return m, nil
}

// parseLimitOrOffset returns the value of a LIMIT or OFFSET, or -1 if the clause is absent.
func parseLimitOrOffset(n jsonObject) (int64, error) {
	switch stringField(n, "type") {
	case "UNSET":
		return -1, nil
	case "CONSTANT_VALUE":
		return int64(jsonInt(n["constant_integer"])), nil
	case "EXPRESSION_VALUE":
		return 0, errors.New("LIMIT and OFFSET are not plain numbers")
	}
	return 0, errors.New("a LIMIT in percent needs all records at once")
}

func (s *Select) parseSortKeys(o *operator) (keys []SortKey, err error) {
	for _, term := range objectsField(o.planJSON, "orders") {
		e := objectField(term, "expression")
		// For some types, DuckDB wraps the sort key in a function before comparing it. Skip that function, because
		// the merge's ORDER BY will add it again.
		for len(objectsField(e, "children")) == 1 {
			e = objectsField(e, "children")[0]
		}

		ids := directColumnRefs([]jsonObject{e}, o.inputColumns)
		if len(ids) == 0 {
			return nil, errors.New("its ORDER BY is not understood")
		}
		keys = append(keys, SortKey{
			ResultColumn: slices.Index(s.plan.root.outputColumns, ids[0]),
			Collation:    stringField(objectField(objectField(e, "return_type"), "type_info"), "collation"),
			Descending:   stringField(term, "type") == "DESCENDING",
			NullsFirst:   stringField(term, "null_order") == "NULLS FIRST",
			id:           ids[0],
		})
	}
	return keys, nil
}

// FindSortKeyColumn looks for a sort key in the plan of an extended query, which must return the same rows as this
// SELECT, with extra columns at the end. It returns the key's index among the extra columns, or -1.
func (s *Select) FindSortKeyColumn(key SortKey, extended *Plan) int {
	own := s.plan.newSemanticHasher()
	others := extended.newSemanticHasher()
	if own.hashRows(s.ModifierInput.root) != others.hashRows(extended.root) {
		return -1
	}

	columns := extended.root.outputColumns
	extraColumns := columns[min(len(s.plan.root.outputColumns), len(columns)):]
	return slices.Index(others.hashColumns(extraColumns), own.hashColumn(key.id))
}

// ErrCollation says that a value has a collation. A collation is a part of the value's type, and Arrow can't carry it.
var ErrCollation = errors.New("a collation can't be carried from batch to batch")

// CheckResultHasNoCollation returns an error if the rows of a SELECT's result can't be passed from batches to a merge.
func (p *Plan) CheckResultHasNoCollation() error {
	o := p.root
	for o.isDistinctOrderOrLimit() {
		o = o.children[0]
	}
	for _, e := range objectsField(o.planJSON, "expressions") {
		if hasCollation(e["return_type"]) {
			return ErrCollation
		}
	}
	return nil
}

// HasCollation reports whether any value in a plan has a collation.
func (p *Plan) HasCollation() bool { return hasCollation(p.rootJSON) }

func hasCollation(v any) bool {
	switch v := v.(type) {
	case []any:
		return slices.ContainsFunc(v, hasCollation)
	case jsonObject:
		for _, e := range v {
			if hasCollation(e) {
				return true
			}
		}
		return stringField(v, "collation") != ""
	}
	return false
}

// CheckPartialAggregation returns an error if the keys and aggregates of a SELECT can't be computed in parts. The
// caller must check whether each aggregate function can be split.
func (s *Select) CheckPartialAggregation() error {
	o := s.aggregate
	switch {
	// A volatile function prevents the split, which may change how often an expression is evaluated.
	case s.volatileFunction != "":
		return errors.New(s.volatileFunction + " returns a different value on each call")
	case hasCollation(o.planJSON["groups"]) || hasCollation(o.planJSON["expressions"]):
		return ErrCollation
	case s.HasGroupingSets() && len(s.plan.newSemanticHasher().hashGroupingKeys(o.groupingKeys)) < len(o.groupingKeys):
		return errors.New("its grouping sets refer to the same key by different expressions")
	}

	for _, call := range objectsField(o.planJSON, "expressions") {
		if len(orderByExpressions(objectField(call, "order_bys"))) > 0 {
			return errors.New(stringField(call, "name") + " depends on the order of all records")
		}
	}
	return nil
}

// AggregateFunctionNames returns the names of the aggregate functions that a SELECT calls.
func (s *Select) AggregateFunctionNames() (names []string) {
	for _, call := range objectsField(s.aggregate.planJSON, "expressions") {
		if !isCollatedKeyAggregate(call) {
			names = append(names, stringField(call, "name"))
		}
	}
	return names
}

// GroupingKeyCount returns the number of grouping keys. The SELECT must aggregate.
func (s *Select) GroupingKeyCount() int { return len(s.aggregate.groupingKeys) }

// HasGroupingSets reports whether the SELECT has ROLLUP, CUBE or several GROUPING SETS. The SELECT must aggregate.
func (s *Select) HasGroupingSets() bool { return len(s.aggregate.groupingSets) > 1 }

// IsGroupingKey reports whether a column of the result is a grouping key. It is meant for a SELECT with GROUP BY ALL.
func (s *Select) IsGroupingKey(column int) bool {
	return column < len(s.plan.root.outputColumns) && slices.Contains(s.aggregate.groupingKeys, s.plan.root.outputColumns[column])
}

// IsSelectProjectJoin reports whether a query and its subqueries only filter, project and join.
func (p *Plan) IsSelectProjectJoin() bool {
	return !p.root.anyInSubtree(func(o *operator) bool { return len(o.groupingSets) > 0 || o.combineKind == union })
}

// HasAggregateOrModifier reports whether a query or one of its subqueries aggregates, or has DISTINCT, ORDER BY or
// LIMIT.
func (p *Plan) HasAggregateOrModifier() bool {
	return p.root.anyInSubtree(func(o *operator) bool { return o.name == opAggregate || o.isDistinctOrderOrLimit() })
}
