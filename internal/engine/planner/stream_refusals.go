package planner

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file refuses the queries that a stream could run, but whose result would differ from that of a batch job: those
// that decide by a clock that has stopped, and those that would have to retract a row from a table.

// continuesUnchangedStream reports whether a query isn't refused because changing it could cost a stream its state. That
// is the case while the stream runs, and if the user has asked to keep the state in its bookmark.
func (p *planner) continuesUnchangedStream() bool {
	continuesBookmark := p.bookmark != nil && p.bookmark.BaseCommit != nil && !p.hasQueryChanged
	keepsState := continuesBookmark && p.hasIfChangedPolicy(pb.IfChanged_IF_CHANGED_KEEP)
	return p.spec.GetFollow() != nil && (keepsState || p.newStreamColumns != nil)
}

// checkStreamQuery traces the current time through a stream's query, and checks the query if it reads groups.
func (b *stageBuilder) checkStreamQuery(ctx context.Context, split *sqlsplit.SplitPlan) (err error) {
	b.node.currentTimeUse, err = split.TraceClockUse(ctx, b.sqlEngine, b.inputNode.currentTimeUse.InResultColumns)
	if err != nil {
		return err
	}
	return b.checkRowsStay(ctx, split, b.inputNode.columnTrends)
}

// freezeCurrentTime makes all steps so far see the time of planning as the current time, instead of the real time.
// These steps feed the stream's state, and a replay must build the same state. It fails if they decide by that time.
func (b *stageBuilder) freezeCurrentTime() error {
	b.stepsUsingCurrentTime = nil
	for _, stage := range append(b.node.ancestors(), b.node) {
		use := stage.currentTimeUse
		isWindowOrigin := b.window.GetNowUnixMicros() != 0 // which only aligns the windows, and is meant to stay
		decides := use.InCondition || use.InBoolean || use.InKey && !isWindowOrigin
		if decides && !b.continuesUnchangedStream() {
			return processor.FatalWithNote(note.StoppedClock.New("stage", stage.name))
		}
	}
	return nil
}

// mustKeepGroups reports whether a group that was written must never be dropped later, because its row would stay in a
// table. With a column that marks rows for deletion, the query has a way to remove them.
func (b *stageBuilder) mustKeepGroups() bool {
	to := b.sinkTraits
	onlyUpserts := to.CommitMode == connectorspec.CommitRows && to.UpsertsByKey && !to.DeletesByKey
	return onlyUpserts && b.emitsGroupUpdates() && !b.continuesUnchangedStream()
}

// checkRowsStay fails if a query may drop a group that it has passed before, and mustKeepGroups forbids that. The
// argument inputs says how the query's input columns change.
func (b *stageBuilder) checkRowsStay(ctx context.Context, split *sqlsplit.SplitPlan, inputs []logicalplan.Trend) error {
	if !b.mustKeepGroups() {
		return nil
	}
	trends, keepsRows := split.TraceTrends(ctx, b.sqlEngine, inputs)
	if !keepsRows && split.MayDropRecords {
		return errStaleRows(b.stageName)
	}
	b.node.columnTrends = trends
	return nil
}

func errStaleRows(stage string) error {
	return processor.FatalWithNote(note.StaleRows.New("stage", stage))
}
