package derive

import (
	"context"
	"fmt"

	"github.com/millrace/millrace/internal/engine/reader"
)

// antiJoin expresses `__operand NOT IN (FROM table)` as two conditions. The first can be divided by a key. The
// second passes all rows if the table is empty, no rows if the table has a NULL, and otherwise the rows whose
// operand is not NULL.
const antiJoin = `NOT EXISTS (SELECT 1 FROM %[1]s AS __list(__member) WHERE __member = __operand) AND CAST(__operand IS NULL AS INTEGER) <
	(SELECT CASE count(*) WHEN 0 THEN 2 WHEN count(__member) THEN 1 ELSE 0 END FROM %[1]s AS __list(__member))`

// rewriteNotIn replaces each WHERE condition that is a NOT IN over a large subquery. Without the rewrite, every
// batch would need the entire subquery, to see whether it has a NULL.
func (s *spreader) rewriteNotIn(ctx context.Context, query node) error {
	conditions := conjuncts(child(query, "where_clause"))
	for i, condition := range conditions {
		operand, members := notIn(condition)
		if members == nil || !s.isLargeList(ctx, members) {
			continue
		}
		if err := s.store(ctx, members); err != nil {
			return err
		}
		if !s.readsLarge(members) {
			continue
		}
		both, err := expression(ctx, s.q, fmt.Sprintf(antiJoin, quote(tableName(child(members, "from_table")))))
		if err != nil {
			return err
		}
		conditions[i] = rewriteNode(both, func(n node) (node, bool) {
			if plainName(n) == "__operand" {
				return copyOf(operand), true
			}
			return n, false
		})
		query["where_clause"] = conjunction(conditions)
	}
	return nil
}

// notIn returns the sides of `column NOT IN (subquery)`; nil for other conditions.
func notIn(condition node) (operand, members node) {
	if kind(condition) != "OPERATOR_NOT" {
		return nil, nil
	}
	in := nodes(condition, "children")[0]
	if text(in, "comparison_type") != "COMPARE_EQUAL" || class(child(in, "child")) != "COLUMN_REF" {
		return nil, nil
	}
	return child(in, "child"), child(child(in, "subquery"), "node")
}

// isLargeList reports whether a subquery stands alone, gives one column of plain values, and may exceed a slot's memory.
func (s *spreader) isLargeList(ctx context.Context, query node) bool {
	columns, err := s.describe(ctx, query, nil)
	if err != nil || len(columns) != 1 || !hasTables(query) {
		return false
	}
	return reader.ParseNested(columns[0].GetType()).Kind == "" && s.exceedsSlot("NOT IN", s.bytesOf(query))
}
