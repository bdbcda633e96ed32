package bound

import (
	"slices"
	"strings"
)

// This file determines which parts of a query's answer may change between the runs of an incremental job.

// TypedUses is like Uses, but considers only the expressions whose result may depend on a number's type as well as
// its value. For example, 7 // 2 differs from 7.0 // 2.
func (p *Plan) TypedUses() *Uses {
	typed := p.newUses(nil)
	p.newUses(func(e object, in []columnID) {
		if !ignoresNumberType(e) {
			typed.value(e, in, "")
		}
	}).answer()
	return typed
}

// valueFunctions return the same result for equal numbers of different types, apart from floating-point rounding.
var valueFunctions = strings.Fields(`+ - * / abs least greatest struct_pack
	count count_if countif sum fsum avg var_pop product min max arg_min arg_max any_value bool_and bool_or`)

func ignoresNumberType(e object) bool {
	switch text(e, "expression_class") {
	case "BOUND_REF", "BOUND_CONSTANT", "BOUND_COMPARISON", "BOUND_BETWEEN", "BOUND_CONJUNCTION", "BOUND_CASE":
		return true
	case "BOUND_OPERATOR":
		return text(e, "type") != "OPERATOR_TRY" // TRY hides an overflow, which depends on the type
	case "BOUND_CAST":
		return field(e, "return_type")["id"] == "DOUBLE"
	}
	of, _ := extractedField(e)
	return of != nil || slices.Contains(valueFunctions, text(e, "name"))
}

// UsesTimeZone reports whether a plan computes with a value that has a time zone.
func (p *Plan) UsesTimeZone() (uses bool) {
	p.newUses(func(e object, _ []columnID) {
		uses = uses || strings.Contains(text(field(e, "return_type"), "id"), "TIME ZONE")
	}).answer()
	return uses
}

// ClockUses reports whether a filter or a join condition depends on the current time, and which columns of the answer
// do. The `given` argument says which columns of the input table were computed from the current time.
func (p *Plan) ClockUses(table int, given []bool, isClock func(function string, arguments int) bool) (condition bool, columns []bool) {
	reachesClock := func(trace func(*Uses)) (found bool) {
		u := p.newUses(func(e object, _ []columnID) {
			found = found || isClock(text(e, "name"), len(objects(e, "children")))
		})
		trace(u)
		return found || slices.ContainsFunc(u.Read(table), func(i int) bool { return i < len(given) && given[i] })
	}
	for _, id := range p.root.out {
		columns = append(columns, reachesClock(func(u *Uses) { u.column(id, demand{use: Copied}) }))
	}
	return p.root.has(func(o *operator) bool {
		hasCondition := o.name == "FILTER" || text(o.node, "join_type") != ""
		return hasCondition && reachesClock(func(u *Uses) { u.expressions(o) })
	}), columns
}

// Lasting reports which columns of the answer are lasting. A set of columns is lasting if its rows never
// disappear: once a run of an incremental job outputs a combination of their values, all later runs output it too.
// The `given` argument says which columns of the input table are lasting. Lasting returns nil if a whole row may
// disappear.
func (p *Plan) Lasting(table int, given []bool, isClock func(function string, arguments int) bool) (columns []bool) {
	l := &lasting{plan: p, table: table, isClock: isClock, known: map[columnID]bool{}}
	for i, id := range p.tables[table] {
		l.known[id] = i < len(given) && given[i]
	}
	if !l.rows(p.root) {
		return nil
	}
	for _, id := range p.root.out {
		columns = append(columns, l.column(id))
	}
	return columns
}

type lasting struct {
	plan    *Plan
	table   int
	isClock func(function string, arguments int) bool
	known   map[columnID]bool
}

// rows reports whether only lasting columns determine which of the table's rows reach the output of o.
func (l *lasting) rows(o *operator) bool {
	if len(o.children) == 0 {
		return o.table == l.table
	}
	var keeps bool
	switch o.name {
	case projection, window, order, aggregate, "CTE_REF":
		keeps = true
	case distinct:
		keeps = text(o.node, "distinct_type") == "DISTINCT"
	case "FILTER":
		keeps = l.value(o.node["expressions"], o.in)
	default:
		keeps = slices.Contains([]string{"LEFT", "SINGLE", "MARK"}, text(o.node, "join_type"))
	}
	return keeps && l.rows(o.children[0])
}

func (l *lasting) column(id columnID) bool {
	lasts, isKnown := l.known[id]
	switch c := &l.plan.columns[id]; {
	case isKnown:
	case c.expression != nil:
		lasts = l.value(c.expression, c.in)
	case c.from >= 0 && c.by.name == aggregate: // the column is a copy of a key in a grouping set
		lasts = l.column(c.from)
	}
	l.known[id] = lasts
	return lasts
}

// value reports whether the expressions in v depend only on lasting columns of their own row.
func (l *lasting) value(v any, in []columnID) bool {
	switch v := v.(type) {
	case []any:
		return !slices.ContainsFunc(v, func(e any) bool { return !l.value(e, in) })
	case object:
		switch name := text(v, "name"); text(v, "expression_class") {
		case "BOUND_REF":
			return in == nil || l.column(in[number(v["index"])])
		case "BOUND_AGGREGATE", "BOUND_WINDOW":
			return false
		case "BOUND_FUNCTION":
			if IsVolatile(name) || l.isClock(name, len(objects(v, "children"))) {
				return false
			}
		}
		for key, e := range v {
			if key != "function_data" && !l.value(e, in) {
				return false
			}
		}
		// Check a lambda's body without input columns, because its references point to the lambda's arguments.
		return l.value(v["function_data"], nil)
	}
	return true
}
