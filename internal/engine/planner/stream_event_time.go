package planner

import (
	"cmp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream's watermark is taken at the first step where the records' time can be computed, which may be before a
// filter. Otherwise a window would close only when a later record passes that filter. The query that reads the
// time at this early step is called a probe.

// recordPassThrough records that a stream's latest step passes column values through unchanged.
func (b *stageBuilder) recordPassThrough(p sqlsplit.UpstreamStage) {
	if b.spec.GetFollow() != nil {
		b.passThroughs = append(b.passThroughs, p)
		b.passThroughStepIndexes = append(b.passThroughStepIndexes, len(b.currentStage.GetSteps())-1)
	}
}

// pythonPassThrough describes which columns pass unchanged through a Python function that filters its records, or sets
// one of their columns.
func pythonPassThrough(o *pb.PythonOptions, columns []*workpb.Column) sqlsplit.UpstreamStage {
	kept := slices.DeleteFunc(slices.Clone(columns), func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), o.GetColumn()) })
	query := "SELECT " + duckdb.ColumnNamesSQL(kept) + " FROM batch"
	return sqlsplit.UpstreamStage{Query: query, InputColumns: columns, MayDropRecords: o.GetFilter()}
}

// buildEventTimeQuery returns the query that reads the records' time before any step can drop them. It returns nil if
// the time of the final rows is just as good for the watermark.
func (b *stageBuilder) buildEventTimeQuery(first sqlsplit.EventTimeOrigin) *workpb.TimeProbe {
	// The rows have only the local time if an earlier stage has converted the instant.
	losesInstant := first.InstantExpr != "" && first.StageIndex < len(b.passThroughs)
	if !first.MustComputeWatermark && !losesInstant {
		return nil
	}
	step := b.newTimeQueryStep(first, cmp.Or(first.InstantExpr, first.TimeExpr))
	return &workpb.TimeProbe{After: uint32(b.passThroughStepIndexes[first.StageIndex]), Step: step}
}

// newTimeQueryStep returns a step that computes a time for each record that reaches the origin's stage.
func (b *stageBuilder) newTimeQueryStep(first sqlsplit.EventTimeOrigin, timeExpr string) *workpb.Step {
	return &workpb.Step{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{
		Query:   "SELECT " + wrapInSQLTry(timeExpr) + " AS time FROM batch",
		Columns: b.passThroughs[first.StageIndex].InputColumns, Result: []*workpb.Column{{Name: "time", Type: "BIGINT"}},
	}}}
}

// isTimeInSource reports whether earlier stages pass the records' time on from the source, so that a late row's record
// can be found there by its time.
func (b *stageBuilder) isTimeInSource(first sqlsplit.EventTimeOrigin) bool {
	if first.IsTimeLost || first.StageIndex >= len(b.passThroughs) {
		return false
	}
	return onlyConvertRecords(b.ensureStage().GetSteps()[:b.passThroughStepIndexes[first.StageIndex]])
}

// onlyConvertRecords reports whether steps pass on each record unchanged.
func onlyConvertRecords(steps []*workpb.Step) bool {
	return !slices.ContainsFunc(steps, func(s *workpb.Step) bool {
		return s.GetRead() == nil && s.GetSql().GetQuery() != sql.IdentityQuery
	})
}

// wrapInSQLTry wraps a time expression so that it gives NULL instead of an error for an invalid time. Such a record
// must not fail here, because a later filter may drop it. The lambda keeps DuckDB from moving repeated parts of the
// expression out of TRY.
func wrapInSQLTry(time string) string {
	return "list_transform([0], lambda __unused: TRY(" + time + "))[1]"
}

// windowToleratingBadTimes returns a query's window, changed to tolerate invalid times if the query's filter may drop
// such records. A record with an invalid time that passes the filter still fails in the partial query.
func windowToleratingBadTimes(split *sqlsplit.SplitPlan) *sqlsplit.TimeWindow {
	w := *split.StreamGrouping.Window // copy, because the analysis may be cached
	if w.IsTimeComputed && split.MayDropRecords && keepsPartialAggregates(split) {
		w.EventTimeExpr = wrapInSQLTry(w.EventTimeExpr)
		w.RecordWindowStartExpr = wrapInSQLTry(w.RecordWindowStartExpr)
		if w.TimeOrigin.InstantExpr != "" {
			w.TimeOrigin.InstantExpr = wrapInSQLTry(w.TimeOrigin.InstantExpr)
		}
	}
	return &w
}
