package stream

import (
	"cmp"
	"context"
	"time"

	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/pace"
)

const (
	// grace is the extra time that a lease gets to finish its first epoch.
	grace = time.Second
	// longestHold limits how long an answer waits for later answers so that they can share one commit.
	longestHold = 100 * time.Millisecond
	// haltGrace is how long running slices may take to finish after the job was told to stop.
	haltGrace = time.Second
)

// follow processes records until the lease is over or the input has ended.
func (l *lease) follow() (ended bool, err error) {
	for !l.Over {
		if err := l.advance(); err != nil {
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

// stops reports whether a job that was told to stop should write its last checkpoint now. Any unfinished slices
// are repeated by the next run.
func (l *lease) stops(now time.Time) bool {
	if !l.halted() {
		return false
	}
	l.stopAt = cmp.Or(l.stopAt, now.Add(haltGrace))
	// Waiting for slices is pointless during an outage, or once haltGrace is over.
	q := l.crew.queue
	waitsInVain := l.notice.status != "" || !now.Before(l.stopAt)
	return q.Len() == 0 || q.Ready() == 0 && waitsInVain
}

// halted reports whether the job has been told to stop.
func (k *keeper) halted() bool {
	select {
	case <-k.halt:
		return true
	default:
		return false
	}
}

// oldest returns the arrival time of the oldest record that is not applied yet. The argument is the arrival time
// of the oldest record in the buffer.
func (k *keeper) oldest(buffered time.Time) time.Time {
	for s := range k.crew.slices {
		return s.pieces[0].Came
	}
	return buffered
}

// checkpointDue reports whether the lease should end with a checkpoint now, even if records are waiting or slices
// are running.
func (l *lease) checkpointDue(now time.Time) bool {
	switch {
	case now.Before(l.until):
		return l.worthSaving(now)
	case l.crew.queue.Len() == 0:
		due, _ := l.nextCut(now)
		return l.went || !due.Equal(now)
	// A table has changed, and the next lease can reload it only if it starts with no gathered results. So let the
	// running slices finish first; see tablesReady.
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

// epochDue returns when to apply the answered slices at the front of the queue. It returns zero if there are none.
func (l *lease) epochDue() time.Time {
	switch l.crew.queue.Ready() {
	case 0:
		return time.Time{}
	case l.crew.queue.Len():
		return l.applied
	}
	return l.applied.Add(min(l.pace.Ceiling/10, longestHold))
}

// advance takes the executors' answers, and applies them if an epoch is due.
func (l *lease) advance() error {
	l.crew.collect()
	if l.unordered() {
		if err := l.writeEarly(); err != nil {
			return err
		}
	}
	now := time.Now()
	if due := l.epochDue(); due.IsZero() || due.After(now) {
		return nil
	}
	if spreads(l.plan) { // the executors work during the commit
		l.feed(now)
	}
	l.applied = now
	return l.nextEpoch()
}

// epoch is a series of consecutive answers that are applied and committed together.
type epoch struct {
	made      sink.Results // the steps' output, not yet added to the state or the results
	came, cut time.Time    // when the first slice's records arrived, and when that slice was cut from them

	records, bytes, late, timeless int64
}

// gather moves the answers at the front of the queue into an epoch. It stops at an entry that closes windows, or at a
// failed slice, and returns that entry.
func (l *lease) gather(e *epoch) (last *entry, err error) {
	for {
		last = l.crew.queue.Pop()
		if last == nil || last.Close || last.Value.err != nil {
			return last, nil
		}
		t := last.Value
		got := last.Value.answer
		// An earlier run has already written this slice's results, so drop the new results.
		if l.wroteEarly(t.slice) {
			got.made.Release()
			got.bad = nil
		}
		e.made.Take(&got.made)
		if err := l.checkFirstRecords(got); err != nil {
			return nil, err
		}
		if err := l.account(got); err != nil {
			return nil, err
		}
		if e.cut.IsZero() {
			e.came, e.cut = t.slice.pieces[0].Came.Add(l.delay), t.cut
		}
		e.records += got.records
		e.bytes += got.bytes
		e.late += got.late
		e.timeless += got.timeless
		l.pass(t.slice.pieces)
		for _, p := range t.slice.pieces {
			if high, timed := got.high[p.Fragment]; timed {
				l.clock.See(p.Fragment, high)
				l.clock.Written(high, p.Written)
			}
		}
		if got.passed {
			l.worked.Store(true)
		}
		l.went = true
		l.work += got.took
	}
}

// account reports an answer's notes and custom counters, and sets its bad records aside.
func (l *lease) account(got *answer) error {
	for _, n := range got.notes {
		l.a.Note(n)
	}
	for name, delta := range got.counters {
		l.a.Count(name, delta)
	}
	for _, record := range got.bad {
		if err := l.a.Skip(record); err != nil {
			return err
		}
	}
	return nil
}

// failure returns the error, if any, of the queue entry that ended an epoch. The entry may be nil.
func (l *lease) failure(last *entry) error {
	if last == nil || last.Close {
		return nil
	}
	return cmp.Or(l.account(last.Value.answer), last.Value.err)
}

// count reports the records that an epoch has read.
func (l *lease) count(e *epoch) {
	l.a.Read(e.records, e.bytes)
	if e.timeless > 0 {
		l.losses.holdTimeless(e.timeless, time.Now())
	}
	if e.late > 0 {
		l.a.Count("late", e.late)
		l.dropped += e.late
		if !l.job.GetSpec().GetFollow().GetKeepLate() {
			l.losses.dropLate(e.late, time.Now())
		}
	}
}

// nextEpoch applies the answered slices at the front of the queue, and commits their results.
func (l *lease) nextEpoch() error {
	e := &epoch{}
	defer e.made.Release()
	last, err := l.gather(e)
	if err != nil {
		return err
	}
	l.Epoch++
	if l.kept == nil {
		l.results.Take(&e.made)
	} else if err := l.keep(e.made.Records); err != nil {
		return err
	}
	// A slice has failed and has left the queue, so its records are missing. Commit, but don't close any window.
	if last != nil && last.Value.err != nil {
		return cmp.Or(l.conclude(e), l.failure(last))
	}
	if last != nil {
		if err := l.closeBefore(int64(last.Bound), false); err != nil {
			return err
		}
	}
	l.tick()
	if l.plan.GetWindow() != nil {
		if err := l.end(); err != nil {
			return err
		}
	}
	return l.conclude(e)
}

// conclude commits an epoch's results, and records the epoch's timing.
func (l *lease) conclude(e *epoch) error {
	defer l.scaler.applied(l.applied, time.Now())
	if err := l.commit(); err != nil || e.cut.IsZero() {
		return err
	}
	l.count(e)
	done := time.Now()
	l.age = done.Sub(e.came)
	l.appliedSinceStatus += e.records
	l.slices.Committed(done.Sub(l.applied))
	l.recent.addEpoch(e.records, e.cut, done, l.age)
	l.pace.Learn(pace.Epoch{Records: e.records, Bytes: e.bytes, Gathered: e.cut.Sub(e.came), Took: done.Sub(e.cut), Age: l.age})
	return nil
}
