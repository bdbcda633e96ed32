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
}

// fieldUse describes how a query uses a column, or one field of a STRUCT column.
type fieldUse struct {
	kind UseKind
	path fieldPath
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
	case "INTERSECT", "EXCEPT", "RECURSIVE_CTE", "PIVOT", "GET":
		u.traceAsComputed(o.inputColumns)
	default:
		u.traceOperatorExpressions(o)
	}
}

// traceOperatorExpressions records the columns that an operator's own expressions and join conditions read.
func (u *ColumnUses) traceOperatorExpressions(o *operator) {
	// Search all JSON fields for expressions, including fields that this package doesn't know.
	for key, v := range o.planJSON {
		if key != "children" && key != "conditions" {
			u.traceExpression(v, o.inputColumns, "")
		}
	}
	for _, e := range objectsField(o.planJSON, "conditions") {
		u.traceExpression(e["left"], o.children[0].outputColumns, "")
		u.traceExpression(e["right"], o.children[1].outputColumns, "")
	}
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
		u.traceExpression(c.expression, c.inputColumns, use.path)
	case c.sourceColumn >= 0:
		u.traceColumn(c.sourceColumn, use)
	// A union counts as a computation, because the type of each side depends on the type of the other.
	case c.producer.name == "UNION":
		for _, side := range c.producer.children {
			u.traceColumn(side.outputColumns[id-c.producer.firstNewColumn], fieldUse{UseComputed, use.path})
		}
	}
}

// traceExpression records the columns from which an expression is computed. If path is not empty, only that field of
// the expression is needed. Column references are indexes into `in`.
func (u *ColumnUses) traceExpression(v any, in []columnID, path fieldPath) {
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			u.traceExpression(e, in, "")
		}
	case jsonObject:
		if u.onExpression != nil && v["expression_class"] != nil {
			u.onExpression(v, in)
		}
		if stringField(v, "expression_class") == "BOUND_REF" {
			u.traceColumn(in[jsonInt(v["index"])], fieldUse{UseComputed, path})
		} else if of, name := parseStructExtract(v); of != nil {
			u.traceExpression(of, in, newFieldPath(name)+path)
		} else {
			for key, e := range v {
				// Skip lambdas. Their references point to the lambda's arguments, not to the input columns.
				if key != "function_data" {
					u.traceExpression(e, in, "")
				}
			}
		}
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
