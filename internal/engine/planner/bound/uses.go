package bound

import (
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// Use is how much a query's answer depends on a column.
type Use int

const (
	// Unread columns don't affect the answer.
	Unread Use = iota
	// Copied columns go into the answer unchanged, and affect nothing else.
	Copied
	// Computed columns affect which rows the answer has, or are inputs to a computed value.
	Computed
)

// Uses says which table columns a query reads. It is built by tracing the answer's columns and the query's
// conditions back to the scans.
type Uses struct {
	plan    *Plan
	columns map[columnID][]demand
	visited map[*operator]bool
	// observe is called for each expression on which the answer depends, and may be nil. Column references in e
	// are indexes into `in`.
	observe func(e object, in []columnID)
}

// demand describes how a query uses a column, or one field of a STRUCT column.
type demand struct {
	use  Use
	path fieldPath
}

// fieldPath is the path to a nested STRUCT field: a sequence of names, each followed by a NUL byte. It is empty
// for a whole column.
type fieldPath string

func pathOf(fields ...string) (path fieldPath) {
	for _, name := range fields {
		path += fieldPath(sqlname.Fold(name) + "\x00")
	}
	return path
}

// overlaps reports whether one of the two fields contains the other.
func (p fieldPath) overlaps(other fieldPath) bool {
	return strings.HasPrefix(string(p), string(other)) || strings.HasPrefix(string(other), string(p))
}

// Uses finds the uses of all columns.
func (p *Plan) Uses() *Uses { return p.newUses(nil).answer() }

// ValueUses is like Uses, but leaves out the columns that only determine which rows the answer has.
func (p *Plan) ValueUses() *Uses {
	u := p.newUses(nil)
	u.computed(p.root.out)
	return u
}

func (p *Plan) newUses(observe func(object, []columnID)) *Uses {
	return &Uses{plan: p, columns: map[columnID][]demand{}, visited: map[*operator]bool{}, observe: observe}
}

// answer records the columns on which the plan's answer depends, and returns u.
func (u *Uses) answer() *Uses {
	u.rows(u.plan.root)
	for _, id := range u.plan.root.out {
		u.column(id, demand{use: Copied})
	}
	return u
}

// Of returns the use of a table's column. With field names, it returns the use of that field within the column's
// STRUCT.
func (u *Uses) Of(table, column int, fields ...string) (use Use) {
	if ids := u.plan.tables[table]; column < len(ids) {
		for _, d := range u.columns[ids[column]] {
			if d.path.overlaps(pathOf(fields...)) {
				use = max(use, d.use)
			}
		}
	}
	return use
}

// Read returns the indexes of a table's columns on which the answer depends.
func (u *Uses) Read(table int) (read []int) {
	for i := range u.plan.tables[table] {
		if u.Of(table, i) != Unread {
			read = append(read, i)
		}
	}
	return read
}

// rows records the columns that determine which rows an operator outputs.
func (u *Uses) rows(o *operator) {
	if u.visited[o] {
		return
	}
	u.visited[o] = true
	for _, child := range o.children {
		u.rows(child)
	}
	switch o.name {
	case projection, window:
	case aggregate:
		u.computed(o.keys)
	case "UNION":
		if o.node["setop_all"] == false {
			u.computed(o.in)
		}
	case "INTERSECT", "EXCEPT", "RECURSIVE_CTE", "PIVOT", "GET":
		u.computed(o.in)
	default:
		u.expressions(o)
	}
}

// expressions records the columns that an operator's own expressions and join conditions read.
func (u *Uses) expressions(o *operator) {
	// Search all JSON fields for expressions, including fields that this package doesn't know.
	for key, v := range o.node {
		if key != "children" && key != "conditions" {
			u.value(v, o.in, "")
		}
	}
	for _, e := range objects(o.node, "conditions") {
		u.value(e["left"], o.children[0].out, "")
		u.value(e["right"], o.children[1].out, "")
	}
}

func (u *Uses) computed(ids []columnID) {
	for _, id := range ids {
		u.column(id, demand{use: Computed})
	}
}

// column records a demand for a column, and for the columns from which it is computed.
func (u *Uses) column(id columnID, d demand) {
	if slices.Contains(u.columns[id], d) {
		return
	}
	u.columns[id] = append(u.columns[id], d)
	switch c := &u.plan.columns[id]; {
	case c.expression != nil:
		u.value(c.expression, c.in, d.path)
	case c.from >= 0:
		u.column(c.from, d)
	// A union counts as a computation, because the type of each side depends on the type of the other.
	case c.by.name == "UNION":
		for _, side := range c.by.children {
			u.column(side.out[id-c.by.first], demand{Computed, d.path})
		}
	}
}

// value records the columns from which an expression is computed. If path is not empty, only that field of the
// expression is needed. Column references are indexes into `in`.
func (u *Uses) value(v any, in []columnID, path fieldPath) {
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			u.value(e, in, "")
		}
	case object:
		if u.observe != nil && v["expression_class"] != nil {
			u.observe(v, in)
		}
		if text(v, "expression_class") == "BOUND_REF" {
			u.column(in[number(v["index"])], demand{Computed, path})
		} else if of, name := extractedField(v); of != nil {
			u.value(of, in, pathOf(name)+path)
		} else {
			for key, e := range v {
				// Skip lambdas. Their references point to the lambda's arguments, not to the input columns.
				if key != "function_data" {
					u.value(e, in, "")
				}
			}
		}
	}
}

// extractedField splits an expression such as s.x into the STRUCT s and the field name x. It returns nil for other
// expressions.
func extractedField(e object) (of object, name string) {
	if arguments := objects(e, "children"); text(e, "name") == "struct_extract" && len(arguments) == 2 {
		name = text(field(arguments[1], "value"), "value")
		if name != "" {
			return arguments[0], name
		}
	}
	return nil, ""
}
