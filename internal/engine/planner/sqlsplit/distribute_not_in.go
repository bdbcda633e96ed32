package sqlsplit

import (
	"context"
	"fmt"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// notInAsAntiJoinFormat is a format string that expresses `__operand NOT IN (FROM table)` as two conditions. The first
// is a NOT EXISTS, which can be divided by a key. The second handles NULLs, by comparing 0 (the operand is not NULL) or
// 1 (it is NULL) with a number that summarizes the table:
//
//   - 2 if the table is empty, so that every operand passes;
//   - 1 if the table has no NULL, so that every operand but NULL passes;
//   - 0 if the table contains a NULL, so that no operand passes.
const notInAsAntiJoinFormat = `NOT EXISTS (SELECT 1 FROM %[1]s AS __list(__member) WHERE __member = __operand) AND CAST(__operand IS NULL AS INTEGER) <
	(SELECT CASE count(*) WHEN 0 THEN 2 WHEN count(__member) THEN 1 ELSE 0 END FROM %[1]s AS __list(__member))`

// rewriteNotIn rewrites each WHERE condition of the form `x NOT IN (large subquery)` as an anti join. Without the
// rewrite, every batch would need the entire subquery, to see whether it contains a NULL.
func (s *stagePlanner) rewriteNotIn(ctx context.Context, query node) error {
	conditions := conjuncts(child(query, "where_clause"))
	for i, condition := range conditions {
		operand, members := parseNotIn(condition)
		if members == nil || !s.isLargeInSubquery(ctx, members) {
			continue
		}

		if err := s.materialize(ctx, members); err != nil {
			return err
		}
		if !s.readsLargeInput(members) {
			continue // the materialized result is small enough to broadcast
		}

		both, err := parseExpr(ctx, s.querier, fmt.Sprintf(notInAsAntiJoinFormat, quoteName(tableName(child(members, "from_table")))))
		if err != nil {
			return err
		}
		conditions[i] = rewriteNode(both, func(n node) (node, bool) {
			if unqualifiedColumnName(n) == "__operand" {
				return cloneNode(operand), true
			}
			return n, false
		})
		query["where_clause"] = conjunction(conditions)
	}
	return nil
}

// parseNotIn returns the column and the subquery of a condition `column NOT IN (subquery)`. It returns nil for any
// other condition.
func parseNotIn(condition node) (operand, members node) {
	if nodeType(condition) != "OPERATOR_NOT" {
		return nil, nil
	}
	in := childNodes(condition, "children")[0]
	if stringField(in, "comparison_type") != "COMPARE_EQUAL" || nodeClass(child(in, "child")) != "COLUMN_REF" {
		return nil, nil
	}
	return child(in, "child"), child(child(in, "subquery"), "node")
}

// isLargeInSubquery reports whether a subquery is uncorrelated, returns a single column of a non-nested type, and may
// exceed a slot's memory.
func (s *stagePlanner) isLargeInSubquery(ctx context.Context, query node) bool {
	columns, err := s.resultColumns(ctx, query, nil)
	if err != nil || len(columns) != 1 || !readsTables(query) {
		return false
	}
	isNested := textreader.ParseNestedType(columns[0].GetType()).Kind != ""
	return !isNested && s.exceedsSlotMemory("NOT IN", s.totalTableBytes(query))
}
