package stream

import (
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// applyRowsToState adds an epoch's rows to the state, and computes the results that are due.
func (l *leasedDriver) applyRowsToState(rows []arrow.RecordBatch) error {
	if err := l.addRowsToState(rows); err != nil {
		return err
	}
	if err := l.state.compactIfDue(l.ctx); err != nil {
		return err
	}
	if l.isDryRun {
		return nil
	}
	return l.finalizePendingGroups()
}

// closeExpiredWindows closes the windows that the watermark has passed. If bundles are still running, the order to close is queued
// behind them, so that a slow executor can't make a record late.
func (l *leasedDriver) closeExpiredWindows() error {
	mark, idle := l.watermarks.Advance()
	if mark <= l.WindowsClosedBefore || mark == watermark.MinTime {
		return nil
	}
	start, err := l.state.windowStartFor(l.ctx, int64(mark))
	if err != nil || watermark.UnixMicros(start) <= max(l.WindowsClosedBefore, l.pool.queue.MaxCloseBound()) {
		return err
	}
	if l.pool.queue.Len() == 0 {
		return l.closeWindowsBefore(start, idle)
	}
	// Once a close is queued, later bundles treat all rows before its bound as late. So queue a close only if it is
	// certain to close all windows up to that bound.
	isCertainToClose := !idle
	// A webhook closes no empty windows before its first window with rows (see commitEmptyWindows), so check that there are
	// rows.
	if isCertainToClose && l.alerter != nil && l.WindowsClosedBefore == watermark.MinTime {
		_, isCertainToClose, err = l.state.findWindowStart(l.ctx, "min", start)
	}
	if isCertainToClose {
		l.pool.queue.AddWindowClose(&queueTask{}, watermark.UnixMicros(start))
	}
	return err
}

// closeWindowsBefore closes the windows that start before the given time. For a webhook, it commits each window
// separately, unless the stream writes changes.
func (l *leasedDriver) closeWindowsBefore(start int64, idle bool) error {
	if l.alerter == nil || l.plan.GetChanges() {
		return l.finalizeWindowsBefore(start, idle)
	}
	return l.commitEachWindow(start, idle)
}

// commitEachWindow closes the windows that start before a time, and commits each separately. After a series of empty
// windows, it also commits the last empty window, so that the sink can resolve its alerts.
func (l *leasedDriver) commitEachWindow(start int64, idle bool) error {
	for {
		at, found, err := l.state.findWindowStart(l.ctx, "min", start)
		if err != nil || !found && idle {
			return err
		} else if !found {
			return l.commitEmptyWindows(start)
		}
		if err := l.commitEmptyWindows(at); err != nil {
			return err
		}
		if err := l.finalizeWindowsBefore(at+1, true); err != nil {
			return err
		}
		if err := l.commitWindow(at); err != nil {
			return err
		}
	}
}

// commitEmptyWindows closes the empty windows that precede the window starting at the given time, and commits the last of
// them.
func (l *leasedDriver) commitEmptyWindows(before int64) error {
	last, err := l.state.previousWindowStart(l.ctx, before)
	if err != nil || l.WindowsClosedBefore == watermark.MinTime || watermark.UnixMicros(last) < l.WindowsClosedBefore {
		return err
	}
	if err := l.finalizeWindowsBefore(before, false); err != nil {
		return err
	}
	return l.commitWindow(last)
}

// commitWindow commits the results of a closed window.
func (l *leasedDriver) commitWindow(start int64) error {
	l.pendingResults.ClosedWindowStart = time.UnixMicro(start).UTC()
	return l.commitResults()
}

// finalizeWindowsBefore closes the windows that start before the given time, and computes their results. If the input is idle,
// it closes no window after the last window that has records.
func (l *leasedDriver) finalizeWindowsBefore(start int64, idle bool) error {
	last, found, err := l.state.findWindowStart(l.ctx, "max", start)
	if err != nil || idle && !found {
		return err
	}
	if idle {
		start = last + 1
	}
	l.WindowsClosedBefore = watermark.UnixMicros(start)
	l.Epoch++
	l.closeHistory = append(l.closeHistory, windowClose{Epoch: l.Epoch, Positions: l.positionsSinceLastClose, ClosedBefore: l.WindowsClosedBefore})
	l.positionsSinceLastClose = sources.Positions{}
	if !found {
		return nil
	}
	before := l.pendingResults.RecordCount()
	if !l.plan.GetChanges() || l.state.hasPendingGroups {
		if err := l.finalizeGroups(l.state.scanWindowsBefore(l.ctx, start)); err != nil {
			return err
		}
	}
	l.recentActivity.addClosedWindow(watermark.UnixMicros(last), l.pendingResults.RecordCount()-before)
	return l.state.dropWindowsBefore(l.ctx, start)
}

// finalizeGroups computes the final results from the state rows of some groups.
func (l *leasedDriver) finalizeGroups(groups processor.Records) error {
	return l.runPostStateSteps(l.plan.GetMerge(), l.mergeSteps, groups, &l.pendingResults)
}
