package stream

import (
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// keep adds an epoch's rows to the state, and computes the results that are due.
func (l *lease) keep(rows []arrow.RecordBatch) error {
	if err := l.admit(rows); err != nil {
		return err
	}
	if err := l.kept.settle(l.ctx); err != nil {
		return err
	}
	if l.dryRun {
		return nil
	}
	return l.finalizePending()
}

// end closes the windows that the watermark has passed. If bundles are still running, the order to close is queued
// behind them, so that a slow executor can't make a record late.
func (l *lease) end() error {
	mark, idle := l.clock.Watermark()
	if mark <= l.Ended || mark == clock.Never {
		return nil
	}
	start, err := l.kept.window(l.ctx, int64(mark))
	if err != nil || clock.Micros(start) <= max(l.Ended, l.crew.queue.Bound()) {
		return err
	}
	if l.crew.queue.Len() == 0 {
		return l.closeBefore(start, idle)
	}
	// Once a close is queued, later bundles treat all rows before its bound as late. So queue a close only if it is
	// certain to close all windows up to that bound.
	sure := !idle
	// A webhook closes no empty windows before its first window with rows (see endEmpty), so check that there are
	// rows.
	if sure && l.alerter != nil && l.Ended == clock.Never {
		_, sure, err = l.kept.start(l.ctx, "min", start)
	}
	if sure {
		l.crew.queue.Close(&task{}, clock.Micros(start))
	}
	return err
}

// closeBefore closes the windows that start before the given time. For a webhook, it commits each window
// separately, unless the stream writes changes.
func (l *lease) closeBefore(start int64, idle bool) error {
	if l.alerter == nil || l.plan.GetChanges() {
		return l.endBefore(start, idle)
	}
	return l.endEach(start, idle)
}

// endEach closes the windows that start before a time, and commits each separately. After a series of empty
// windows, it also commits the last empty window, so that the sink can resolve its alerts.
func (l *lease) endEach(start int64, idle bool) error {
	for {
		at, found, err := l.kept.start(l.ctx, "min", start)
		if err != nil || !found && idle {
			return err
		} else if !found {
			return l.endEmpty(start)
		}
		if err := l.endEmpty(at); err != nil {
			return err
		}
		if err := l.endBefore(at+1, true); err != nil {
			return err
		}
		if err := l.commitWindow(at); err != nil {
			return err
		}
	}
}

// endEmpty closes the empty windows that precede the window starting at the given time, and commits the last of
// them.
func (l *lease) endEmpty(before int64) error {
	last, err := l.kept.previous(l.ctx, before)
	if err != nil || l.Ended == clock.Never || clock.Micros(last) < l.Ended {
		return err
	}
	if err := l.endBefore(before, false); err != nil {
		return err
	}
	return l.commitWindow(last)
}

// commitWindow commits the results of a closed window.
func (l *lease) commitWindow(start int64) error {
	l.results.Ended = time.UnixMicro(start).UTC()
	return l.commit()
}

// endBefore closes the windows that start before the given time, and computes their results. If the input is idle,
// it closes no window after the last window that has records.
func (l *lease) endBefore(start int64, idle bool) error {
	last, found, err := l.kept.start(l.ctx, "max", start)
	if err != nil || idle && !found {
		return err
	}
	if idle {
		start = last + 1
	}
	l.Ended = clock.Micros(start)
	l.Epoch++
	l.ends = append(l.ends, end{Epoch: l.Epoch, Positions: l.moved, Ended: l.Ended})
	l.moved = sources.Positions{}
	if !found {
		return nil
	}
	before := l.results.Count()
	if !l.plan.GetChanges() || l.kept.pending {
		if err := l.finalize(l.kept.windows(l.ctx, start)); err != nil {
			return err
		}
	}
	l.recent.addClose(clock.Micros(last), l.results.Count()-before)
	return l.kept.drop(l.ctx, start)
}

// finalize computes the final results from the state rows of some groups.
func (l *lease) finalize(groups processor.Records) error {
	return l.afterState(l.plan.GetMerge(), l.merge, groups, &l.results)
}
