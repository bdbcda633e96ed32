// Package bound analyzes DuckDB's bound plan, before optimization, to learn what a query means. It decides how the
// query's tables may be divided among batches, what the query's keys and aggregates are, and whether two queries
// compute the same result. Package derive writes the SQL.
package bound

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
)

// object is an operator, an expression or a type, as json_serialize_plan writes it.
type object = map[string]any

// Plan is a simplified tree of a query's operators. For each operator, it records which rows must be in the same
// batch.
type Plan struct {
	document object
	root     *operator
	columns  []column           // indexed by columnID
	tables   [][]columnID       // the columns of each stand-in table; nil for a table that isn't scanned
	with     map[int]*withQuery // the WITH queries, keyed by DuckDB's table index
	leaves   int                // the number of leaf operators read so far
	err      error              // the error for the first part of the plan that is not understood
}

// withQuery is the plan of a WITH query.
type withQuery struct {
	root *operator
	read bool // an operator already reads this query
}

// columnID identifies a column of the plan. A column keeps its ID through all operators that leave its values
// unchanged.
type columnID int

// column describes the column that a columnID identifies.
type column struct {
	typ object
	// from is the source column if this column is a cast, or a copy with additional NULLs. Otherwise it is -1.
	from          columnID
	cast, tryCast bool
	// read means that an expression or the answer uses the value. tested means that a filter keeps only the rows in
	// which the column is true.
	read, tested bool
	// by is the operator that creates the column. The expression field says how the column is computed, and `in`
	// lists the columns that the expression can refer to. The expression is nil for a scanned or copied column.
	by         *operator
	expression object
	in         []columnID
}

// equality says that two columns are equal. If nullSafe is set, two NULLs count as equal.
type equality struct {
	left, right columnID
	nullSafe    bool
}

// combination is how an operator combines the rows of its children.
type combination int

const (
	// innerJoin combines each row of a child with each row of the other children. A projection or a filter counts
	// as an inner join with a single child.
	innerJoin combination = iota
	// leftJoin is a join that needs all matches of a left row to produce that row's output. Left, semi, anti and
	// mark joins are of this kind, and so are correlated subqueries.
	leftJoin
	// fullJoin is a join that keeps the unmatched rows of both sides.
	fullJoin
	// union appends the rows of its children.
	union
)

// operator is a node of a Plan.
type operator struct {
	name     string // DuckDB's name, without the prefix LOGICAL_
	node     object
	combines combination
	children []*operator
	in, out  []columnID
	first    columnID // the first column that this operator creates
	leaf     int      // the operator's number among the leaves, if it is a leaf
	table    int      // the table that the operator scans; -1 for none
	equal    []equality
	// groups are sets of columns. Rows that are equal in all columns of a set must be in the same batch.
	groups [][]columnID
	keys   []columnID // the grouping keys, if this is an aggregate
	mark   columnID   // the mark column of a mark join; -1 otherwise
	// correlated means that the operator is part of a subquery that is computed for each value of the outer query.
	correlated bool
	volatile   string // the name of a volatile function that the operator calls, if any
}

// firstTable is the base of the row counts that identify stand-ins in a plan. The stand-in for table n is a call
// of repeat_row with firstTable + n rows.
const firstTable = 1 << 50

// StandIn returns the SQL of a table function call that takes the place of a table while DuckDB binds the query.
// The table argument is the table's number. The values argument has one expression for each column, which gives
// the column its type.
func StandIn(table int, values []string) string {
	return fmt.Sprintf("repeat_row(%s, num_rows := %d)", strings.Join(values, ", "), firstTable+table)
}

// Read parses the result of json_serialize_plan for a query whose tables are stand-ins. The tables argument is the
// number of stand-ins. If Read understands only part of the plan, it returns both the plan and an error.
func Read(document string, tables int) (*Plan, error) {
	root, err := decode(document)
	if err != nil {
		return nil, err
	}
	p := &Plan{document: root, tables: make([][]columnID, tables), with: map[int]*withQuery{}}
	p.root = p.operator(root)
	p.use(p.root.out...)
	return p, p.err
}

