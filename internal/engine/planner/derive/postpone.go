package derive

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file recognizes the queries whose split can wait, for Table.NoPartials. The caller still needs to know the
// Kind: a Direct query keeps its batches, a LIMIT may end the job early, and the plan says why a query can't be split.
// So only the common forms that are a PartialMerge without a PrefixLimit are recognized. No answer depends on this:
// the query either runs whole, or WithPartials derives its split from the bound plan.

// postpone returns a PartialMerge without its queries. The argument byKeys is the value of merging.byKeys.
func (d *deriver) postpone(byKeys bool) *Derivation {
	later := &deriver{in: d.in, virtual: d.virtual, columns: d.columns}
	return &Derivation{Kind: PartialMerge, postponed: later, merging: merging{byKeys: byKeys}}
}

// aggregatesPlainly reports whether the parse tree alone shows that a query aggregates a table or an inner join of
// tables. The result byKeys says whether the query has grouping keys. Without Table.NoPartials, no query is plain.
func (d *deriver) aggregatesPlainly(query node) (byKeys, plain bool) {
	needsPlan := func(n node) bool {
		isOtherQuery := class(n) == "SUBQUERY" || len(withQueries(n)) > 0
		return isOtherQuery || isVolatile(n) || child(n, "sample") != nil
	}
	mayWait := d.in.NoPartials && d.hasPlan
	if !mayWait || !joinsPlainly(child(query, "from_table")) || anywhere(query, needsPlan) {
		return false, false
	}
	items := nodes(query, "select_list")
	switch {
	case groupsByAll(query):
		hasKey := slices.ContainsFunc(items, func(item node) bool { return hasColumn(d.columns, plainName(item)) })
		return hasKey, hasKey
	case len(list(query, "group_expressions")) > 0:
		return true, true
	}
	return false, anywhere(listOf(items), isCommonAggregate)
}

// joinsPlainly reports whether a FROM clause is a table, or has only inner joins and cross products of tables.
func joinsPlainly(from node) bool {
	if kind(from) != "JOIN" {
		return isTable(from)
	}
	isInner := text(from, "join_type") == "INNER" && slices.Contains([]string{"REGULAR", "CROSS"}, text(from, "ref_type"))
	return isInner && joinsPlainly(child(from, "left")) && joinsPlainly(child(from, "right"))
}

func isCommonAggregate(n node) bool {
	name := functionName(n)
	isCommon := combinable[name] || distinctable[name] || name == "count_star"
	return class(n) == "FUNCTION" && isCommon
}

// sortsPlainly reports whether a query that doesn't aggregate sorts by columns of its answer, and a merge can do so.
func sortsPlainly(s *spot, columns []*workpb.Column) bool {
	m, err := s.bound.Modifiers()
	if err != nil || !s.root || s.plan.CheckAnswer() != nil {
		return false
	}
	_, err = wired(columns)
	isUnselected := func(key bound.SortKey) bool { return key.Column < 0 }
	sortsByAnswer := len(m.Orders) > 0 && !slices.ContainsFunc(m.Orders, isUnselected)
	return err == nil && sortsByAnswer && !m.Distinct
}
