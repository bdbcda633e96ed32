package logicalplan

import "slices"

// PushdownPredicateDigests returns the conditions that depend only on the given table's columns and may be applied as
// soon as the table is scanned. Each condition is returned as a digest, so equal conditions give the same string in all
// plans.
func (p *Plan) PushdownPredicateDigests(table int) (found []string) {
	if table < 0 {
		return nil
	}
	h := p.newHasherOverTable(table)

	// passes reports whether the table's rows reach o, and o treats each row separately. It also collects the
	// conditions that it finds on the way.
	var passes func(o *operator) bool
	passes = func(o *operator) bool {
		from := slices.IndexFunc(o.children, passes)
		kept := from >= 0 && (o.combineKind == innerJoin || o.combineKind == leftJoin && from == 0)
		// Stop at a WITH query, because its other readers may need the rows that a condition removes.
		if !kept || len(o.groupingSets) > 0 || o.name == "CTE_REF" {
			return o.scannedTable == table
		}

		for _, e := range filterConjuncts(o) {
			if read := referencedColumns(e, o.inputColumns); len(read) > 0 && containsAll(p.columnsByTable[table], read) {
				found = append(found, string(h.hashJSONValue(e, o.inputColumns)))
			}
		}
		return true
	}

	passes(p.root)
	return found
}

// filterConjuncts returns the conditions of a filter, or nil if o is not a filter.
func filterConjuncts(o *operator) []jsonObject {
	if o.name != "FILTER" {
		return nil
	}
	return objectsField(o.planJSON, "expressions")
}

// referencedColumns returns the columns that the expressions in v read.
func referencedColumns(v any, in []columnID) (ids []columnID) {
	switch v := v.(type) {
	case []any:
		for _, e := range v {
			ids = append(ids, referencedColumns(e, in)...)
		}
	case jsonObject:
		ids = directColumnRefs([]jsonObject{v}, in)
		for key, e := range v {
			// Skip lambdas. Their references point to the lambda's arguments, not to the input columns.
			if key != "function_data" {
				ids = append(ids, referencedColumns(e, in)...)
			}
		}
	}
	return ids
}
