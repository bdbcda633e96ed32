package stream

import (
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// This file closes windows: it computes their results and removes them from the state. A window is identified by its
// start, in Unix microseconds. Windows close in order, so one bound describes them all: a window is closed if it starts
// before progress.WindowsClosedBefore, and a record that arrives for it is late. Each move of the bound is added to the
// close history, so that a replay finds the same records late.
//
// A sink that sends alerts, which is a webhook, needs one commit per window, because it resolves an alert when a window
// lacks the alert's row. For other sinks, the results of many windows share a commit.

// closeExtent says how far a close advances the bound of the closed windows.
type closeExtent uint8

const (
	// closeAllWindows closes every window before the requested bound, even if it is empty.
	closeAllWindows closeExtent = iota
	// closeUpToLastRows leaves the empty windows after the last rows open. It is used while the input is idle: the
	// watermark is then a guess from the wall clock, and closing these windows would only make records late.
	closeUpToLastRows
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

// closeExpiredWindows closes the windows that the watermark has passed. If bundles are still running, the order to
// close is queued behind them, so that a slow executor can't make a record late.
func (l *leasedDriver) closeExpiredWindows() error {
	mark, isInputIdle := l.watermarks.Advance()
	if mark == watermark.MinTime {
		return nil
	}
	mark, err := l.state.earliestWindowTime(l.ctx, mark)
	if err != nil || mark <= l.WindowsClosedBefore {
		return err
	}
	start, err := l.state.windowStartFor(l.ctx, int64(mark))
	if err != nil {
		return err
	}
	if watermark.UnixMicros(start) <= max(l.WindowsClosedBefore, l.pool.queue.MaxCloseBound()) {
		return nil // these windows are closed already, or their close is queued
	}

	if l.pool.queue.Len() == 0 {
		if isInputIdle {
			return l.closeWindowsBefore(start, closeUpToLastRows)
		}
		return l.closeWindowsBefore(start, closeAllWindows)
	}

	// Once a close is queued, later bundles treat all rows before its bound as late. So queue a close only if it is
	// certain to close all windows up to that bound. That isn't so if the input is idle, or if a webhook has not had
	// its first window with rows (see commitEmptyWindows).
	if isInputIdle {
		return nil
	}
	if l.alerter != nil && l.WindowsClosedBefore == watermark.MinTime {
		_, hasRows, err := l.state.findWindowStart(l.ctx, "min", start)
		if err != nil || !hasRows {
			return err
		}
	}
	l.pool.queue.AddWindowClose(&queueTask{}, watermark.UnixMicros(start))
	return nil
}

// closeWindowsBefore closes the windows that start before the given time. For a webhook, it commits each window
// separately, unless the stream writes changes.
func (l *leasedDriver) closeWindowsBefore(start int64, extent closeExtent) error {
	if l.alerter == nil || l.plan.GetChanges() {
		return l.finalizeWindowsBefore(start, extent)
	}
	return l.commitEachWindow(start, extent)
}

// commitEachWindow closes the windows that start before a time, and commits each separately. After a series of empty
// windows, it also commits the last empty window, so that the sink can resolve its alerts.
func (l *leasedDriver) commitEachWindow(start int64, extent closeExtent) error {
	for {
		at, found, err := l.state.findWindowStart(l.ctx, "min", start)
		switch {
		case err != nil:
			return err
		case !found && extent == closeUpToLastRows:
			return nil
		case !found:
			return l.commitEmptyWindows(start)
		}

		if err := l.commitEmptyWindows(at); err != nil {
			return err
		}
		if err := l.finalizeWindowsBefore(at+1, closeUpToLastRows); err != nil {
			return err
		}
		if err := l.commitWindow(at); err != nil {
			return err
		}
	}
}

// commitEmptyWindows closes the empty windows that start before the given time, and commits the last of them.
func (l *leasedDriver) commitEmptyWindows(before int64) error {
	last, err := l.state.previousWindowStart(l.ctx, before)
	if err != nil {
		return err
	}
	// Before the first window with rows, there is no alert to resolve.
	if l.WindowsClosedBefore == watermark.MinTime || watermark.UnixMicros(last) < l.WindowsClosedBefore {
		return nil
	}
	if err := l.finalizeWindowsBefore(before, closeAllWindows); err != nil {
		return err
	}
	return l.commitWindow(last)
}

// commitWindow commits the results of a closed window.
func (l *leasedDriver) commitWindow(start int64) error {
	l.pendingResults.ClosedWindowStart = time.UnixMicro(start).UTC()
	return l.commitResults()
}

// finalizeWindowsBefore closes the windows that start before the given time, and adds their results to pendingResults.
func (l *leasedDriver) finalizeWindowsBefore(start int64, extent closeExtent) error {
	last, hasRows, err := l.state.findWindowStart(l.ctx, "max", start)
	if err != nil {
		return err
	}
	if extent == closeUpToLastRows {
		if !hasRows {
			return nil
		}
		start = last + 1
	}

	l.recordIdleClose(watermark.UnixMicros(start))
	l.WindowsClosedBefore = watermark.UnixMicros(start)
	l.addToCloseHistory(windowClose{})
	if !hasRows {
		return nil
	}

	countBefore := l.pendingResults.RecordCount()
	if !l.plan.GetChanges() || l.state.hasPendingGroups { // a stream of changes has written its other groups already
		if err := l.finalizeGroups(l.state.scanWindowsBefore(l.ctx, start)); err != nil {
			return err
		}
	}
	l.recentActivity.addClosedWindow(watermark.UnixMicros(last), l.pendingResults.RecordCount()-countBefore)
	return l.state.dropWindowsBefore(l.ctx, start)
}

// addToCloseHistory begins a new epoch for a window close or a table refresh, and appends the entry to the history with
// the driver's current positions and window bound.
func (d *driver) addToCloseHistory(entry windowClose) {
	d.Epoch++
	entry.Epoch = d.Epoch
	entry.Positions = d.positionsSinceLastClose
	entry.ClosedBefore = d.WindowsClosedBefore
	d.closeHistory = append(d.closeHistory, entry)
	d.positionsSinceLastClose = sources.Positions{}
}

// finalizeGroups computes the final results from the state rows of some groups.
func (l *leasedDriver) finalizeGroups(groups processor.Records) error {
	return l.runPostStateSteps(l.plan.GetMerge(), l.mergeSteps, groups, &l.pendingResults)
}
