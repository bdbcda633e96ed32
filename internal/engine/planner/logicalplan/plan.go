// Package logicalplan analyzes DuckDB's bound plan, before optimization, to learn what a query means. It decides how
// the query's tables may be divided among batches, what the query's keys and aggregates are, and whether two queries
// compute the same result. Package sqlsplit writes the SQL.
//
// The caller replaces each table with a placeholder (see PlaceholderTableSQL), so that DuckDB can bind the query
// without any data, and passes the output of json_serialize_plan to Parse. Parse reduces that JSON to a tree of
// operators, and gives every column an ID that is valid throughout the plan. For each operator, it records the three
// facts on which the analyses in the other files rely:
//
//   - how the operator combines the rows of its children (combineKind);
//   - which columns it requires to be equal (equalities);
//   - which rows it must see together (groupingSets). One empty set stands for all rows, as in ORDER BY.
package logicalplan

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
)

// jsonObject is an operator, an expression or a type, as json_serialize_plan writes it.
type jsonObject = map[string]any

// Plan is a simplified tree of a query's operators. For each operator, it records which rows must be in the same
// batch.
type Plan struct {
	rootJSON        jsonObject
	root            *operator
	columns         []column               // indexed by columnID
	columnsByTable  [][]columnID           // the columns of each placeholder table; nil for a table that isn't scanned
	ctesByIndex     map[int]*ctePlan       // the WITH queries, keyed by DuckDB's table index
	columnsByLambda map[uintptr][]columnID // see lambdaColumns; keyed by the address of the call
	leafCount       int                    // the number of leaf operators read so far
	err             error                  // the error for the first part of the plan that is not understood
}

// ctePlan is the plan of a WITH query.
type ctePlan struct {
	root         *operator
	isReferenced bool // an operator already reads this query
}

// columnID identifies a column of the plan. A column keeps its ID through all operators that leave its values
// unchanged.
type columnID int

// column describes the column that a columnID identifies.
type column struct {
	typ jsonObject
	// sourceColumn is the source column if this column is a cast, or a copy with additional NULLs. Otherwise it is -1.
	sourceColumn      columnID
	isCast, isTryCast bool
	// isRead means that an expression or the result uses the value. isFilterCondition means that a filter keeps only
	// the rows in which the column is true.
	isRead, isFilterCondition bool
	// producer is the operator that creates the column. The expression field says how the column is computed, and
	// inputColumns lists the columns that the expression can refer to. The expression is nil for a scanned or copied
	// column.
	producer     *operator
	expression   jsonObject
	inputColumns []columnID
}

// columnEquality says that two columns are equal. If isNullSafe is set, two NULLs count as equal.
type columnEquality struct {
	left, right columnID
	isNullSafe  bool
}

// combineKind is how an operator combines the rows of its children.
type combineKind int

const (
	// innerJoin combines each row of a child with each row of the other children. A projection or a filter counts
	// as an inner join with a single child.
	innerJoin combineKind = iota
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
	name                        string // DuckDB's name, without the prefix LOGICAL_
	planJSON                    jsonObject
	combineKind                 combineKind
	children                    []*operator
	inputColumns, outputColumns []columnID
	firstNewColumn              columnID // the first column that this operator creates
	leafNumber                  int      // the operator's number among the leaves, if it is a leaf
	scannedTable                int      // the table that the operator scans; -1 for none
	equalities                  []columnEquality
	// groupingSets are sets of columns. Rows that are equal in all columns of a set must be in the same batch.
	groupingSets   [][]columnID
	groupingKeys   []columnID // the grouping keys, if this is an aggregate
	markJoinColumn columnID   // the mark column of a mark join; -1 otherwise
	// feeder is the ancestor whose rows this leaf reads: the join of a correlated subquery, or a recursive WITH query.
	feeder *operator
	// isCorrelated means that the operator is part of a subquery that is computed for each value of the outer query.
	isCorrelated     bool
	volatileFunction string // the name of a volatile function that the operator calls, if any
}

// placeholderRowCountBase is the base of the row counts that identify placeholders in a plan. The placeholder for table
// n is a call of repeat_row with placeholderRowCountBase + n rows.
const placeholderRowCountBase = 1 << 50

