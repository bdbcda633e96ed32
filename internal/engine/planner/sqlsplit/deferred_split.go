package sqlsplit

import (
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Writing the partial and merge queries takes most of Split's time, and is wasted on a small input that runs as one
// batch. With Input.DeferPartials, Split therefore skips that work for the queries that this file recognizes.
//
// The caller still needs the plan's Kind: a PerBatch query keeps its batches, a LIMIT may end the job early, and the
// plan explains why a query can't be split. So only common queries that are a PartialMerge without a LeadingRowLimit
// are recognized. A wrong guess can't change a result, because the query either runs unsplit, or WithPartials computes
// the split from the bound plan.

// deferredSplitPlan returns a PartialMerge without its queries. The argument byKeys is the value of
// mergeInfo.mergesByKey.
func (sp *splitter) deferredSplitPlan(byKeys bool) *SplitPlan {
	later := &splitter{input: sp.input, virtualColumns: sp.virtualColumns, columns: sp.columns}
	return &SplitPlan{Kind: PartialMerge, deferredSplitter: later, mergeInfo: mergeInfo{mergesByKey: byKeys}}
}

// isSimpleAggregation reports whether the parse tree alone shows that a query aggregates a table or an inner join of
// tables. The result byKeys says whether the query has grouping keys. Without Input.DeferPartials, no query counts as
// simple.
func (sp *splitter) isSimpleAggregation(query node) (byKeys, plain bool) {
	needsPlan := func(n node) bool {
		isOtherQuery := nodeClass(n) == "SUBQUERY" || len(cteEntries(n)) > 0
		return isOtherQuery || isVolatile(n) || child(n, "sample") != nil
	}
	mayWait := sp.input.DeferPartials && sp.hasBoundPlan
	if !mayWait || !hasOnlyInnerJoins(child(query, "from_table")) || anyNode(query, needsPlan) {
		return false, false
	}

	items := childNodes(query, "select_list")
	switch {
	case groupsByAll(query):
		// GROUP BY ALL is recognized only if the select list has a plain column, which is certain to be a key.
		hasKey := slices.ContainsFunc(items, func(item node) bool { return hasColumn(sp.columns, unqualifiedColumnName(item)) })
		return hasKey, hasKey
	case len(listField(query, "group_expressions")) > 0:
		return true, true
	}
	return false, anyNode(toAnySlice(items), isCommonAggregate)
}

// hasOnlyInnerJoins reports whether a FROM clause is a table, or has only inner joins and cross products of tables.
func hasOnlyInnerJoins(from node) bool {
	if nodeType(from) != "JOIN" {
		return isTable(from)
	}
	isInner := stringField(from, "join_type") == "INNER" && slices.Contains([]string{"REGULAR", "CROSS"}, stringField(from, "ref_type"))
	return isInner && hasOnlyInnerJoins(child(from, "left")) && hasOnlyInnerJoins(child(from, "right"))
}

// isCommonAggregate reports whether n calls a built-in function that is known to be an aggregate.
func isCommonAggregate(n node) bool {
	name := functionName(n)
	isCommon := selfCombiningAggregates[name] || splittableWithDistinct[name] || name == "count_star"
	return nodeClass(n) == "FUNCTION" && isCommon
}

// isSimpleSort reports whether a query that doesn't aggregate sorts by columns of its result, and a merge can do so.
func isSimpleSort(s *splitPoint, columns []*workpb.Column) bool {
	m, err := s.boundSelect.Modifiers()
	if err != nil || !s.isRoot || s.plan.CheckResultHasNoCollation() != nil {
		return false
	}
	if _, err := withWireTypes(columns); err != nil {
		return false
	}

	isUnselected := func(key logicalplan.SortKey) bool { return key.ResultColumn < 0 }
	sortsByResult := len(m.SortKeys) > 0 && !slices.ContainsFunc(m.SortKeys, isUnselected)
	return sortsByResult && !m.Distinct
}
