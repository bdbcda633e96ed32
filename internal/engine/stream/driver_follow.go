package stream

import (
	"cmp"
	"context"
	"time"
)

const (
	// grace is the extra time that a lease gets to finish its first epoch.
	grace = time.Second
	// longestHold limits how long an answer waits for later answers so that they can share one commit.
	longestHold = 100 * time.Millisecond
	// haltGrace is how long running bundles may take to finish after the job was told to stop.
	haltGrace = time.Second
)

// follow processes records until the lease is over or the input has ended.
func (l *lease) follow() (ended bool, err error) {
	for !l.Over {
		if err := l.advance(); err != nil {
			return false, err
		}
		if err := l.expireSilent(time.Now()); err != nil {
			return false, err
		}
		size, _, ended, failure := l.buffer.Waiting()
		needed, failure := growth(failure)
		l.passEmpty()
		if err := l.reportLost(); err != nil {
			return false, err
		}
		now := time.Now()
		empty := l.crew.queue.Len() == 0
		l.observe(now)
		switch {
		case l.stops(now):
			l.noteDroppedBatch(now)
			return true, nil
		case failure != nil:
			return false, failure
		case needed != nil && l.mayGrow(size):
			l.grow(needed)
			return false, nil
		case empty && ended && size == 0:
			return true, l.finish()
		case l.checkpointDue(now) && l.stopAt.IsZero():
			return false, nil
		case empty && size == 0:
			if err := l.idle(); err != nil {
				return false, err
			}
		}
		next := l.feed(time.Now())
		if l.tables.unsaved {
			return false, nil
		}
		if err := l.wait(now, next, l.epochDue(), l.stopAt); err != nil {
			return false, err
		}
	}
	return true, nil
}

// stops reports whether a job that was told to stop should write its last checkpoint now. Any unfinished bundles
// are repeated by the next run.
func (l *lease) stops(now time.Time) bool {
	if !l.halted() {
		return false
	}
	if l.stopAt.IsZero() {
		l.cutLastBatch(now)
	}
	l.stopAt = cmp.Or(l.stopAt, now.Add(haltGrace))
	// Waiting for bundles is pointless during an outage, or once haltGrace is over.
	q := l.crew.queue
	waitsInVain := l.notice.status != "" || !now.Before(l.stopAt)
	return q.Len() == 0 || q.Ready() == 0 && waitsInVain
}

// halted reports whether the job has been told to stop.
func (d *driver) halted() bool {
	select {
	case <-d.halt:
		return true
	default:
		return false
	}
}

// oldest returns the arrival time of the oldest record that is not applied yet. The argument is the arrival time
// of the oldest record in the buffer.
func (d *driver) oldest(buffered time.Time) time.Time {
	for s := range d.crew.bundles {
		return s.pieces[0].Came
	}
	return buffered
}

// checkpointDue reports whether the lease should end with a checkpoint now, even if records are waiting or bundles
// are running.
func (l *lease) checkpointDue(now time.Time) bool {
	switch {
	case now.Before(l.until):
		return l.worthSaving(now)
	case l.crew.queue.Len() == 0:
		due, _ := l.nextCut(now)
		return l.went || !due.Equal(now)
	// A table has changed, and the next lease can reload it only if it starts with no gathered results. So let the
	// running bundles finish first; see tablesReady.
	case l.tables.stale && l.gathers() && l.notice.status == "":
		return false
	}
	return l.went || now.Sub(l.until) >= grace
}

// wait blocks until one of these happens: a record or an answer arrives, the earliest non-zero time in times is
// reached, or the lease's next periodic check is due. The argument now is the time of the caller's last check.
func (l *lease) wait(now time.Time, times ...time.Time) error {
	next := now.Add(min(max(l.pace.Ceiling/2, 10*time.Millisecond), statusEvery))
	if l.until.After(now) {
		times = append(times, l.until)
	}
	for _, at := range append(times, l.crew.queue.Due(now)) {
		if !at.IsZero() && at.Before(next) {
			next = at
		}
	}
	records := l.buffer.News()
	halt := l.halt
	if !l.crew.queue.Room(now) {
		records = nil
	}
	if !l.stopAt.IsZero() || l.catchUpTo != nil {
		halt = nil
	}
	select {
	case <-time.After(time.Until(next)):
	case <-l.crew.news:
	case <-records:
	case <-halt:
	case <-l.ctx.Done():
	}
	return context.Cause(l.ctx)
}