// PlaceholderTableSQL returns the SQL of a table function call that takes the place of a table while DuckDB binds the
// query. The table argument is the table's number. The values argument has one expression for each column, which gives
// the column its type.
func PlaceholderTableSQL(table int, values []string) string {
	return fmt.Sprintf("repeat_row(%s, num_rows := %d)", strings.Join(values, ", "), placeholderRowCountBase+table)
}

// Parse parses the result of json_serialize_plan for a query whose tables are placeholders. The tableCount argument is
// the number of placeholders. If Parse understands only part of the plan, it returns both the plan and an error.
func Parse(document string, tableCount int) (*Plan, error) {
	root, err := decodeRootOperator(document)
	if err != nil {
		return nil, err
	}

	p := &Plan{rootJSON: root, columnsByTable: make([][]columnID, tableCount), ctesByIndex: map[int]*ctePlan{}}
	p.columnsByLambda = map[uintptr][]columnID{}
	p.root = p.parseOperator(root)
	p.markColumnsRead(p.root.outputColumns...)
	return p, p.err
}

// decodeRootOperator returns the top operator in a result of json_serialize_plan.
func decodeRootOperator(document string) (jsonObject, error) {
	var top jsonObject
	decoder := json.NewDecoder(strings.NewReader(QuoteNonFiniteNumbers(document)))
	decoder.UseNumber()
	if err := decoder.Decode(&top); err != nil {
		return nil, fmt.Errorf("its plan can't be read: %w", err)
	}
	plans := objectsField(top, "plans")
	if len(plans) != 1 {
		return nil, fmt.Errorf("DuckDB shows no plan for it: %s", stringField(top, "error_message"))
	}
	return plans[0], nil
}

// QuoteNonFiniteNumbers turns DuckDB's JSON into valid JSON by quoting Infinity and NaN. DuckDB writes such values for
// constants like 1e400.
func QuoteNonFiniteNumbers(document string) string {
	// This check is much faster than running the Replacer.
	if !strings.Contains(document, "Infinity") && !strings.Contains(document, "NaN") {
		return document
	}
	return quoteNonFiniteValues(document)
}

var quoteNonFiniteValues = strings.NewReplacer(
	`"value":Infinity`, `"value":"Infinity"`, `"value":-Infinity`, `"value":"-Infinity"`, `"value":NaN`, `"value":"NaN"`,
).Replace

// DuckDB's names for the operators that make up a SELECT.
const (
	opAggregate  = "AGGREGATE_AND_GROUP_BY"
	opWindow     = "WINDOW"
	opProjection = "PROJECTION"
	opDistinct   = "DISTINCT"
	opOrderBy    = "ORDER_BY"
	opLimit      = "LIMIT"
)

// ScansTable reports whether the plan scans a table. For example, it returns false if the table appears only in an
// unused WITH query.
func (p *Plan) ScansTable(table int) bool { return p.columnsByTable[table] != nil }

// parseOperator converts a JSON node and its descendants to a tree of operators.
func (p *Plan) parseOperator(n jsonObject) *operator {
	o := &operator{name: strings.TrimPrefix(stringField(n, "type"), "LOGICAL_"), planJSON: n, scannedTable: -1, markJoinColumn: -1}
	children := objectsField(n, "children")

	// Drop this node. The WITH query becomes a child of each operator that reads it.
	if o.name == "MATERIALIZED_CTE" {
		p.ctesByIndex[jsonInt(n["table_index"])] = &ctePlan{root: p.parseOperator(children[0])}
		return p.parseOperator(children[1])
	}

	for _, c := range children {
		child := p.parseOperator(c)
		o.children = append(o.children, child)
		o.inputColumns = append(o.inputColumns, child.outputColumns...)
	}
	if len(children) == 0 {
		p.leafCount++
		o.leafNumber = p.leafCount
	}

	o.firstNewColumn = columnID(len(p.columns))
	p.analyzeOperator(o, n, o.inputColumns)
	for id := int(o.firstNewColumn); id < len(p.columns); id++ {
		p.columns[id].producer = o
	}

	o.linkFedLeaves()
	o.isCorrelated = o.name == "DELIM_GET" || slices.ContainsFunc(o.children, func(c *operator) bool {
		// A DELIM_JOIN ends the correlation of the subquery on its right side.
		return c.isCorrelated && (o.name != "DELIM_JOIN" || c == o.children[0])
	})
	return o
}

