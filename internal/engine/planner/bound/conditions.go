package bound

import "slices"

// Conditions returns the conditions that depend only on the given table's columns and may be applied as soon as
// the table is scanned. Equal conditions have the same text in all plans.
func (p *Plan) Conditions(table int) (found []string) {
	if table < 0 {
		return nil
	}
	m := p.meaningsOver(table)
	// passes reports whether the table's rows reach an operator, and the operator treats each row separately.
	var passes func(o *operator) bool
	passes = func(o *operator) bool {
		from := slices.IndexFunc(o.children, passes)
		kept := from >= 0 && (o.combines == innerJoin || o.combines == leftJoin && from == 0)
		if !kept || len(o.groups) > 0 || o.name == "CTE_REF" { // a WITH query may have other readers
			return o.table == table
		}
		for _, e := range conjuncts(o) {
			if read := referencesIn(e, o.in); len(read) > 0 && containsAll(p.tables[table], read) {
				found = append(found, string(m.ofValue(e, o.in)))
			}
		}
		return true
	}
	passes(p.root)
	return found
}

// conjuncts returns the conditions of a filter, or nil if o is not a filter.
func conjuncts(o *operator) []object {
	if o.name != "FILTER" {
		return nil
	}
	return objects(o.node, "expressions")
}

// referencesIn returns the columns that the expressions in v read.
func referencesIn(v any, in []columnID) (ids []columnID) {
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			ids = append(ids, referencesIn(e, in)...)
		}
	case object:
		ids = columnsIn([]object{v}, in)
		for key, e := range v {
			if key != "function_data" { // references inside a lambda point to its own arguments
				ids = append(ids, referencesIn(e, in)...)
			}
		}
	}
	return ids
}
