package queue

import (
	"cmp"
	"slices"
	"time"
)

// When a call fails, either the record is bad or the called service is down. Until it knows which, the queue
// holds the record back and applies no later answers. It finds out by these rules:
//
//   - A held record gets its last try after a call of the same step has succeeded in a later run.
//   - If a held record succeeds, there was an outage. The failures of the other held records then don't count.
//   - After several failures in a row (see Several), only test runs, called probes, are started, one at a time.
//     Some probes try later records, because the held records may all be bad. Other probes try held records,
//     because a later record may never arrive.
//
// Runs are numbered in the order in which they start.

const (
	// Several is how many records in a row must fail to suggest an outage.
	Several = 3
	// mostStreak limits Queue.streak.
	mostStreak = 1000
	// The pause before a probe is a quarter of the time since the probing began, within these bounds.
	shortestPause, longestPause = time.Millisecond, 5 * time.Second
	// repeatAfter is the shortest pause before a probe that retries a held record.
	repeatAfter = time.Second
	// MaxSteps is the number of steps that fit into a Steps bit set.
	MaxSteps = 64
)

// Steps is a set of steps, with one bit for each.
type Steps uint64

// Try is the purpose of a run.
type Try int

const (
	// Usual is a normal run. It stops at the first record for which a call and all its retries fail.
	Usual Try = iota
	// Probe is a run that tests whether an outage is over. Otherwise it behaves like Usual.
	Probe
	// Last is a held record's final try. If the record fails again, it is bad.
	Last
)

// failure describes the failed calls of an entry that holds a single record.
type failure struct {
	step int
	// first is the number of the run in which the record first failed. began is the number of the run whose
	// failure caused the record to be held this time.
	first, began uint64
	// known is the highest run number at the moment when the record was held. Only runs with a higher number are
	// sure to have started after the failure.
	known uint64
	// tried is the number of the latest run that tried the record.
	tried uint64
	// held means that the record is waiting for another record's call to succeed. due means that the record is
	// waiting for its last try.
	held, due bool
}

// probing is the state with which a queue detects outages and schedules probes.
type probing struct {
	succeeded [MaxSteps]uint64 // for each step, the number of the latest run with a successful call
	// streak counts the consecutive records that were just dead-lettered as bad. It is added to the number of failures
	// after which probing starts. In a long series of bad records, each successful call thus confirms more of them
	// as bad than the previous one did.
	streak int

	since    time.Time // when the queue began to wait for a successful call; zero if no record is held
	began    time.Time // the time of the latest successful call, or of a later failed run that was not a probe
	probed   time.Time // like the field began, but also updated when a probe ends
	repeated bool      // the latest probe tried a held record
}

// Outage describes the records that are held back because their calls failed.
type Outage struct {
	// Since is when the queue began to wait for a successful call.
	Since time.Time
	// Records is how many records are held until a call succeeds. InARow is how many of them have failed since the
	// latest successful call.
	Records, InARow int
	// Proven means that the step that failed on the oldest held record has had at least one successful call.
	Proven bool
	// Exhausted means that no bundle is running, and that there is no later record left to try.
	Exhausted bool
	// Full means that the queue has no room for more input.
	Full bool
}

// survey extends Outage with the entries that the next probe could run.
type survey[T any] struct {
	Outage
	stalest *Entry[T] // the held record that was tried least recently
	newest  *Entry[T] // the newest bundle that is waiting to run and is not held
	probes  bool      // a probe is running
}

// Outage describes the records that are held back because their calls failed. It returns the zero value if there
// are none.
func (q *Queue[T]) Outage() Outage { return q.survey().Outage }

func (q *Queue[T]) survey() (s survey[T]) {
	if q.since.IsZero() {
		return s
	}
	busy := false
	for _, e := range q.entries {
		runs := !e.done && len(e.runs) > 0
		busy = busy || runs
		s.probes = s.probes || runs && e.Try == Probe
		switch {
		case e.done:
		case e.held:
			s.addHeld(e, q.succeeded[e.step])
		case !runs:
			s.newest = e
		}
	}
	if s.Records == 0 {
		return survey[T]{}
	}
	s.Since = q.since
	s.Full = q.bytes >= MaxBytes
	s.Exhausted = !busy && s.newest == nil && (!q.More || s.Full)
	return s
}

func (s *survey[T]) addHeld(e *Entry[T], succeeded uint64) {
	s.Records++
	if s.Records == 1 {
		s.Proven = succeeded > 0
	}
	if e.began >= succeeded {
		s.InARow++
	}
	if s.stalest == nil || e.tried < s.stalest.tried {
		s.stalest = e
	}
}

// onlyProbes reports whether so many records have failed in a row that normal runs are suspended.
func (q *Queue[T]) onlyProbes(s survey[T]) bool { return s.InARow >= Several+q.streak }

