package sqlsplit

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// topNBytesPerValue is the approximate memory that one value takes in a sort with a LIMIT.
const topNBytesPerValue = 64

// isLargeTopN reports whether a sort with LIMIT or OFFSET needs so many rows that its merge should be divided into
// several batches.
func (s *stagePlanner) isLargeTopN(partials *Relation, m logicalplan.ResultModifiers) bool {
	// rows is negative if the merge needs all rows. fitting is the number of rows that one slot can sort.
	rows := limitPlusOffset(m)
	fitting := s.cluster.SlotMemoryBytes / (topNBytesPerValue * int64(len(partials.Columns)))
	many := rows < 0 || rows > max(fitting, maxSmallResultRows) || s.cluster.ForcedStrategies != nil
	return many && s.exceedsSlotMemory("LIMIT", partials.EstimatedBytes)
}

// planDistributedLimit plans a large ORDER BY with LIMIT or OFFSET as three stages. The first stage numbers the rows
// within each range of the sort key. The second counts the rows of each range. The third uses both to compute each
// row's overall position, and keeps the wanted rows.
//
// A range is identified by its smallest key. That key is unique, because equal keys are always in the same range. For
// example, if the ranges have 40, 50 and 30 rows, then row 5 of the third range has the position 95. The result
// consists of the first resultColumnCount columns of the partials.
func (s *stagePlanner) planDistributedLimit(
	ctx context.Context, partials *Relation, merge mergeInfo, resultColumnCount int,
) (*Stage, error) {
	partials.addRangePartitioning(merge.sortTerms)
	numbered, err := s.addStageFromSQL(ctx, TableRead{Relation: partials, Mode: readModeRange, KeyDescription: merge.sortTermsForDisplay},
		"each batch numbers the rows in one range of the key",
		"SELECT * EXCLUDE (__order), first_value(__order) OVER w AS __range, row_number() OVER w AS __row "+
			"FROM (SELECT *, "+partials.sortKeyExpr(merge.sortTerms)+" AS __order FROM batch) WINDOW w AS (ORDER BY __order)")
	if err != nil {
		return nil, err
	}
	numbered.EstimatedBytes = partials.EstimatedBytes

	rows := TableRead{Relation: numbered, Mode: readModeForward}
	counts, err := s.addStageFromSQL(ctx, rows, "the rows of each range are counted", "SELECT __range, count(*) AS n FROM batch GROUP BY 1")
	if err != nil {
		return nil, err
	}

	items := make([]string, resultColumnCount)
	for i := range items {
		items[i] = positionalColumnName(i, resultColumnCount)
	}
	const position = "__before + __row"
	wanted := fmt.Sprintf("%s > %d", position, max(merge.limitOffset.Offset, 0))
	if last := limitPlusOffset(merge.limitOffset); last >= 0 {
		wanted += fmt.Sprintf(" AND %s <= %d", position, last)
	}

	// __before is the number of rows in all earlier ranges.
	starts := "SELECT __range, CAST(sum(sum(n)) OVER (ORDER BY __range) - sum(n) AS BIGINT) AS __before FROM " + quoteName(counts.Name) + " GROUP BY 1"
	return s.buildStageFromSQL(ctx, rows, "each batch keeps its rows within LIMIT and OFFSET",
		fmt.Sprintf("SELECT %s FROM batch JOIN (%s) USING (__range) WHERE %s ORDER BY %s", strings.Join(items, ", "), starts, wanted, position))
}

// buildStageFromSQL returns a stage that runs the given SQL, in which the table `batch` stands for input.
func (s *stagePlanner) buildStageFromSQL(ctx context.Context, input TableRead, reason, sql string) (*Stage, error) {
	query, err := parseQuery(ctx, s.querier, sql)
	if err != nil {
		return nil, err
	}
	renameTableRefs(query, batchTableName, s.addPlaceholderTable(dividedTable{TableRead: input}))
	return s.buildStage(ctx, query, reason)
}

// addStageFromSQL is like buildStageFromSQL, but adds the stage to the plan and returns the stage's output table.
func (s *stagePlanner) addStageFromSQL(ctx context.Context, input TableRead, reason, sql string) (*Relation, error) {
	stage, err := s.buildStageFromSQL(ctx, input, reason, sql)
	if err != nil {
		return nil, err
	}
	return s.addStagesWithWireTypes(stage.ResultColumns, stage)
}
