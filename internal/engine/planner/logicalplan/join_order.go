package logicalplan

import (
	"slices"
	"strconv"
	"strings"
)

// Some operators can be reordered without changing the result: inner joins, filters, and joins that handle each
// left row independently, such as left joins. To make the order irrelevant, this file describes the rows of such
// operators by a sorted list of terms. Each input, each condition and each left-style join contributes one term.

// EqualIgnoringJoinOrder is like IsEquivalent, but ignores the order of joins and filters. The tables argument maps
// each table's number in the other plan to its number in this plan. EqualIgnoringJoinOrder can't distinguish two equal
// lists of constants.
func (p *Plan) EqualIgnoringJoinOrder(other *Plan, tables []int) bool {
	own := p.newJoinOrderFreeHasher(func(i int) int { return i })
	others := other.newJoinOrderFreeHasher(func(i int) int { return tables[i] })
	return haveEqualResults(own, others)
}

// newJoinOrderFreeHasher returns a hasher that ignores the order of joins. Because the position of a leaf in the plan
// depends on that order, it identifies each table by the result of the number function instead.
func (p *Plan) newJoinOrderFreeHasher(number func(table int) int) *semanticHasher {
	h := p.newSemanticHasher()
	h.ignoresJoinOrder = true

	// outer holds the outer query's values that a correlated subquery reads.
	var visit func(o *operator, outer []semanticHash)
	visit = func(o *operator, outer []semanticHash) {
		switch {
		case o.scannedTable >= 0:
			h.rowHashes[o] = hashParts("table", number(o.scannedTable))
		case len(o.children) == 0:
			h.rowHashes[o] = hashParts(o.name, o.planJSON["name"], h.hashJSONValue(o.planJSON["parameters"], nil))
		}

		if o.name == "DELIM_GET" && len(outer) == len(o.outputColumns) {
			for i, id := range o.outputColumns {
				h.columnHashes[id] = outer[i]
			}
		}

		for i, child := range o.children {
			if o.name == "DELIM_JOIN" && i == 1 {
				outer = h.hashColumns(directColumnRefs(objectsField(o.planJSON, correlatedColumnsField), o.inputColumns))
			}
			visit(child, outer)
		}
	}
	visit(p.root, nil)
	return h
}

// isReorderable reports whether o is a filter or a join that can be reordered without changing the result.
func (o *operator) isReorderable() bool {
	joins := strings.HasSuffix(o.name, "_JOIN") && o.combineKind != fullJoin && len(o.groupingSets) == 0
	return joins || o.name == "FILTER" || o.name == "CROSS_PRODUCT"
}

// hashReorderableTerms describes an operator's rows by a list whose order doesn't matter. The list has one hash for
// each input, condition and left-style join among the reorderable operators from o downwards.
func (h *semanticHasher) hashReorderableTerms(o *operator) (terms []semanticHash) {
	switch {
	case o.name == opProjection || o.name == opWindow:
		return h.hashReorderableTerms(o.children[0])
	case !o.isReorderable():
		return []semanticHash{h.hashRows(o)}
	case o.combineKind == leftJoin:
		return append(h.hashReorderableTerms(o.children[0]), h.hashColumnProducer(o))
	}

	for _, child := range o.children {
		terms = append(terms, h.hashReorderableTerms(child)...)
	}
	return append(terms, h.hashConditions(o)...)
}

// hashColumnProducer returns the hash of o as the creator of a column. If o is a join whose order is ignored, the hash
// covers only its type, its right side and its conditions.
func (h *semanticHasher) hashColumnProducer(o *operator) semanticHash {
	if !h.ignoresJoinOrder || !o.isReorderable() {
		return h.hashRows(o)
	}
	return hashParts(o.name, o.planJSON["join_type"], h.hashRows(o.children[1]), h.hashConditions(o))
}

