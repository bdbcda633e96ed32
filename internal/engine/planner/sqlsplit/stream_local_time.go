package sqlsplit

import (
	"context"
	"fmt"
)

// A local time, such as ts AT TIME ZONE 'Europe/Berlin', repeats an hour when the clocks go back, so a watermark can't
// follow it. It follows the instant ts instead, and windows close only before the earliest local time that any later
// instant has. For example, at 02:40 summer time that is 02:00, because the clocks will show it again.

// earliestLocalTimeFormat is the query for the earliest local time from an instant on. Clocks change only on a quarter
// of an hour, and by at most three hours, so it suffices to try the instant itself and the next 16 quarters.
const earliestLocalTimeFormat = "SELECT CAST(min(%s) AS VARCHAR) FROM (" +
	"SELECT to_timestamp(greatest(mark, (mark // 900000000 + quarter) * 900000000) / 1000000.0) AS %s " +
	"FROM (SELECT CAST(? AS BIGINT) AS mark, unnest(range(17)) AS quarter))"

// findInstant checks whether an event time is a local time that is computed from an instant. If so, it returns the
// values for EventTimeOrigin's InstantExpr and EarliestLocalTimeQuery.
func (sp *splitter) findInstant(ctx context.Context, time node) (instantExpr, earliestLocalTimeQuery string) {
	isZoned := func(n node) bool { return sp.timeTypeOf(ctx, n) == "TIMESTAMP WITH TIME ZONE" }
	for local := range allNodes(time) {
		if nodeClass(local) == "COLUMN_REF" || sp.timeTypeOf(ctx, local) == "" || isZoned(local) {
			continue
		}
		for instant := range allNodes(local) {
			if !isZoned(instant) {
				continue
			}
			over, readsOnlyInstant := replaceByTimePlaceholder(time, instant)
			texts, err := printExpressions(ctx, sp.querier, []node{time, instant, over})
			if readsOnlyInstant && err == nil && !anyNode(over, mayReadClock) {
				instantExpr = fmt.Sprintf("CASE WHEN (%s) IS NOT NULL THEN epoch_us(%s) END", texts[0], texts[1])
				return instantExpr, fmt.Sprintf(earliestLocalTimeFormat, texts[2], timePlaceholderColumn)
			}
		}
	}
	return "", ""
}

// timeTypeOf returns the type of an expression that computes a time from the input's columns, and otherwise "".
func (sp *splitter) timeTypeOf(ctx context.Context, e node) string {
	if nodeClass(e) == "" || !anyOutsideSubqueries(e, isClass("COLUMN_REF")) {
		return ""
	}
	columns, err := sp.resultColumns(ctx, selectNode([]any{cloneNode(e)}, tableRef(batchTableName, "")), sp.columns)
	if err != nil {
		return ""
	}
	if _, isTime := microsConversionByType[columns[0].GetType()]; !isTime {
		return ""
	}
	return columns[0].GetType()
}

// replaceByTimePlaceholder returns a copy of e in which timePlaceholderColumn stands for each occurrence of part. It also
// reports whether that is the only column that the copy reads.
func replaceByTimePlaceholder(e, part node) (_ node, isOnlyColumn bool) {
	partText := canonicalText(part)
	isOnlyColumn = true
	replaced := rewriteNode(cloneNode(e), func(n node) (node, bool) {
		if nodeClass(n) == nodeClass(part) && canonicalText(n) == partText {
			return columnRef(timePlaceholderColumn), true
		}
		isOnlyColumn = isOnlyColumn && nodeClass(n) != "COLUMN_REF" && nodeClass(n) != "SUBQUERY"
		return n, false
	})
	return replaced, isOnlyColumn
}