// nextProbe returns the entry to probe next and the time to do so. The time is zero if no probe is planned.
//
// A nil entry with a nonzero time means that the caller should first cut a new bundle for the probe. New input is
// preferred because it is the least likely to have the same defect as the held records.
func (q *Queue[T]) nextProbe(s survey[T]) (e *Entry[T], at time.Time) {
	if s.Records == 0 || s.probes {
		return nil, at
	}
	pause := min(max(q.probed.Sub(q.began)/4, shortestPause), longestPause)
	mayCut := q.More && !s.Full
	laterWait := (q.onlyProbes(s) || len(q.entries) >= MaxEntries) && (mayCut || s.newest != nil)
	switch heldFirst := pause >= repeatAfter && !q.repeated; {
	case !laterWait, heldFirst:
		return s.stalest, q.probed.Add(max(pause, repeatAfter))
	case mayCut && (s.newest == nil || s.newest.Try != Probe): // Cut marks a bundle that was added only for a probe
		return nil, q.probed.Add(pause)
	}
	return s.newest, q.probed.Add(pause)
}

// judge marks the held records that are due for their last try. Normally a record is due once a call has succeeded
// in a run that started after the record failed. If nothing is left to probe with, a success in a run that
// overlapped the failure is enough. Without this exception, the last results of a burst of input would be delayed
// until the next burst.
func (q *Queue[T]) judge() {
	s := q.survey()
	if s.Records == 0 {
		q.since = time.Time{}
		return
	}
	overlapCounts := s.Exhausted && s.InARow < Several
	for _, e := range q.entries {
		if run := q.succeeded[e.step]; e.held && !e.done && (run > e.known || overlapCounts && run > e.first) {
			e.held = false
			e.due = true
		}
	}
}

// GiveUp gives the held records their last try, although no call has succeeded.
func (q *Queue[T]) GiveUp() {
	for _, e := range q.entries {
		e.held, e.due = false, e.due || e.held
	}
}

// Succeeded records which steps had a successful call in an entry's run. Call it for an entry that Answer has just
// returned.
func (q *Queue[T]) Succeeded(e *Entry[T], steps Steps, now time.Time) {
	for step := range q.succeeded {
		if steps&(1<<step) != 0 {
			q.succeeded[step] = max(q.succeeded[step], e.run)
		}
	}
	recovered := (e.held || e.due) && steps&(1<<e.step) != 0
	e.passed = recovered || steps != 0 && !e.due
	if e.Try == Probe {
		q.probed = now
		q.repeated = e.held
	}
	if q.since.IsZero() && !e.due {
		return
	}
	for _, other := range q.entries {
		if waits := !other.done && (other.held || other.due); !waits || steps&(1<<other.step) == 0 {
			continue
		}
		q.restartWait(now)
		// A held record has succeeded, so there was an outage. Forget the other record's failure.
		if recovered {
			other.held = false
			other.due = false
		}
	}
}

// restartWait restarts the timers for the wait for a successful call and for the pauses between probes.
func (p *probing) restartWait(now time.Time) {
	p.since = now
	p.began = now
	p.probed = now
}

// IsBad reports whether a failed run was the record's last try, which makes the record bad. If it returns false,
// the caller must pass the record to Hold.
func (e *Entry[T]) IsBad() bool { return e.Try == Last && e.due }

// Hurries reports whether an entry should run without retrying failed calls. This is true for a probe. It is also
// true during a series of bad records, where the pauses before retries would add up.
func (q *Queue[T]) Hurries(e *Entry[T]) bool { return e.Try == Probe || q.streak >= Several }

// Proven reports whether a step has ever had a successful call.
func (q *Queue[T]) Proven(step int) bool { return q.succeeded[step] > 0 }

// Part holds some of the records of a bundle.
type Part[T any] struct {
	Value T
	Bytes int64
}

// Hold splits a bundle because a step has failed on one of its records. Call it for an entry that Answer has just
// returned. The failed record becomes a held entry, and the records after it become new entries that still have to
// run. The original entry keeps the records before the failed one, and is removed from the queue unless keep is
// true.
func (q *Queue[T]) Hold(e *Entry[T], keep bool, step int, now time.Time, record Part[T], after ...Part[T]) {
	var added []*Entry[T]
	for _, p := range append([]Part[T]{record}, after...) {
		// Give each part a new name, so that a late answer for the whole bundle is not accepted for a part.
		q.last.Number++
		added = append(added, &Entry[T]{Name: q.last, Bound: e.Bound, Value: p.Value, bytes: p.Bytes, expected: e.expected})
		e.bytes -= p.Bytes
	}
	f := e.failure
	if !f.held && !f.due || f.step != step {
		f = failure{step: step, first: f.first, began: e.run, known: q.runs, held: true}
	}
	f.first = cmp.Or(f.first, e.run)
	f.tried = e.run
	added[0].failure = f
	e.failure = failure{}
	at := slices.Index(q.entries, e)
	q.entries = slices.Insert(q.entries, at+1, added...)
	if !keep {
		q.entries = slices.Delete(q.entries, at, at+1)
		q.bytes -= e.bytes
	}
	if q.since.IsZero() {
		q.restartWait(now)
	} else if e.Try != Probe {
		q.began, q.probed = now, now
	}
}
