package stream

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// patience is how long a replay waits for the source to deliver records again. The time counts only once the source
// has announced its fragments.
const patience = time.Minute

// catchUp replays the input between the checkpoint and the sink's committed offsets, without writing results. It closes windows at
// the same positions as the first run did, so that the same records are late. If the lease ends first, the next lease
// continues the replay.
func (l *lease) catchUp() error {
	if l.catchUpTo == nil {
		return nil
	}
	ends := append(slices.Clip(l.catchUpTo.Ends), end{Epoch: l.catchUpTo.Epoch, Positions: l.catchUpTo.Positions, Ended: l.catchUpTo.Ended})
	for l.Epoch < l.catchUpTo.Epoch {
		_, _, ended, err := l.buffer.Waiting()
		if err != nil {
			return err
		}
		l.crew.collect()
		now := time.Now()
		l.observe(now)
		if l.crew.queue.Ready() > 0 {
			if err := l.replayEpoch(); err != nil {
				return err
			}
			l.applied = now
			continue
		}
		if l.went && !l.rebuilds() && !now.Before(l.until) {
			return nil
		}
		if !l.buffer.Started() { // no fragment counts as gone while the source is still listing them
			l.applied = now
		}
		missing := l.feedReplay(ends, now)
		if gone := ended || now.Sub(l.applied) >= patience; gone && l.crew.queue.Len() == 0 && len(missing) > 0 {
			err = l.skipGone(missing)
			l.applied = now
		} else if l.crew.queue.Ready() == 0 {
			err = l.wait(now)
		}
		if err != nil {
			return err
		}
	}
	l.progress = l.catchUpTo.progress
	l.ends = l.catchUpTo.Ends
	l.since = l.catchUpTo.After
	l.kept.pending = l.kept.pending && l.catchUpTo.Pending
	l.catchUpTo = nil
	return nil
}

// rebuilds reports whether the driver is rebuilding the state of an earlier job. This happens only in a job's
// first lease.
func (d *driver) rebuilds() bool { return d.prepares() || d.replacedProgress != nil }

// feedReplay queues the bundles of a replay and the window closes that the first run recorded, as long as executors
// have room. If the source has not delivered enough records yet, it returns the positions that the source must
// still reach.
func (l *lease) feedReplay(ends []end, now time.Time) (missing sources.Positions) {
	l.crew.queue.More = l.replayHasMore(ends)
	l.endUndecidableWait(false, now)
	for l.crew.dispatch(now) {
		ends = endsAfter(ends, max(l.Epoch, l.queued.Epoch))
		if len(ends) == 0 || l.queued.NewTables && l.queued.Epoch > l.Epoch {
			return nil
		}
		next := ends[0]
		missing = l.uncut(next.Positions)
		if len(missing) > 0 {
			if most, _ := l.nextBundle(true); !l.cut(l.take(most, time.Now(), next.Positions), now) {
				return missing
			}
			continue
		}
		if next.NewTables && !l.crew.queue.Drained() { // wait for the queue to drain: tables may change only while no bundle reads them
			return nil
		}
		l.crew.queue.Close(&task{recorded: &next}, next.Ended)
		l.queued = next
	}
	return nil
}

// replayHasMore reports whether feedReplay can cut another bundle without waiting for the queue to drain.
func (l *lease) replayHasMore(ends []end) bool {
	if size, _, _, _ := l.buffer.Waiting(); size == 0 || l.queued.NewTables && l.queued.Epoch > l.Epoch { //nolint:errcheck // catchUp handles it
		return false
	}
	for _, next := range endsAfter(ends, max(l.Epoch, l.queued.Epoch)) {
		if more := len(l.uncut(next.Positions)) > 0; more || next.NewTables {
			return more
		}
	}
	return false
}

// uncut returns those of the target positions in until that the bundles cut so far have not reached.
func (d *driver) uncut(until sources.Positions) sources.Positions {
	missing := maps.Clone(until)
	maps.DeleteFunc(missing, func(fragment string, at int64) bool { return d.Positions[fragment] >= at })
	for s := range d.crew.bundles {
		for _, p := range s.pieces {
			if p.To >= missing[p.Fragment] {
				delete(missing, p.Fragment)
			}
		}
	}
	return missing
}

// replayEpoch applies the answered bundles at the front of the queue to the state, without writing results.
func (l *lease) replayEpoch() error {
	e := &epoch{}
	defer e.made.Release()
	last, err := l.gather(e)
	if err != nil {
		return err
	}
	if err := l.admit(e.made.Records); err != nil {
		return err
	}
	l.count(e)
	if last == nil || !last.Close {
		return l.failure(last)
	}
	recorded := last.Value.recorded
	if recorded.Ended > l.Ended {
		if err := l.kept.drop(l.ctx, int64(recorded.Ended)); err != nil {
			return err
		}
		l.Ended = recorded.Ended
	}
	if recorded.NewTables { // the tables changed at this point of the first run
		l.tables.refresh(l.ctx, l.a)
	}
	l.Epoch = recorded.Epoch
	return nil
}

// skipGone advances the positions past records that can't be read again. It fails unless the job allows such gaps.
func (d *driver) skipGone(missing sources.Positions) error {
	for name, at := range missing {
		if !d.skips(name) {
			return fmt.Errorf("%s can't be read again from %d to %d, which open windows and groups need; if it is gone, on_gap: skip (--on-gap) continues without it", name, d.Positions[name], at)
		}
		d.Positions[name] = at
	}
	return nil
}

// skips reports whether a replay may leave out a fragment that is gone, such as a log file that was rotated and
// compressed. This is always allowed if the job replaces another job, or builds a different state than the earlier
// job did.
func (d *driver) skips(fragment string) bool {
	rests, known := d.buffer.Fragments()[fragment]
	maySkip := d.rebuilds() || d.job.GetSpec().GetSource().GetOnGap() == pb.Gap_GAP_SKIP
	return maySkip && (!known || !rests.IsZero())
}
