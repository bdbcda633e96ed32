package bound

import (
	"slices"
	"strconv"
	"strings"
)

// Some operators can be reordered without changing the result: inner joins, filters, and joins that handle each
// left row independently, such as left joins. To make the order irrelevant, this file describes the rows of such
// operators by a sorted list of terms. Each input, each condition and each left-style join contributes one term.

// SameJoined is like Same, but ignores the order of joins and filters. The tables argument maps each table's
// number in the other plan to its number in this plan. SameJoined can't distinguish two equal lists of constants.
func (p *Plan) SameJoined(other *Plan, tables []int) bool {
	own := p.joinedMeanings(func(i int) int { return i })
	others := other.joinedMeanings(func(i int) int { return tables[i] })
	return own.ofRows(p.root) == others.ofRows(other.root) && slices.Equal(own.ofColumns(p.root.out), others.ofColumns(other.root.out))
}

// joinedMeanings returns a meanings that ignores the order of joins. It identifies each table by the result of the
// number function.
func (p *Plan) joinedMeanings(number func(table int) int) *meanings {
	m := p.meanings()
	m.anyOrder = true
	// outer holds the outer query's values that a correlated subquery reads.
	var visit func(o *operator, outer []meaning)
	visit = func(o *operator, outer []meaning) {
		switch {
		case o.table >= 0:
			m.rows[o] = digest("table", number(o.table))
		case len(o.children) == 0:
			m.rows[o] = digest(o.name, o.node["name"], m.ofValue(o.node["parameters"], nil))
		}
		if o.name == "DELIM_GET" && len(outer) == len(o.out) {
			for i, id := range o.out {
				m.columns[id] = outer[i]
			}
		}
		for i, child := range o.children {
			if o.name == "DELIM_JOIN" && i == 1 {
				outer = m.ofColumns(columnsIn(objects(o.node, outerValues), o.in))
			}
			visit(child, outer)
		}
	}
	visit(p.root, nil)
	return m
}

// commutes reports whether o is a filter or a join that can be reordered without changing the result.
func (o *operator) commutes() bool {
	joins := strings.HasSuffix(o.name, "_JOIN") && o.combines != fullJoin && len(o.groups) == 0
	return joins || o.name == "FILTER" || o.name == "CROSS_PRODUCT"
}

// terms describes an operator's rows by a list whose order doesn't matter. The list has one meaning for each
// input, condition and left-style join among the reorderable operators from o downwards.
func (m *meanings) terms(o *operator) (terms []meaning) {
	switch {
	case o.name == projection || o.name == window:
		return m.terms(o.children[0])
	case !o.commutes():
		return []meaning{m.ofRows(o)}
	case o.combines == leftJoin:
		return append(m.terms(o.children[0]), m.ofMaker(o))
	}
	for _, child := range o.children {
		terms = append(terms, m.terms(child)...)
	}
	return append(terms, m.ofConditions(o)...)
}

// ofMaker returns the meaning of o as the creator of a column. If o is a join whose order is ignored, the meaning
// covers only its type, its right side and its conditions.
func (m *meanings) ofMaker(o *operator) meaning {
	if !m.anyOrder || !o.commutes() {
		return m.ofRows(o)
	}
	return digest(o.name, o.node["join_type"], m.ofRows(o.children[1]), m.ofConditions(o))
}

// ofConditions returns the sorted meanings of the conditions of a filter or a join.
func (m *meanings) ofConditions(o *operator) (list []meaning) {
	var add func(conditions ...object)
	add = func(conditions ...object) {
		for _, e := range conditions {
			switch {
			case text(e, "type") == "CONJUNCTION_AND":
				add(objects(e, "children")...)
			case text(e, "expression_class") == "BOUND_COMPARISON":
				list = append(list, compared(text(e, "type"), m.ofValue(e["left"], o.in), m.ofValue(e["right"], o.in))...)
			case e != nil && !isTrue(e):
				list = append(list, m.ofValue(e, o.in))
			}
		}
	}
	add(append(objects(o.node, "expressions"), field(o.node, "condition"), field(o.node, "predicate"))...)
	for _, e := range objects(o.node, "conditions") {
		list = append(list, compared(text(e, "comparison"), m.ofValue(e["left"], o.children[0].out), m.ofValue(e["right"], o.children[1].out))...)
	}
	slices.Sort(list)
	return list
}

// isTrue reports whether a condition is the constant true.
func isTrue(e object) bool {
	return text(e, "expression_class") == "BOUND_CONSTANT" && field(e, "value")["value"] == true
}

// compared returns the meaning of a comparison, regardless of which side is written first. It returns nil if the
// comparison is always true.
func compared(kind string, left, right meaning) []meaning {
	switch {
	case kind == "COMPARE_NOT_DISTINCT_FROM" && left == right:
		return nil
	case strings.Contains(kind, "GREATER"):
		kind = strings.Replace(kind, "GREATER", "LESS", 1)
		left, right = right, left
	case !strings.Contains(kind, "LESS"):
		left, right = min(left, right), max(left, right)
	}
	return []meaning{digest(kind, left, right)}
}

// implied returns the equalities between columns that must hold if a condition is true. For an OR, these are the
// equalities that every branch implies.
func (m *meanings) implied(e object, in []columnID) (found []object) {
	id := func(e object) meaning {
		return digest(compared(text(e, "type"), m.ofValue(e["left"], in), m.ofValue(e["right"], in)))
	}
	switch text(e, "type") {
	case "COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM":
		if len(referencesIn(e["left"], in)) > 0 && len(referencesIn(e["right"], in)) > 0 {
			found = []object{e}
		}
	case "CONJUNCTION_AND":
		for _, part := range objects(e, "children") {
			found = append(found, m.implied(part, in)...)
		}
	case "CONJUNCTION_OR":
		for i, part := range objects(e, "children") {
			own := m.implied(part, in)
			found = slices.DeleteFunc(own, func(a object) bool {
				return i > 0 && !slices.ContainsFunc(found, func(b object) bool { return id(a) == id(b) })
			})
		}
	}
	return found
}

// readImplied adds the equalities that a condition implies to o.equal.
func (p *Plan) readImplied(o *operator, condition object, in []columnID) {
	m := p.meanings()
	for _, id := range in {
		// Identify each column by its ID, because two columns that both compute random() are not equal.
		m.columns[id] = meaning(strconv.Itoa(int(id)))
	}
	for _, e := range m.implied(condition, in) {
		left := field(e, "left")
		right := field(e, "right")
		// Unless the join is an inner join, an equality counts only if it compares the left side with the right
		// side. Swap the operands if necessary, so that the left side comes first.
		if o.combines != innerJoin {
			isOf := func(e object, side int) bool { return containsAll(o.children[side].out, referencesIn(e, in)) }
			if isOf(left, 1) {
				left, right = right, left
			}
			if !isOf(left, 0) || !isOf(right, 1) {
				continue
			}
		}
		p.compare(o, text(e, "type"), p.value(o, left, in), p.value(o, right, in))
	}
}