// hashConditions returns the sorted hashes of the conditions of a filter or a join.
func (h *semanticHasher) hashConditions(o *operator) (list []semanticHash) {
	var add func(conditions ...jsonObject)
	add = func(conditions ...jsonObject) {
		for _, e := range conditions {
			switch {
			case stringField(e, "type") == "CONJUNCTION_AND":
				add(objectsField(e, "children")...)
			case stringField(e, "expression_class") == "BOUND_COMPARISON":
				left := h.hashJSONValue(e["left"], o.inputColumns)
				right := h.hashJSONValue(e["right"], o.inputColumns)
				list = append(list, hashComparison(stringField(e, "type"), left, right)...)
			case e != nil && !isConstantTrue(e):
				list = append(list, h.hashJSONValue(e, o.inputColumns))
			}
		}
	}

	add(append(objectsField(o.planJSON, "expressions"), objectField(o.planJSON, "condition"), objectField(o.planJSON, "predicate"))...)
	for _, e := range objectsField(o.planJSON, "conditions") {
		left := h.hashJSONValue(e["left"], o.children[0].outputColumns)
		right := h.hashJSONValue(e["right"], o.children[1].outputColumns)
		list = append(list, hashComparison(stringField(e, "comparison"), left, right)...)
	}

	slices.Sort(list)
	return list
}

// isConstantTrue reports whether a condition is the constant true.
func isConstantTrue(e jsonObject) bool {
	return stringField(e, "expression_class") == "BOUND_CONSTANT" && objectField(e, "value")["value"] == true
}

// hashComparison returns the hash of a comparison, regardless of which side is written first. It returns nil if the
// comparison is always true.
func hashComparison(kind string, left, right semanticHash) []semanticHash {
	switch {
	case kind == "COMPARE_NOT_DISTINCT_FROM" && left == right:
		return nil
	case strings.Contains(kind, "GREATER"): // a > b is the same as b < a
		kind = strings.Replace(kind, "GREATER", "LESS", 1)
		left, right = right, left
	case !strings.Contains(kind, "LESS"): // the comparison is symmetric, so sort its sides
		left, right = min(left, right), max(left, right)
	}
	return []semanticHash{hashParts(kind, left, right)}
}

// impliedEqualities returns the equalities between columns that must hold if a condition is true. For an OR, these are
// the equalities that every branch implies. For example, (a = b AND x) OR (a = b AND y) implies a = b.
func (h *semanticHasher) impliedEqualities(e jsonObject, in []columnID) (found []jsonObject) {
	id := func(e jsonObject) semanticHash {
		return hashParts(hashComparison(stringField(e, "type"), h.hashJSONValue(e["left"], in), h.hashJSONValue(e["right"], in)))
	}

	switch stringField(e, "type") {
	case "COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM":
		if len(referencedColumns(e["left"], in)) > 0 && len(referencedColumns(e["right"], in)) > 0 {
			found = []jsonObject{e}
		}
	case "CONJUNCTION_AND":
		for _, part := range objectsField(e, "children") {
			found = append(found, h.impliedEqualities(part, in)...)
		}
	case "CONJUNCTION_OR":
		for i, part := range objectsField(e, "children") {
			own := h.impliedEqualities(part, in)
			found = slices.DeleteFunc(own, func(a jsonObject) bool {
				return i > 0 && !slices.ContainsFunc(found, func(b jsonObject) bool { return id(a) == id(b) })
			})
		}
	}
	return found
}

// addImpliedEqualities adds the equalities that a condition implies to o.equalities.
func (p *Plan) addImpliedEqualities(o *operator, condition jsonObject, in []columnID) {
	h := p.newSemanticHasher()
	for _, id := range in {
		// Identify each column by its ID, because two columns that both compute random() are not equal.
		h.columnHashes[id] = semanticHash(strconv.Itoa(int(id)))
	}

	for _, e := range h.impliedEqualities(condition, in) {
		left := objectField(e, "left")
		right := objectField(e, "right")
		// Unless the join is an inner join, an equality counts only if it compares the left side with the right
		// side. Swap the operands if necessary, so that the left side comes first.
		if o.combineKind != innerJoin {
			isOf := func(e jsonObject, side int) bool {
				return containsAll(o.children[side].outputColumns, referencedColumns(e, in))
			}
			if isOf(left, 1) {
				left, right = right, left
			}
			if !isOf(left, 0) || !isOf(right, 1) {
				continue
			}
		}

		p.recordComparison(o, stringField(e, "type"), p.addExpressionColumn(o, left, in), p.addExpressionColumn(o, right, in))
	}
}