// decode returns the top operator in a result of json_serialize_plan.
func decode(document string) (object, error) {
	var top object
	decoder := json.NewDecoder(strings.NewReader(QuoteInfinity(document)))
	decoder.UseNumber()
	if err := decoder.Decode(&top); err != nil {
		return nil, fmt.Errorf("its plan can't be read: %w", err)
	}
	plans := objects(top, "plans")
	if len(plans) != 1 {
		return nil, fmt.Errorf("DuckDB shows no plan for it: %s", text(top, "error_message"))
	}
	return plans[0], nil
}

// QuoteInfinity turns DuckDB's JSON into valid JSON by quoting Infinity and NaN. DuckDB writes such values for
// constants like 1e400.
func QuoteInfinity(document string) string {
	// This check is much faster than running the Replacer.
	if !strings.Contains(document, "Infinity") && !strings.Contains(document, "NaN") {
		return document
	}
	return quoteInfinity(document)
}

var quoteInfinity = strings.NewReplacer(`"value":Infinity`, `"value":"Infinity"`, `"value":-Infinity`, `"value":"-Infinity"`, `"value":NaN`, `"value":"NaN"`).Replace

// DuckDB's names for the operators that make up a SELECT.
const (
	aggregate  = "AGGREGATE_AND_GROUP_BY"
	window     = "WINDOW"
	projection = "PROJECTION"
	distinct   = "DISTINCT"
	order      = "ORDER_BY"
	limit      = "LIMIT"
)

// Reads reports whether the plan scans a table. For example, it returns false if the table appears only in an
// unused WITH query.
func (p *Plan) Reads(table int) bool { return p.tables[table] != nil }

// operator converts a JSON node and its descendants to a tree of operators.
func (p *Plan) operator(n object) *operator {
	o := &operator{name: strings.TrimPrefix(text(n, "type"), "LOGICAL_"), node: n, table: -1, mark: -1}
	children := objects(n, "children")
	// Drop this node. The WITH query becomes a child of each operator that reads it.
	if o.name == "MATERIALIZED_CTE" {
		p.with[number(n["table_index"])] = &withQuery{root: p.operator(children[0])}
		return p.operator(children[1])
	}
	for _, c := range children {
		child := p.operator(c)
		o.children = append(o.children, child)
		o.in = append(o.in, child.out...)
	}
	if len(children) == 0 {
		p.leaves++
		o.leaf = p.leaves
	}
	o.first = columnID(len(p.columns))
	p.describe(o, n, o.in)
	for id := int(o.first); id < len(p.columns); id++ {
		p.columns[id].by = o
	}
	o.correlated = o.name == "DELIM_GET" || slices.ContainsFunc(o.children, func(c *operator) bool {
		// A DELIM_JOIN ends the correlation of the subquery on its right side.
		return c.correlated && (o.name != "DELIM_JOIN" || c == o.children[0])
	})
	return o
}

// describe fills in an operator's output columns. It also records which of the operator's input rows must be in
// the same batch.
func (p *Plan) describe(o *operator, n object, in []columnID) {
	o.out = in
	switch o.name {
	case "GET":
		p.scan(o, n, in)
	case "DUMMY_SCAN":
		o.out = p.fresh(nil)
	case "DELIM_GET", "CHUNK_GET":
		o.out = p.fresh(objects(n, "chunk_types")...)
	case "EXPRESSION_GET":
		p.reads(o, n["expressions"], in)
		o.out = p.fresh(objects(n, "expr_types")...)
	case "CTE_REF":
		p.readWith(o, n)
	case projection:
		o.out = p.values(o, objects(n, "expressions"), in)
	case "UNNEST":
		o.out = slices.Concat(in, p.values(o, objects(n, "expressions"), in))
	case "FILTER":
		p.filter(o, objects(n, "expressions"), in)
		o.out = p.pick(in, n["projection_map"])
	case aggregate:
		p.aggregate(o, n, in)
	case window:
		for _, e := range objects(n, "expressions") {
			o.groups = append(o.groups, p.keys(o, objects(e, "partitions"), in))
		}
		o.out = slices.Concat(in, p.values(o, objects(n, "expressions"), in))
	case distinct:
		p.reads(o, n["order_by"], in)
		o.groups = [][]columnID{p.keys(o, objects(n, "distinct_targets"), in)}
	case order, limit:
		p.reads(o, []any{n["orders"], n["limit_val"], n["offset_val"]}, in)
		o.groups = [][]columnID{nil}
		o.out = p.pick(in, n["projections"])
	case "SAMPLE":
		o.groups = [][]columnID{nil}
	case "POSITIONAL_JOIN":
		o.groups = [][]columnID{nil}
		o.out = p.nullable(in...)
	case "RECURSIVE_CTE":
		p.use(in...)
		o.groups = [][]columnID{nil}
		o.out = p.fresh(make([]object, number(n["column_count"]))...)
	case "PIVOT": // a PIVOT turns the lists in each row into columns
		p.use(in...)
		o.out = p.fresh(objects(field(n, "bound_pivot"), "types")...)
	case "CROSS_PRODUCT":
	case "COMPARISON_JOIN", "ANY_JOIN", "ASOF_JOIN", "DELIM_JOIN":
		p.join(o, n, in)
	case "UNION", "INTERSECT", "EXCEPT":
		p.setOperation(o, n, in)
	default:
		p.fail("it has the operator " + o.name)
	}
}

