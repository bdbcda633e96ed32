package derive

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/bound"
)

// sortedValueBytes is the approximate memory that one value takes in a sort with a LIMIT.
const sortedValueBytes = 64

// sortsMany reports whether a sort with LIMIT or OFFSET needs so many rows that its merge should be divided into
// several batches.
func (s *spreader) sortsMany(partials *Relation, m bound.Modifiers) bool {
	rows := firstRows(m)
	fitting := s.fleet.MemoryBytes / (sortedValueBytes * int64(len(partials.Columns)))
	many := rows < 0 || rows > max(fitting, fewRows) || s.fleet.Force != nil
	return many && s.exceedsSlot("LIMIT", partials.Bytes)
}

// limitRanges plans a large ORDER BY with LIMIT or OFFSET as three stages. The first stage numbers the rows within
// each range of the sort key. The second counts the rows of each range. The third uses both to compute each row's
// overall position, and keeps the wanted rows.
//
// A range is identified by its smallest key. That key is unique, because equal keys are always in the same range.
// The answer consists of the first n columns of the partials.
func (s *spreader) limitRanges(ctx context.Context, partials *Relation, parts merging, n int) (*Stage, error) {
	partials.sortBy(parts.sortKey)
	numbered, err := s.storeOver(ctx, Read{Relation: partials, Mode: ranged, Key: parts.sortShown}, "each batch numbers the rows in one range of the key",
		"SELECT * EXCLUDE (__order), first_value(__order) OVER w AS __range, row_number() OVER w AS __row "+
			"FROM (SELECT *, "+partials.sortKey(parts.sortKey)+" AS __order FROM batch) WINDOW w AS (ORDER BY __order)")
	if err != nil {
		return nil, err
	}
	numbered.Bytes = partials.Bytes
	rows := Read{Relation: numbered, Mode: forward}
	counts, err := s.storeOver(ctx, rows, "the rows of each range are counted", "SELECT __range, count(*) AS n FROM batch GROUP BY 1")
	if err != nil {
		return nil, err
	}
	items := make([]string, n)
	for i := range items {
		items[i] = rowName(i, n)
	}
	const position = "__before + __row"
	wanted := fmt.Sprintf("%s > %d", position, max(parts.limits.Offset, 0))
	if last := firstRows(parts.limits); last >= 0 {
		wanted += fmt.Sprintf(" AND %s <= %d", position, last)
	}
	starts := "SELECT __range, CAST(sum(sum(n)) OVER (ORDER BY __range) - sum(n) AS BIGINT) AS __before FROM " + quote(counts.Name) + " GROUP BY 1"
	return s.emitOver(ctx, rows, "each batch keeps its rows within LIMIT and OFFSET",
		fmt.Sprintf("SELECT %s FROM batch JOIN (%s) USING (__range) WHERE %s ORDER BY %s", strings.Join(items, ", "), starts, wanted, position))
}

// emitOver returns a stage that runs the given SQL, in which the table `batch` stands for input.
func (s *spreader) emitOver(ctx context.Context, input Read, reason, sql string) (*Stage, error) {
	query, err := parseOne(ctx, s.q, sql)
	if err != nil {
		return nil, err
	}
	rename(query, microBatch, s.standFor(division{Read: input}))
	return s.emit(ctx, query, reason)
}

// storeOver is like emitOver, but adds the stage to the plan and returns the stage's output table.
func (s *spreader) storeOver(ctx context.Context, input Read, reason, sql string) (*Relation, error) {
	stage, err := s.emitOver(ctx, input, reason, sql)
	if err != nil {
		return nil, err
	}
	return s.carry(stage.Result, stage)
}
