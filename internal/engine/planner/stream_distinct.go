package planner

import (
	"context"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In a stream, a DISTINCT splits the steps of the first stage into two groups. The steps before the DISTINCT
// compute each row's key and time, and run on any slot. The driver then drops the duplicate rows, and runs the
// remaining steps. It drops late rows first, so that it can forget the keys of closed windows.

// streamDistinct is a builder's state for a stream's DISTINCT.
type streamDistinct struct {
	*sqlsplit.StreamDistinct
	keyStepCount     int // the number of steps that produce the rows with their keys
	stepsBeforeDedup int // how many steps run before the driver drops rows
}

// keyColumns returns the two columns that hold a row's DISTINCT key and the row's window.
func (d *streamDistinct) keyColumns() []*workpb.Column {
	return d.KeyedRowsColumns[len(d.KeyedRowsColumns)-2:]
}

// tryAddStreamDistinct adds a stream's query if it is a DISTINCT over records.
func (b *stageBuilder) tryAddStreamDistinct(ctx context.Context, s *pb.Stage, split *sqlsplit.SplitPlan) (added bool, _ error) {
	if b.isSingleBatchStage() {
		return false, nil
	}
	distinct, err := split.PlanStreamDistinct(ctx, b.sqlEngine, b.spec.GetFollow().GetLate().AsDuration(), b.passThroughs)
	if err != nil || distinct == nil {
		return false, b.annotateQueryError(s, err)
	}
	if b.distinct != nil {
		return false, processor.Fatal("stage %s: a stream can have only one DISTINCT: move this one to a second job", b.stageName)
	}

	b.distinctKeyTypes = distinct.KeyTypes
	b.unifySchemaPerBatch()
	keyed := &workpb.SqlStep{Query: distinct.KeyedRowsQuery, Columns: split.BatchColumns, Result: distinct.KeyedRowsColumns}
	stage := b.addSQLStep(keyed, split.Traits, arrowOutput(distinct.KeyedRowsColumns))
	b.recordPassThrough(split.AsUpstreamStage())
	b.distinct = &streamDistinct{StreamDistinct: distinct, keyStepCount: len(stage.GetSteps())}

	if w := distinct.Window; w != nil {
		// The keyed rows end with three extra columns: the time, the key and the window.
		extra := distinct.KeyedRowsColumns[len(split.ResultColumns):]
		b.addWindowColumns(&sqlsplit.TimeWindow{
			EventTimeExpr:         duckdb.ColumnNamesSQL(extra[:1]),
			RecordWindowStartExpr: fmt.Sprintf("%s - %d", duckdb.ColumnNamesSQL(extra[2:]), distinct.KeyRetention.Microseconds()),
			TimeOrigin:            w.TimeOrigin,
			StartOfTimeQuery:      w.StartOfTimeQuery,
			ReadsClock:            w.ReadsClock,
		}, split.Traits)
	} else {
		b.addNote(note.UnboundedDistinct.New())
	}
	b.distinct.stepsBeforeDedup = len(stage.GetSteps())
	return true, b.addResultQuery(distinct.ResultQuery, distinct.KeyedRowsColumns, split, "")
}

// checkGroupingAfterDistinct refuses a grouping that can't follow the stream's DISTINCT. The argument w is the
// grouping's window, and may be nil.
func (b *stageBuilder) checkGroupingAfterDistinct(w *sqlsplit.TimeWindow) error {
	if b.distinct == nil {
		return nil
	}
	switch own := b.distinct.Window; {
	case w == nil && own != nil && b.spec.GetFollow().GetResults() == pb.Results_RESULTS_FINAL:
		return processor.Fatal("stage %s: after a DISTINCT with a window, group by the same window, or leave out --results final", b.stageName)
	case w == nil:
	case len(b.ensureStage().GetSteps()) > b.distinct.stepsBeforeDedup+1:
		return processor.Fatal("stage %s: in a stream, a query with a window must directly follow the DISTINCT: move the stages between them before it", b.stageName)
	case b.distinct.KeyRetention > 0:
		if !own.HasSameEventTime(w) || w.Kind != workpb.WindowKind_WINDOW_KIND_UNSPECIFIED {
			return processor.Fatal("stage %s: after a DISTINCT with ORDER BY, group by a time_bucket of the same time, or leave out ORDER BY", b.stageName)
		}
	case own != nil && (own.StartOfTimeQuery != w.StartOfTimeQuery || !own.HasSameEventTime(w)):
		return processor.Fatal("stage %s: a stream has only one window: write the same one in the DISTINCT, or none", b.stageName)
	}
	return nil
}

// addGroupWindowColumns adds the step that computes each row's time and window, for a query that groups by window. If
// the stream has a DISTINCT, the new step goes right after the steps that compute the DISTINCT's keys, and replaces all
// later steps.
func (b *stageBuilder) addGroupWindowColumns(w *sqlsplit.TimeWindow, traits sqlsplit.Traits) {
	if b.distinct == nil {
		b.addWindowColumns(w, traits)
		return
	}
	stage := b.ensureStage()
	columns := b.lastOutput.columns
	stage.Steps = stage.GetSteps()[:b.distinct.keyStepCount]
	b.lastOutput.columns = slices.Concat(columns, b.distinct.keyColumns())
	b.addWindowColumns(w, traits)
	b.distinct.stepsBeforeDedup = len(stage.GetSteps())
	b.lastOutput.columns = columns
}

// splitStepsAtDistinct assigns the steps after the stream's DISTINCT to the driver.
func (b *stageBuilder) splitStepsAtDistinct(stage *workpb.StagePlan, step *workpb.StreamStep) {
	if b.distinct == nil {
		return
	}
	steps := slices.Concat(step.GetRows(), step.GetPartial())
	step.Rows = steps[:b.distinct.stepsBeforeDedup]
	step.Distinct = &workpb.Distinct{Rows: steps[b.distinct.stepsBeforeDedup:]}
	step.Partial = nil
	if b.grouping == nil {
		step.Kept = b.distinct.keyColumns()
		step.Window = b.window
		step.Changes = true
		stage.Reason = "the first row of each key is emitted as it comes"
	} else if b.grouping.Window == nil && b.window != nil {
		step.Changes = true
		stage.Reason = "groups are emitted whenever they change"
	}
}