// readWith handles a reference to a WITH query. The first reference gets the query's own columns, and later
// references get copies.
func (p *Plan) readWith(o *operator, n object) {
	with := p.with[number(n["cte_index"])]
	types := objects(n, "chunk_types")
	switch {
	// The WITH query isn't registered yet, so this is a recursive query that reads its own rows.
	case with == nil:
		o.out = p.fresh(types...)
		return
	case len(with.root.out) != len(types):
		p.fail("its WITH query is not understood")
	}
	o.children = []*operator{with.root}
	o.in = with.root.out
	o.out = with.root.out
	if with.read {
		o.out = p.nullable(o.in...)
	}
	with.read = true
}

func (p *Plan) fail(reason string) {
	if p.err == nil {
		p.err = errors.New(reason)
	}
}

// rowID is the index of the column that DuckDB scans if a query needs only the number of a table's rows.
const rowID = math.MaxInt

// scan handles the scan of a table or a table function. A lateral table function has a child operator, and passes
// on some of the child's columns.
func (p *Plan) scan(o *operator, n object, in []columnID) {
	// Treat all of the child's columns as used, because the plan doesn't say which of them the function reads.
	for _, child := range o.children {
		child.each(func(below *operator) {
			p.use(below.out...)
			if below.table >= 0 {
				p.fail("an argument of a table function reads a table")
			}
		})
	}
	all := p.fresh(objects(n, "returned_types")...)
	for _, parameter := range objects(n, "named_parameters") {
		if table := number(field(parameter, "value")["value"]) - firstTable; text(n, "name") == "repeat_row" && table >= 0 && table < len(p.tables) {
			o.table = table
			p.tables[table] = all
		}
	}
	o.out = nil
	for _, c := range objects(n, "column_indexes") {
		if index := number(c["index"]); index == rowID && o.table < 0 {
			o.out = append(o.out, p.fresh(nil)...)
		} else {
			o.out = append(o.out, p.at(all, index))
		}
	}
	if len(o.out) == 0 { // a scan gives at least one column
		o.out = p.fresh(nil)
	}
	if passed, _ := n["projected_input"].([]any); len(passed) > 0 {
		o.out = append(o.out, p.pick(in, passed)...)
	}
}

// filter records the equalities and the column uses in a list of conditions that must all be true.
func (p *Plan) filter(o *operator, conditions []object, in []columnID) {
	for _, e := range conditions {
		switch kind := text(e, "type"); kind {
		case "CONJUNCTION_AND":
			p.filter(o, objects(e, "children"), in)
		case "COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM":
			p.compare(o, kind, p.value(o, field(e, "left"), in), p.value(o, field(e, "right"), in))
		case "BOUND_REF":
			for id := p.value(o, e, in); id >= 0; id = p.columns[id].from {
				p.columns[id].tested = true
			}
		default:
			p.reads(o, e, in)
			p.readImplied(o, e, in)
		}
	}
}

