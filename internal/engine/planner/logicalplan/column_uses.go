package logicalplan

import (
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file finds out which columns of its tables a query needs, by working backwards from the result. A column is
// needed if a result column is computed from it (traceColumn), or if it determines which rows the result has
// (traceRowDependencies). For example, in
//
//	SELECT a, b + 1 FROM t WHERE c > 0
//
// a is UseCopied, b and c are UseComputed, and all other columns of t are UseNone.

// UseKind is how much a query's result depends on a column.
type UseKind int

const (
	// UseNone columns don't affect the result.
	UseNone UseKind = iota
	// UseCopied columns go into the result unchanged, and affect nothing else.
	UseCopied
	// UseComputed columns affect which rows the result has, or are inputs to a computed value.
	UseComputed
)

// ColumnUses says which table columns a query reads. It is built by tracing the result's columns and the query's
// conditions back to the scans.
type ColumnUses struct {
	plan         *Plan
	usesByColumn map[columnID][]fieldUse
	visited      map[*operator]bool
	// onExpression is called for each expression on which the result depends, and may be nil. Column references in e
	// are indexes into `in`.
	onExpression func(e jsonObject, in []columnID)
	textTracing  textTracing
	// findsCastsByLocation means that the plan comes straight from a query's text, so that an explicit cast has another
	// location than its operand. Otherwise, the explicit casts are the TRY_CASTs.
	findsCastsByLocation bool
	// copiedExpressions are the expressions that the trace has reached with TextCopied.
	copiedExpressions []jsonObject
}

// fieldUse describes how a query uses a column, or one field of a STRUCT column.
type fieldUse struct {
	kind UseKind
	path fieldPath
	text TextUse // see text_uses.go
}

// fieldPath is the path to a nested STRUCT field: a sequence of names, each followed by a NUL byte. It is empty
// for a whole column.
type fieldPath string

func newFieldPath(fields ...string) (path fieldPath) {
	for _, name := range fields {
		path += fieldPath(sqlname.FoldCase(name) + "\x00")
	}
	return path
}

// overlaps reports whether one of the two fields contains the other.
func (p fieldPath) overlaps(other fieldPath) bool {
	return strings.HasPrefix(string(p), string(other)) || strings.HasPrefix(string(other), string(p))
}

// existsIn reports whether a type has the field. The fields of a list are those of its elements, and the fields of a
// map those of its values.
func (p fieldPath) existsIn(typ jsonObject) bool {
	if p == "" {
		return true
	}
	info := objectField(typ, "type_info")
	if entry := objectField(info, "child_type"); entry != nil {
		if keyAndValue := objectsField(objectField(entry, "type_info"), "child_types"); typ["id"] == "MAP" && len(keyAndValue) == 2 {
			entry = objectField(keyAndValue[1], "second")
		}
		return p.existsIn(entry)
	}
	return slices.ContainsFunc(objectsField(info, "child_types"), func(member jsonObject) bool {
		rest, matches := strings.CutPrefix(string(p), string(newFieldPath(stringField(member, "first"))))
		return matches && fieldPath(rest).existsIn(objectField(member, "second"))
	})
}

// ColumnUses finds the uses of all columns.
func (p *Plan) ColumnUses() *ColumnUses { return p.newColumnUses(nil).traceResult() }

// ResultValueColumnUses is like ColumnUses, but leaves out the columns that only determine which rows the result has.
func (p *Plan) ResultValueColumnUses() *ColumnUses {
	u := p.newColumnUses(nil)
	u.traceAsComputed(p.root.outputColumns)
	return u
}

func (p *Plan) newColumnUses(observe func(jsonObject, []columnID)) *ColumnUses {
	return &ColumnUses{plan: p, usesByColumn: map[columnID][]fieldUse{}, visited: map[*operator]bool{}, onExpression: observe}
}

// traceResult records the columns on which the plan's result depends, and returns u.
func (u *ColumnUses) traceResult() *ColumnUses {
	u.traceRowDependencies(u.plan.root)
	for _, id := range u.plan.root.outputColumns {
		u.traceColumn(id, fieldUse{kind: UseCopied})
	}
	return u
}

// KindOfUse returns the use of a table's column. With field names, it returns the use of that field within the column's
// STRUCT.
func (u *ColumnUses) KindOfUse(table, column int, fields ...string) (use UseKind) {
	if ids := u.plan.columnsByTable[table]; column < len(ids) {
		for _, d := range u.usesByColumn[ids[column]] {
			if d.path.overlaps(newFieldPath(fields...)) {
				use = max(use, d.kind)
			}
		}
	}
	return use
}

// UsedColumnIndexes returns the indexes of a table's columns on which the result depends.
func (u *ColumnUses) UsedColumnIndexes(table int) (read []int) {
	for i := range u.plan.columnsByTable[table] {
		if u.KindOfUse(table, i) != UseNone {
			read = append(read, i)
		}
	}
	return read
}

// traceRowDependencies records the columns that determine which rows an operator outputs.
func (u *ColumnUses) traceRowDependencies(o *operator) {
	if u.visited[o] {
		return
	}
	u.visited[o] = true

	for _, child := range o.children {
		u.traceRowDependencies(child)
	}

	switch o.name {
	case opProjection, opWindow: // these output one row for each input row
	case opAggregate:
		u.traceAsComputed(o.groupingKeys)
	case "UNION":
		if o.planJSON["setop_all"] == false {
			u.traceAsComputed(o.inputColumns)
		}
	case "INTERSECT", "EXCEPT":
		u.traceAsComputed(o.inputColumns)
		for _, pair := range o.equalities {
			first, in := jsonObject{"expression_class": "BOUND_REF"}, []columnID{pair.left, pair.right}
			u.traceComparison("COMPARE_EQUAL", first, in[:1], first, in[1:])
		}
	case "RECURSIVE_CTE", "PIVOT", "GET":
		u.traceAsComputed(o.inputColumns)
	default:
		u.traceOperatorExpressions(o)
	}
}

// traceOperatorExpressions records the columns that an operator's own expressions and join conditions read.
func (u *ColumnUses) traceOperatorExpressions(o *operator) {
	// Search all JSON fields for expressions, including fields that this package doesn't know.
	for key := range o.planJSON {
		if key != "children" && key != "conditions" {
			u.traceOperands(o.planJSON, key, o.inputColumns, fieldUse{})
		}
	}
	for _, e := range objectsField(o.planJSON, "conditions") {
		u.traceComparison(stringField(e, "comparison"), e["left"], o.children[0].outputColumns, e["right"], o.children[1].outputColumns)
	}
}

// traceComparison records the columns that a comparison reads, if each of its sides has its own input.
func (u *ColumnUses) traceComparison(comparison string, left any, leftIn []columnID, right any, rightIn []columnID) {
	u.traceExpression(left, leftIn, u.comparisonUse(comparison, right, rightIn))
	u.traceExpression(right, rightIn, u.comparisonUse(comparison, left, leftIn))
}

func (u *ColumnUses) traceAsComputed(ids []columnID) {
	for _, id := range ids {
		u.traceColumn(id, fieldUse{kind: UseComputed})
	}
}

// traceColumn records a use of a column, and of the columns from which it is computed.
func (u *ColumnUses) traceColumn(id columnID, use fieldUse) {
	if slices.Contains(u.usesByColumn[id], use) {
		return
	}
	u.usesByColumn[id] = append(u.usesByColumn[id], use)

	switch c := &u.plan.columns[id]; {
	case c.expression != nil:
		u.traceExpression(c.expression, c.inputColumns, use)
	case c.sourceColumn >= 0:
		u.traceColumn(c.sourceColumn, use)
	default:
		u.traceOperatorColumn(c.producer, int(id-c.producer.firstNewColumn), use)
	}
}

// traceOperatorColumn is like traceColumn, for the column at an index of an operator that creates its columns without
// an expression for each.
func (u *ColumnUses) traceOperatorColumn(o *operator, index int, use fieldUse) {
	// Even a union counts as a computation, because the type of each side depends on the type of the other.
	use.kind = UseComputed
	switch {
	case o.name == "UNION", o.name == "RECURSIVE_CTE":
		for _, side := range o.children {
			if index < len(side.outputColumns) {
				u.traceColumn(side.outputColumns[index], use)
			}
		}
	case o.name == "CTE_REF" && o.feeder != nil && index < len(o.feeder.outputColumns):
		u.traceColumn(o.feeder.outputColumns[index], use)
	case o.name == "DELIM_GET" && o.feeder != nil:
		if outer := objectsField(o.feeder.planJSON, correlatedColumnsField); index < len(outer) {
			u.traceExpression(outer[index], o.feeder.inputColumns, use)
		}
	case o.name == "GET" && stringField(o.planJSON, "name") == "unnest" && index == 0 && len(o.inputColumns) > 0:
		u.traceColumn(o.inputColumns[0], use)
	case o.name == "EXPRESSION_GET":
		rows, _ := o.planJSON["expressions"].([]any)
		for _, row := range rows {
			if cells, _ := row.([]any); index < len(cells) {
				u.traceExpression(cells[index], o.inputColumns, use)
			}
		}
	// The input of a PIVOT consists of the groups' keys, a list for each aggregate, and a list of the new columns' names.
	case o.name == "PIVOT":
		keys := jsonInt(objectField(o.planJSON, "bound_pivot")["group_count"])
		if lists := len(o.inputColumns) - keys - 1; index >= keys && lists > 0 {
			index = keys + (index-keys)%lists
		}
		if index < len(o.inputColumns) {
			u.traceColumn(o.inputColumns[index], use)
		}
	}
}

// traceExpression records the columns from which an expression is computed. If use.path is not empty, only that field
// of the expression is needed. Column references are indexes into `in`.
func (u *ColumnUses) traceExpression(v any, in []columnID, use fieldUse) {
	if u.textTracing == tracesCopiedText && use.text != TextCopied {
		return
	}

	switch v := v.(type) {
	case []any:
		for _, e := range v {
			u.traceExpression(e, in, use)
		}
	case jsonObject:
		if u.onExpression != nil && v["expression_class"] != nil {
			u.onExpression(v, in)
		}
		if use.text == TextCopied {
			u.copiedExpressions = append(u.copiedExpressions, v)
		}
		// If a function has rearranged fields, any part of its operand may be the one that is needed. Dropping the path
		// also keeps it from growing forever in a recursive query.
		if typ := objectField(v, "return_type"); u.textTracing != tracesNoText && typ != nil && !use.path.existsIn(typ) {
			use.path = ""
		}

		if id, isReference := u.plan.referencedColumn(v, in); isReference {
			use.kind = UseComputed
			u.traceColumn(id, use)
		} else if of, name := parseStructExtract(v); of != nil {
			use.path = newFieldPath(name) + use.path
			u.traceExpression(of, in, use)
		} else {
			for key := range v {
				// The references in a lambda point to the lambda's arguments, not to the input columns.
				if key != "function_data" {
					u.traceOperands(v, key, in, use)
				} else if body := lambdaBody(v); body != nil && u.textTracing != tracesNoText {
					u.traceExpression(body, u.plan.lambdaColumns(v, in), use)
				}
			}
		}
	}
}

// referencedColumn returns the column of `in` to which an expression refers. In the arguments of a lateral table
// function, DuckDB identifies a column by the operator that creates it, and elsewhere by its index.
func (p *Plan) referencedColumn(e jsonObject, in []columnID) (_ columnID, isReference bool) {
	switch stringField(e, "expression_class") {
	case "BOUND_REF":
		if index := jsonInt(e["index"]); index < len(in) {
			return in[index], true
		}
	case "BOUND_COLUMN_REF":
		binding := objectField(e, "binding")
		for _, id := range in {
			o := p.columns[id].producer
			if o != nil && o.planJSON["table_index"] == binding["table_index"] && int(id-o.firstNewColumn) == jsonInt(binding["column_index"]) {
				return id, true
			}
		}
	}
	return 0, false
}

// traceOperands traces the expressions in parent[key], given the use of the parent.
func (u *ColumnUses) traceOperands(parent jsonObject, key string, in []columnID, use fieldUse) {
	switch operands := parent[key].(type) {
	case []any:
		for i, e := range operands {
			u.traceExpression(e, in, u.operandUse(parent, key, i, in, use))
		}
	case jsonObject:
		u.traceExpression(operands, in, u.operandUse(parent, key, 0, in, use))
	}
}

// parseStructExtract splits an expression such as s.x into the STRUCT s and the field name x. It returns nil for other
// expressions.
func parseStructExtract(e jsonObject) (of jsonObject, name string) {
	if arguments := objectsField(e, "children"); stringField(e, "name") == "struct_extract" && len(arguments) == 2 {
		name = stringField(objectField(arguments[1], "value"), "value")
		if name != "" {
			return arguments[0], name
		}
	}
	return nil, ""
}