// linkFedLeaves sets the feeder of the leaves that read their rows from o.
func (o *operator) linkFedLeaves() {
	if o.name != "DELIM_JOIN" && o.name != "RECURSIVE_CTE" {
		return
	}
	o.children[1].walk(func(leaf *operator) {
		readsOuterRows := o.name == "DELIM_JOIN" && leaf.name == "DELIM_GET"
		readsOwnRows := o.name == "RECURSIVE_CTE" && leaf.name == "CTE_REF" && leaf.planJSON["cte_index"] == o.planJSON["table_index"]
		if leaf.feeder == nil && (readsOuterRows || readsOwnRows) {
			leaf.feeder = o
		}
	})
}

// analyzeOperator fills in an operator's output columns. It also records which of the operator's input rows must be in
// the same batch.
func (p *Plan) analyzeOperator(o *operator, n jsonObject, in []columnID) {
	o.outputColumns = in
	switch o.name {
	case "GET":
		p.analyzeScan(o, n, in)
	case "DUMMY_SCAN":
		o.outputColumns = p.addColumns(nil)
	case "DELIM_GET", "CHUNK_GET":
		o.outputColumns = p.addColumns(objectsField(n, "chunk_types")...)
	case "EXPRESSION_GET":
		p.recordExpressionReads(o, n["expressions"], in)
		o.outputColumns = p.addColumns(objectsField(n, "expr_types")...)
	case "CTE_REF":
		p.analyzeCTERef(o, n)
	case opProjection:
		o.outputColumns = p.addExpressionColumns(o, objectsField(n, "expressions"), in)
	case "UNNEST":
		o.outputColumns = slices.Concat(in, p.addExpressionColumns(o, objectsField(n, "expressions"), in))
	case "FILTER":
		p.analyzeFilter(o, objectsField(n, "expressions"), in)
		o.outputColumns = p.resolveColumnIndexes(in, n["projection_map"])
	case opAggregate:
		p.analyzeAggregate(o, n, in)
	case opWindow:
		for _, e := range objectsField(n, "expressions") {
			o.groupingSets = append(o.groupingSets, p.addGroupingKeys(o, objectsField(e, "partitions"), in))
		}
		o.outputColumns = slices.Concat(in, p.addExpressionColumns(o, objectsField(n, "expressions"), in))
	case opDistinct:
		p.recordExpressionReads(o, n["order_by"], in)
		o.groupingSets = [][]columnID{p.addGroupingKeys(o, objectsField(n, "distinct_targets"), in)}
	case opOrderBy, opLimit:
		p.recordExpressionReads(o, []any{n["orders"], n["limit_val"], n["offset_val"]}, in)
		o.groupingSets = [][]columnID{nil}
		o.outputColumns = p.resolveColumnIndexes(in, n["projections"])
	case "SAMPLE":
		o.groupingSets = [][]columnID{nil}
	case "POSITIONAL_JOIN":
		o.groupingSets = [][]columnID{nil}
		o.outputColumns = p.addNullableCopies(in...)
	case "RECURSIVE_CTE":
		p.markColumnsRead(in...)
		o.groupingSets = [][]columnID{nil}
		o.outputColumns = p.addColumns(make([]jsonObject, jsonInt(n["column_count"]))...)
	case "PIVOT": // a PIVOT turns the lists in each row into columns
		p.markColumnsRead(in...)
		o.outputColumns = p.addColumns(objectsField(objectField(n, "bound_pivot"), "types")...)
	case "CROSS_PRODUCT":
	case "COMPARISON_JOIN", "ANY_JOIN", "ASOF_JOIN", "DELIM_JOIN":
		p.analyzeJoin(o, n, in)
	case "UNION", "INTERSECT", "EXCEPT":
		p.analyzeSetOperation(o, n, in)
	default:
		p.recordFirstError("it has the operator " + o.name)
	}
}

// analyzeCTERef handles a reference to a WITH query. The first reference gets the query's own columns, and later
// references get copies.
func (p *Plan) analyzeCTERef(o *operator, n jsonObject) {
	with := p.ctesByIndex[jsonInt(n["cte_index"])]
	types := objectsField(n, "chunk_types")
	switch {
	// The WITH query isn't registered yet, so this is a recursive query that reads its own rows.
	case with == nil:
		o.outputColumns = p.addColumns(types...)
		return
	case len(with.root.outputColumns) != len(types):
		p.recordFirstError("its WITH query is not understood")
	}

	o.children = []*operator{with.root}
	o.inputColumns = with.root.outputColumns
	o.outputColumns = with.root.outputColumns
	if with.isReferenced {
		o.outputColumns = p.addNullableCopies(o.inputColumns...)
	}
	with.isReferenced = true
}

