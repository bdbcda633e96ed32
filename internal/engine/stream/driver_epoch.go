package stream

import (
	"cmp"
	"time"

	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/pace"
)

// epochDue returns when to apply the answered bundles at the front of the queue. It returns zero if there are none.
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
	came, cut time.Time    // when the first bundle's records arrived, and when that bundle was cut from them

	records, bytes, late, timeless int64
	batches                        int64 // see pace.Wanted.Batches
}

// gather moves the answers at the front of the queue into an epoch. It stops at an entry that closes windows, or at a
// failed bundle, and returns that entry.
func (l *lease) gather(e *epoch) (last *entry, err error) {
	for {
		last = l.crew.queue.Pop()
		if last == nil || last.Close || last.Value.err != nil {
			return last, nil
		}
		t := last.Value
		got := last.Value.answer
		// An earlier run has already written this bundle's results, so drop the new results.
		if l.wroteEarly(t.bundle) {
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
			e.came, e.cut = t.bundle.pieces[0].Came.Add(l.delay), t.cut
		}
		e.records += got.records
		e.batches += l.batches.Batches(got.records)
		e.bytes += got.bytes
		e.late += got.late
		e.timeless += got.timeless
		l.pass(t.bundle.pieces)
		for _, p := range t.bundle.pieces {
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

// account reports an answer's notes and custom counters, and dead-letters its bad records.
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

// nextEpoch applies the answered bundles at the front of the queue, and commits their results.
func (l *lease) nextEpoch() error {
	e := &epoch{}
	defer e.made.Release()
	last, err := l.gather(e)
	if err != nil {
		return err
	}
	l.Epoch++
	switch {
	case l.perKey != nil:
		err = l.applyPerKey(e)
	case l.kept != nil:
		err = l.keep(e.made.Records)
	default:
		l.results.Take(&e.made)
	}
	if err != nil {
		return err
	}
	// A bundle has failed and has left the queue, so its records are missing. Commit, but don't close any window.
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
	l.bundles.Committed(done.Sub(l.applied))
	l.recent.addEpoch(e.records, e.batches, e.cut, done, l.age)
	l.pace.Learn(pace.Epoch{Records: e.records, Bytes: e.bytes, Gathered: e.cut.Sub(e.came), Took: done.Sub(e.cut), Age: l.age})
	return nil
}
