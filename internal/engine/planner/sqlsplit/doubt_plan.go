package sqlsplit

import (
	"context"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file follows doubtful columns through the plan of a query that binds.

// tracePlan fills in a DoubtTrace for a query that binds, and has the given result.
func (t *doubtTracer) tracePlan(ctx context.Context, root node, results []*workpb.Column, trace *DoubtTrace) error {
	root = markExplicitCasts(cloneNode(root))
	plan, err := t.boundPlan(ctx, root)
	if err != nil {
		return err
	}
	if plan.ResultColumnCount() != len(results) {
		return unsplittableError("its result is not understood")
	}

	tables := allTableRefs(root)
	matching := func(isMatch func(c DoubtfulColumn, table, column int) bool) (found []int) {
		for i, c := range t.doubtful {
			column := t.columnIndex(c)
			for number, table := range tables {
				if column >= 0 && tableName(table) == tracedTableName(c.Table) && isMatch(c, number, column) {
					found = append(found, i)
					break
				}
			}
		}
		return found
	}

	uses := plan.TextUses()
	trace.Computed = matching(func(c DoubtfulColumn, table, column int) bool {
		return uses.TextUse(table, column, fieldPath(c.Field)...)&computingUses(c.Doubt) != 0
	})
	trace.Spelled = matching(func(_ DoubtfulColumn, table, column int) bool { return uses.ReadsSpelling(table, column) })
	trace.ResultNames = textreader.DeduplicateNames(format.ColumnNames(results))
	for i, name := range trace.ResultNames {
		for _, field := range fieldsWithText(results[i].GetType()) {
			origins := plan.CopiesInResultColumn(i, fieldPath(field)...)
			copies := matching(func(c DoubtfulColumn, table, column int) bool {
				return origins.TextUse(table, column, fieldPath(c.Field)...)&logicalplan.TextCopied != 0
			})
			part := ResultPart{name, field}
			if strings.Contains(name, strconv.Itoa(dummyPivotValue)) {
				part = ResultPart{Name: UnknownColumn}
			}
			if len(copies) > 0 {
				trace.CopiesByResult[part] = append(trace.CopiesByResult[part], copies...)
			}
		}
	}
	return nil
}

// fieldsWithText returns the fields of a STRUCT type that have text inside. If another type has text inside, it returns
// the empty name, which stands for the whole value.
func fieldsWithText(typ string) (fields []string) {
	hasText := func(typ string) bool { return strings.Contains(typ, "VARCHAR") || strings.Contains(typ, "JSON") }
	nested := textreader.ParseNestedType(typ)
	if nested.Kind != "STRUCT" && hasText(typ) {
		return []string{""}
	}
	for i, child := range nested.ChildTypes {
		if hasText(child) {
			fields = append(fields, nested.FieldName(i))
		}
	}
	return fields
}

func fieldPath(field string) []string {
	if field == "" {
		return nil
	}
	return []string{field}
}

// traceInnerPivots counts a column as Computed if a dynamic PIVOT copies it to its UnknownColumn for an outer query.
// That query may select other columns than it does with the dummy value, as with COLUMNS('a.*').
func (t *doubtTracer) traceInnerPivots(ctx context.Context, root node, trace *DoubtTrace) error {
	items := childNodes(root, "select_list")
	hasPattern := anyNode(root, func(n node) bool { return nodeClass(n) == "STAR" && n["expr"] != nil })
	returnsAll := len(items) == 1 && nodeClass(items[0]) == "STAR" && isPlainStar(items[0]) && !hasPattern
	isDummy := func(entry node) bool { return constantText(child(entry, "star_expr")) == strconv.Itoa(dummyPivotValue) }
	for _, dummy := range findNodes(root, isDummy) {
		pivot := dummy.parent.parent
		if isOutermost := pivot.parent.parent == nil; isOutermost && returnsAll {
			continue
		}

		alone := pivot.withVisibleCTEs(selectNode([]any{starNode()}, pivot.node))
		results, err := t.bind(ctx, alone, nil)
		if err != nil {
			return err
		}
		inner := &DoubtTrace{CopiesByResult: map[ResultPart][]int{}}
		if err := t.tracePlan(ctx, alone, results, inner); err != nil {
			return err
		}
		trace.Computed = append(trace.Computed, inner.CopiesByResult[ResultPart{Name: UnknownColumn}]...)
	}
	return nil
}

// computingUses returns the uses whose result depends on how a doubtful text is read. A version may be compared with
// '3.10', because the quotes ask for exactly that version.
func computingUses(d Doubt) logicalplan.TextUse {
	switch d {
	case DoubtfulDate: // a cast would take 01/02/26 for a day in the year 1
		return logicalplan.TextInterpreted | logicalplan.TextComparedWithDate | logicalplan.TextCastToDate
	case UnconvertedDate:
		return logicalplan.TextInterpreted | logicalplan.TextComparedWithDate
	case DoubtfulNumber, DoubtfulSeparator:
		return logicalplan.TextInterpreted | logicalplan.TextComparedWithNumber
	}
	return logicalplan.TextInterpreted
}

// markExplicitCasts turns a query's casts into TRY_CAST, which distinguishes them from implicit casts in the plan.
// DuckDB drops a cast from VARCHAR to VARCHAR, so the operand of such a cast also passes through a text function.
func markExplicitCasts(root node) node {
	for _, at := range findNodes(root, isClass("CAST")) {
		at.node["try_cast"] = true
		operand := child(at.node, "child")
		if stringField(child(at.node, "cast_type"), "id") == "VARCHAR" && nodeClass(operand) != "CONSTANT" {
			asText := castNode(operand, "VARCHAR")
			asText["try_cast"] = true
			at.node["child"] = callNode("concat", asText)
		}
	}
	return root
}