func (p *Plan) recordFirstError(reason string) {
	if p.err == nil {
		p.err = errors.New(reason)
	}
}

// rowIDColumnIndex is the index of the column that DuckDB scans if a query needs only the number of a table's rows.
const rowIDColumnIndex = math.MaxInt

// analyzeScan handles the scan of a table or a table function. A lateral table function has a child operator, and
// passes on some of the child's columns.
func (p *Plan) analyzeScan(o *operator, n jsonObject, in []columnID) {
	// Treat all of the child's columns as used, because the plan doesn't say which of them the function reads.
	for _, child := range o.children {
		child.walk(func(below *operator) {
			p.markColumnsRead(below.outputColumns...)
			if below.scannedTable >= 0 {
				p.recordFirstError("an argument of a table function reads a table")
			}
		})
	}

	all := p.addColumns(objectsField(n, "returned_types")...)
	for _, parameter := range objectsField(n, "named_parameters") {
		table := jsonInt(objectField(parameter, "value")["value"]) - placeholderRowCountBase
		isPlaceholder := stringField(n, "name") == "repeat_row" && table >= 0 && table < len(p.columnsByTable)
		if isPlaceholder {
			o.scannedTable = table
			p.columnsByTable[table] = all
		}
	}

	o.outputColumns = nil
	for _, c := range objectsField(n, "column_indexes") {
		if index := jsonInt(c["index"]); index == rowIDColumnIndex && o.scannedTable < 0 {
			o.outputColumns = append(o.outputColumns, p.addColumns(nil)...)
		} else {
			o.outputColumns = append(o.outputColumns, p.resolveColumnIndex(all, index))
		}
	}
	if len(o.outputColumns) == 0 { // a scan gives at least one column
		o.outputColumns = p.addColumns(nil)
	}
	if passed, _ := n["projected_input"].([]any); len(passed) > 0 {
		o.outputColumns = append(o.outputColumns, p.resolveColumnIndexes(in, passed)...)
	}
}

// analyzeFilter records the equalities and the column uses in a list of conditions that must all be true.
func (p *Plan) analyzeFilter(o *operator, conditions []jsonObject, in []columnID) {
	for _, e := range conditions {
		switch kind := stringField(e, "type"); kind {
		case "CONJUNCTION_AND":
			p.analyzeFilter(o, objectsField(e, "children"), in)
		case "COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM":
			left := p.addExpressionColumn(o, objectField(e, "left"), in)
			right := p.addExpressionColumn(o, objectField(e, "right"), in)
			p.recordComparison(o, kind, left, right)
		case "BOUND_REF":
			for id := p.addExpressionColumn(o, e, in); id >= 0; id = p.columns[id].sourceColumn {
				p.columns[id].isFilterCondition = true
			}
		default:
			p.recordExpressionReads(o, e, in)
			p.addImpliedEqualities(o, e, in)
		}
	}
}

// recordComparison marks two compared columns as used. If the comparison is an equality, it adds it to o.equalities.
func (p *Plan) recordComparison(o *operator, kind string, l, r columnID) {
	p.markColumnsRead(l, r)
	if nullSafe := kind == "COMPARE_NOT_DISTINCT_FROM"; nullSafe || kind == "COMPARE_EQUAL" {
		o.equalities = append(o.equalities, columnEquality{l, r, nullSafe})
	}
}

// analyzeAggregate handles a GROUP BY. If a grouping set lacks a key, that key is NULL in the set's rows.
func (p *Plan) analyzeAggregate(o *operator, n jsonObject, in []columnID) {
	keys := p.addGroupingKeys(o, objectsField(n, "groups"), in)
	o.groupingKeys = keys

	sets, _ := n["grouping_sets"].([]any)
	for _, set := range sets {
		var group []columnID
		if indexes, _ := set.([]any); len(indexes) > 0 {
			group = p.resolveColumnIndexes(keys, indexes)
		}
		o.groupingSets = append(o.groupingSets, group)
	}
	if len(sets) == 0 {
		o.groupingSets = [][]columnID{keys}
	}

	// The output consists of the keys, the aggregates, and the calls of GROUPING.
	o.outputColumns = slices.Clone(keys)
	for i, key := range keys {
		if slices.ContainsFunc(o.groupingSets, func(group []columnID) bool { return !slices.Contains(group, key) }) {
			o.outputColumns[i] = p.addNullableCopies(key)[0]
		}
	}
	o.outputColumns = append(o.outputColumns, p.addExpressionColumns(o, objectsField(n, "expressions"), in)...)
	functions, _ := n["grouping_functions"].([]any)
	for _, indexes := range functions {
		id := p.addColumns(nil)[0]
		p.columns[id].expression = jsonObject{"expression_class": groupingCallClass}
		p.columns[id].inputColumns = p.resolveColumnIndexes(keys, indexes)
		o.outputColumns = append(o.outputColumns, id)
	}
}

