// Package bound decides how a query's tables may be divided among batches, so that the answers of
// all batches together are the query's answer. It reads the bound plan that DuckDB writes before
// it optimizes. Package derive picks one of the valid choices, and rewrites the query.
package bound

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// object is an operator, an expression or a type, as json_serialize_plan writes it.
type object = map[string]any

// Plan is a query's operators, reduced to what they need of their rows.
type Plan struct {
	root     *operator
	columns  []column // by ID
	tables   map[int][]columnID
	volatile []string
	err      error // the first part of the plan that is not understood
}

// columnID identifies a value of each row. A column keeps its ID through all operators that leave its
// values unchanged.
type columnID int

// column describes a columnID.
type column struct {
	typ object
	// from is the column of which this one is a cast, or a copy with additional NULLs; -1 for none.
	from          columnID
	cast, tryCast bool
	// read means that an expression or the answer has the value. Tested means that a filter keeps
	// the rows in which it is true.
	read, tested bool
}

// equality says that two columns are equal. If it is nullSafe, NULL equals NULL.
type equality struct {
	left, right columnID
	nullSafe    bool
}

// combination is how an operator combines the rows of its children.
type combination int

const (
	// innerJoin combines each row of a child with each row of the other children. A projection or a
	// filter is such a join of one child.
	innerJoin combination = iota
	// leftJoin decides each left row by all of its matches on the right: a left, semi, anti or mark
	// join, or a correlated subquery.
	leftJoin
	// fullJoin keeps the rows of both sides that have no match.
	fullJoin
	// union appends the rows of its children.
	union
)

// operator is a node of a Plan.
type operator struct {
	name     string // DuckDB's, without LOGICAL_
	combines combination
	children []*operator
	out      []columnID
	table    int // the table that it scans; -1 for none
	equal    []equality
	// groups are sets of columns. Rows that agree in a set must be in one batch.
	groups   [][]columnID
	mark     columnID // of a mark join; -1 otherwise
	volatile string   // a volatile function that it calls
}

// firstTable is the number of rows by which a plan shows the stand-in for table 0.
const firstTable = 1 << 50

// StandIn returns a table function that takes the place of a numbered table in the query that is
// bound. Values has one expression of each column's type.
func StandIn(table int, values []string) string {
	return fmt.Sprintf("repeat_row(%s, num_rows := %d)", strings.Join(values, ", "), firstTable+table)
}

// Read reads the result of json_serialize_plan for a query whose tables are stand-ins. Volatile names the
// functions whose value changes with each call. It returns an error for a plan that it doesn't understand.
func Read(document string, volatile []string) (*Plan, error) {
	var top object
	if err := json.Unmarshal([]byte(document), &top); err != nil {
		return nil, fmt.Errorf("its plan can't be read: %w", err)
	}
	plans := objects(top, "plans")
	if len(plans) != 1 {
		return nil, fmt.Errorf("DuckDB shows no plan for it: %s", text(top, "error_message"))
	}
	p := &Plan{tables: map[int][]columnID{}, volatile: volatile}
	p.root = p.operator(plans[0])
	p.use(p.root.out...)
	return p, p.err
}

// Operators that can end the part of a plan which runs in each batch.
const (
	Aggregate = "AGGREGATE_AND_GROUP_BY"
	Distinct  = "DISTINCT"
	Order     = "ORDER_BY"
	Limit     = "LIMIT"
)

// Below returns the plan of the input of the outermost operator with a name, or nil if there is none.
// It doesn't search subqueries in expressions.
func (p *Plan) Below(name string) *Plan {
	for o := p.root; len(o.children) > 0; o = o.children[0] {
		if o.name == name {
			below := *p
			below.root = o.children[0]
			return &below
		}
	}
	return nil
}

// Used returns the indexes of a table's columns on which the answer depends.
func (p *Plan) Used(table int) (used []int) {
	for i, id := range p.tables[table] {
		if c := p.columns[id]; c.read || c.tested {
			used = append(used, i)
		}
	}
	return used
}

// operator reads an operator and its children.
func (p *Plan) operator(n object) *operator {
	o := &operator{name: strings.TrimPrefix(text(n, "type"), "LOGICAL_"), table: -1, mark: -1}
	var in []columnID
	for _, c := range objects(n, "children") {
		child := p.operator(c)
		o.children, in = append(o.children, child), append(in, child.out...)
	}
	switch o.out = in; o.name {
	case "GET":
		p.scan(o, n, in)
	case "DUMMY_SCAN":
		o.out = p.fresh(nil)
	case "DELIM_GET", "CHUNK_GET":
		o.out = p.fresh(objects(n, "chunk_types")...)
	case "EXPRESSION_GET":
		p.reads(o, n["expressions"], in)
		o.out = p.fresh(objects(n, "expr_types")...)
	case "PROJECTION":
		o.out = p.values(o, objects(n, "expressions"), in)
	case "UNNEST":
		o.out = slices.Concat(in, p.values(o, objects(n, "expressions"), in))
	case "FILTER":
		p.filter(o, objects(n, "expressions"), in)
		o.out = p.pick(in, n["projection_map"])
	case Aggregate:
		p.aggregate(o, n, in)
	case "WINDOW":
		for _, e := range objects(n, "expressions") {
			o.groups = append(o.groups, p.keys(o, objects(e, "partitions"), in))
		}
		o.out = slices.Concat(in, p.values(o, objects(n, "expressions"), in))
	case Distinct:
		p.reads(o, n["order_by"], in)
		o.groups = [][]columnID{p.keys(o, objects(n, "distinct_targets"), in)}
	case Order, Limit:
		p.reads(o, []any{n["orders"], n["limit_val"], n["offset_val"]}, in)
		o.groups, o.out = [][]columnID{nil}, p.pick(in, n["projections"])
	case "SAMPLE":
		o.groups, o.volatile = [][]columnID{nil}, "a sample"
	case "CROSS_PRODUCT":
	case "COMPARISON_JOIN", "ANY_JOIN", "ASOF_JOIN", "DELIM_JOIN":
		p.join(o, n, in)
	case "UNION", "INTERSECT", "EXCEPT":
		p.setOperation(o, n, in)
	default:
		p.fail("it has the operator " + o.name)
	}
	return o
}