// compare marks two compared columns as used. If the comparison is an equality, it adds it to o.equal.
func (p *Plan) compare(o *operator, kind string, l, r columnID) {
	p.use(l, r)
	if nullSafe := kind == "COMPARE_NOT_DISTINCT_FROM"; nullSafe || kind == "COMPARE_EQUAL" {
		o.equal = append(o.equal, equality{l, r, nullSafe})
	}
}

// aggregate handles a GROUP BY. If a grouping set lacks a key, that key is NULL in the set's rows.
func (p *Plan) aggregate(o *operator, n object, in []columnID) {
	keys := p.keys(o, objects(n, "groups"), in)
	o.keys = keys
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
	o.out = append(o.out, p.values(o, objects(n, "expressions"), in)...)
	functions, _ := n["grouping_functions"].([]any)
	for _, indexes := range functions {
		id := p.fresh(nil)[0]
		p.columns[id].expression, p.columns[id].in = object{"expression_class": groupingCall}, p.pick(keys, indexes)
		o.out = append(o.out, id)
	}
}

// outerValues is the name of a JSON field of a join. The field lists the outer query's columns that a correlated
// subquery reads. If numbersRows is true for the join, these columns don't appear in the join's conditions.
const outerValues = "duplicate_eliminated_columns"

// join fills in o for a join. DuckDB has already turned right joins into left joins.
func (p *Plan) join(o *operator, n object, in []columnID) {
	left := o.children[0].out
	right := o.children[1].out
	for _, e := range objects(n, "conditions") {
		// Each side of the comparison is evaluated once per row of the corresponding child, so a volatile function
		// in it is attributed to that child.
		p.compare(o, text(e, "comparison"), p.value(o.children[0], field(e, "left"), left), p.value(o.children[1], field(e, "right"), right))
	}
	p.reads(o, []any{n["condition"], n["predicate"], n[outerValues]}, in)
	if numbersRows(o) {
		o.children[0].groups = nil
	}
	switch kind := text(n, "join_type"); {
	case kind == "INNER" && (o.name == "ASOF_JOIN" || o.name == "DELIM_JOIN"):
		o.combines = leftJoin
	case kind == "INNER":
	case kind == "LEFT", kind == "SINGLE":
		o.combines = leftJoin
		o.out = slices.Concat(left, p.nullable(right...))
	case kind == "SEMI", kind == "ANTI":
		o.combines = leftJoin
		o.out = left
	case kind == "MARK":
		o.mark = p.fresh(nil)[0]
		o.combines = leftJoin
		o.out = append(slices.Clone(left), o.mark)
	case kind == "FULL":
		o.combines = fullJoin
		o.out = p.nullable(in...)
	default:
		p.fail("it has a join of the type " + kind)
	}
	if o.name == "ANY_JOIN" && o.mark < 0 {
		p.readImplied(o, field(n, "condition"), in)
	}
}

// numbersRows reports whether a join identifies its left rows with a window function that numbers them. DuckDB
// adds that window if a subquery reads a list value from the outer query. Any numbering gives the same result.
func numbersRows(join *operator) bool {
	left := join.children[0]
	conditions := objects(join.node, "conditions")
	return join.name == "DELIM_JOIN" && left.name == window && len(conditions) == 1 &&
		number(field(conditions[0], "left")["index"]) == len(left.in)
}

// setOperation fills in o for a UNION, INTERSECT or EXCEPT. INTERSECT and EXCEPT are treated as joins on all
// columns. They also count duplicates, so equal rows must be in the same batch.
func (p *Plan) setOperation(o *operator, n object, in []columnID) {
	p.use(in...)
	left := o.children[0].out
	right := o.children[1].out
	switch {
	case len(left) != len(right):
		p.fail("its set operation is not understood")
	case o.name == "UNION":
		o.combines = union
		o.out = p.fresh(make([]object, len(left))...)
		if n["setop_all"] == false {
			o.groups = [][]columnID{nil}
		}
	default:
		o.combines = leftJoin
		o.out = left
		o.groups = [][]columnID{left}
		for i := range left {
			o.equal = append(o.equal, equality{left[i], right[i], true})
		}
	}
}