// correlatedColumnsField is the name of a JSON field of a join. The field lists the outer query's columns that a
// correlated subquery reads. If joinsOnRowNumber is true for the join, these columns don't appear in the join's
// conditions.
const correlatedColumnsField = "duplicate_eliminated_columns"

// analyzeJoin fills in o for a join. DuckDB has already turned right joins into left joins.
func (p *Plan) analyzeJoin(o *operator, n jsonObject, in []columnID) {
	left := o.children[0].outputColumns
	right := o.children[1].outputColumns
	for _, e := range objectsField(n, "conditions") {
		// Each side of the comparison is evaluated once per row of the corresponding child, so a volatile function
		// in it is attributed to that child.
		leftKey := p.addExpressionColumn(o.children[0], objectField(e, "left"), left)
		rightKey := p.addExpressionColumn(o.children[1], objectField(e, "right"), right)
		p.recordComparison(o, stringField(e, "comparison"), leftKey, rightKey)
	}
	p.recordExpressionReads(o, []any{n["condition"], n["predicate"], n[correlatedColumnsField]}, in)

	if joinsOnRowNumber(o) {
		o.children[0].groupingSets = nil
	}

	switch kind := stringField(n, "join_type"); {
	case kind == "INNER" && (o.name == "ASOF_JOIN" || o.name == "DELIM_JOIN"):
		o.combineKind = leftJoin
	case kind == "INNER":
	case kind == "LEFT", kind == "SINGLE":
		o.combineKind = leftJoin
		o.outputColumns = slices.Concat(left, p.addNullableCopies(right...))
	case kind == "SEMI", kind == "ANTI":
		o.combineKind = leftJoin
		o.outputColumns = left
	case kind == "MARK":
		o.markJoinColumn = p.addColumns(nil)[0]
		o.combineKind = leftJoin
		o.outputColumns = append(slices.Clone(left), o.markJoinColumn)
	case kind == "FULL":
		o.combineKind = fullJoin
		o.outputColumns = p.addNullableCopies(in...)
	default:
		p.recordFirstError("it has a join of the type " + kind)
	}

	if o.name == "ANY_JOIN" && o.markJoinColumn < 0 {
		p.addImpliedEqualities(o, objectField(n, "condition"), in)
	}
}

// joinsOnRowNumber reports whether a join identifies its left rows with a window function that numbers them. DuckDB
// adds that window if a subquery reads a list value from the outer query. Any numbering gives the same result.
func joinsOnRowNumber(join *operator) bool {
	left := join.children[0]
	conditions := objectsField(join.planJSON, "conditions")
	return join.name == "DELIM_JOIN" && left.name == opWindow && len(conditions) == 1 &&
		jsonInt(objectField(conditions[0], "left")["index"]) == len(left.inputColumns)
}

// analyzeSetOperation fills in o for a UNION, INTERSECT or EXCEPT. INTERSECT and EXCEPT are treated as joins on all
// columns. They also count duplicates, so equal rows must be in the same batch.
func (p *Plan) analyzeSetOperation(o *operator, n jsonObject, in []columnID) {
	p.markColumnsRead(in...)
	left := o.children[0].outputColumns
	right := o.children[1].outputColumns

	switch {
	case len(left) != len(right):
		p.recordFirstError("its set operation is not understood")
	case o.name == "UNION":
		o.combineKind = union
		o.outputColumns = p.addColumns(make([]jsonObject, len(left))...)
		if n["setop_all"] == false {
			o.groupingSets = [][]columnID{nil}
		}
	default:
		o.combineKind = leftJoin
		o.outputColumns = left
		o.groupingSets = [][]columnID{left}
		for i := range left {
			o.equalities = append(o.equalities, columnEquality{left[i], right[i], true})
		}
	}
}