func (p *Plan) fail(reason string) {
	if p.err == nil {
		p.err = errors.New(reason)
	}
}

// scan reads a table function. A lateral one has a child, and passes some of its columns on.
func (p *Plan) scan(o *operator, n object, in []columnID) {
	for _, child := range o.children { // DuckDB doesn't number the columns in it
		child.each(func(below *operator) {
			if below.table >= 0 {
				p.fail("an argument of a table function reads a table")
			}
		})
	}
	all := p.fresh(objects(n, "returned_types")...)
	for _, parameter := range objects(n, "named_parameters") {
		if rows := number(field(parameter, "value")["value"]); text(n, "name") == "repeat_row" && rows >= firstTable {
			o.table, p.tables[rows-firstTable] = rows-firstTable, all
		}
	}
	o.out = nil
	for _, c := range objects(n, "column_indexes") {
		o.out = append(o.out, p.at(all, number(c["index"])))
	}
	if len(o.out) == 0 { // a scan gives at least one column
		o.out = p.fresh(nil)
	}
	if passed, _ := n["projected_input"].([]any); len(passed) > 0 {
		o.out = append(o.out, p.pick(in, passed)...)
	}
}

// filter reads conditions that must all be true.
func (p *Plan) filter(o *operator, conditions []object, in []columnID) {
	for _, e := range conditions {
		switch kind := text(e, "type"); kind {
		case "CONJUNCTION_AND":
			p.filter(o, objects(e, "children"), in)
		case "COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM":
			p.compare(o, e, kind, in, in)
		case "BOUND_REF":
			for id := p.value(o, e, in); id >= 0; id = p.columns[id].from {
				p.columns[id].tested = true
			}
		default:
			p.reads(o, e, in)
		}
	}
}

// compare reads a comparison whose sides have their own inputs.
func (p *Plan) compare(o *operator, e object, kind string, left, right []columnID) {
	l, r := p.value(o, field(e, "left"), left), p.value(o, field(e, "right"), right)
	p.use(l, r)
	if nullSafe := kind == "COMPARE_NOT_DISTINCT_FROM"; nullSafe || kind == "COMPARE_EQUAL" {
		o.equal = append(o.equal, equality{l, r, nullSafe})
	}
}

// aggregate reads a GROUP BY. A key that some grouping set lacks is NULL in the rows of that set.
func (p *Plan) aggregate(o *operator, n object, in []columnID) {
	keys := p.keys(o, objects(n, "groups"), in)
	sets, _ := n["grouping_sets"].([]any)
	for _, set := range sets {
		var group []columnID
		if indexes, _ := set.([]any); len(indexes) > 0 {
			group = p.pick(keys, indexes)
		}
		o.groups = append(o.groups, group)
	}
	if len(sets) == 0 {
		o.groups = [][]columnID{keys}
	}
	o.out = slices.Clone(keys)
	for i, key := range keys {
		if slices.ContainsFunc(o.groups, func(group []columnID) bool { return !slices.Contains(group, key) }) {
			o.out[i] = p.nullable(key)[0]
		}
	}
	functions, _ := n["grouping_functions"].([]any)
	o.out = slices.Concat(o.out, p.values(o, objects(n, "expressions"), in), p.fresh(make([]object, len(functions))...))
}

// join reads a join. DuckDB has turned right joins into left ones.
func (p *Plan) join(o *operator, n object, in []columnID) {
	left, right := o.children[0].out, o.children[1].out
	for _, e := range objects(n, "conditions") {
		p.compare(o, e, text(e, "comparison"), left, right)
	}
	p.reads(o, []any{n["condition"], n["predicate"]}, in)
	switch kind := text(n, "join_type"); {
	case kind == "INNER" && (o.name == "ASOF_JOIN" || o.name == "DELIM_JOIN"):
		o.combines = leftJoin
	case kind == "INNER":
	case kind == "LEFT", kind == "SINGLE":
		o.combines, o.out = leftJoin, slices.Concat(left, p.nullable(right...))
	case kind == "SEMI", kind == "ANTI":
		o.combines, o.out = leftJoin, left
	case kind == "MARK":
		o.mark = p.fresh(nil)[0]
		o.combines, o.out = leftJoin, append(slices.Clone(left), o.mark)
	case kind == "FULL":
		o.combines, o.out = fullJoin, p.nullable(in...)
	default:
		p.fail("it has a join of the type " + kind)
	}
}

// setOperation reads a UNION, INTERSECT or EXCEPT. The last two join on all columns, and count equal rows.
func (p *Plan) setOperation(o *operator, n object, in []columnID) {
	p.use(in...)
	left, right := o.children[0].out, o.children[1].out
	switch {
	case len(left) != len(right):
		p.fail("its set operation is not understood")
	case o.name == "UNION":
		o.combines, o.out = union, p.fresh(make([]object, len(left))...)
		if n["setop_all"] == false {
			o.groups = [][]columnID{nil}
		}
	default:
		o.combines, o.out, o.groups = leftJoin, left, [][]columnID{left}
		for i := range left {
			o.equal = append(o.equal, equality{left[i], right[i], true})
		}
	}
}
