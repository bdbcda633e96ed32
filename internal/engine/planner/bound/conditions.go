package bound

import "slices"

// Conditions returns the conditions that depend only on the given table's columns and may be applied as soon as
// the table is scanned. Each condition is returned as a digest, so equal conditions give the same string in all
// plans.
func (p *Plan) Conditions(table int) (found []string) {
	if table < 0 {
		return nil
	}
	m := p.meaningsOver(table)
	// passes reports whether the table's rows reach o, and o treats each row separately. It also collects the
	// conditions that it finds on the way.
	var passes func(o *operator) bool
	passes = func(o *operator) bool {
		from := slices.IndexFunc(o.children, passes)
		kept := from >= 0 && (o.combines == innerJoin || o.combines == leftJoin && from == 0)
		// Stop at a WITH query, because its other readers may need the rows that a condition removes.
		if !kept || len(o.groups) > 0 || o.name == "CTE_REF" {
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
			// Skip lambdas. Their references point to the lambda's arguments, not to the input columns.
			if key != "function_data" {
				ids = append(ids, referencesIn(e, in)...)
			}
		}
	}
	return ids
}
