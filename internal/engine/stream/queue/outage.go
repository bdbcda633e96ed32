package queue

import (
	"cmp"
	"slices"
	"time"
)

// A failed call doesn't show whether the record is bad or the called service is down. So the queue holds the
// record, and no later answer is applied. These rules decide what follows:
//
//   - A held record gets its last try after a call of the same step has succeeded in a later run.
//   - If a held record succeeds, there was an outage. The failures of the other held records then don't count.
//   - After Several failures in a row, only probes run, one at a time. Some probes try later records, because
//     the held records may all be bad. Others try held records, because no later record may arrive.
//
// Runs are numbered in the order in which they start.

const (
	// Several is how many records in a row must fail to suggest an outage.
	Several = 3
	// mostStreak limits Queue.streak.
	mostStreak = 1000
	// The pause before a probe is a quarter of the time since the probing began, within these bounds.
	shortestPause, longestPause = time.Millisecond, 5 * time.Second
	// repeatAfter is the shortest pause before a probe with a held record.
	repeatAfter = time.Second
	// MaxSteps is the number of steps that a Steps can tell apart.
	MaxSteps = 64
)

// Steps is a set of steps, with one bit for each.
type Steps uint64

// Try is the purpose of a run.
type Try int

const (
	// Usual is a normal run. It ends at the first record whose calls all fail.
	Usual Try = iota
	// Probe is like Usual, and tests whether calls succeed again.
	Probe
	// Last is a held record's final try. If the record fails again, it is bad.
	Last
)

// failure describes the failed calls of an entry that holds a single record.
type failure struct {
	step int
	// first is the number of the run in which the record first failed. began is the number of the run that led to
	// the current hold.
	first, began uint64
	// known is the latest run that had started when the hold began. Only later runs are sure to have started after
	// the failure.
	known uint64
	// tried is the record's latest run.
	tried uint64
	// held means that the record waits for another call to succeed. due means that it waits for its last try.
	held, due bool
}

// probing is a queue's memory of failures.
type probing struct {
	succeeded [MaxSteps]uint64 // the latest run in which a call of each step has succeeded
	// streak counts the consecutive records that were just set aside. Probing starts that many failures later than
	// usual, so that each success can settle a growing part of a long series of bad records.
	streak int

	since    time.Time // when the wait for a success began; zero if no record is held
	began    time.Time // the time of the latest success, or of a later failure outside a probe
	probed   time.Time // like began, but also updated when a probe ends
	repeated bool      // the latest probe tried a held record
}

// Outage describes the held records.
type Outage struct {
	// Since is when the wait for a success began.
	Since time.Time
	// Records is how many records wait for a success. InARow is how many of them have failed since the latest
	// success.
	Records, InARow int
	// Proven means that the step of the oldest held record has had a successful call at some time.
	Proven bool
	// Exhausted means that nothing runs, and that no later record is left to try.
	Exhausted bool
	// Full means that no further input fits.
	Full bool
}

// survey is an Outage with the candidates for a probe.
type survey[T any] struct {
	Outage
	stalest *Entry[T] // the held record whose latest run is oldest
	newest  *Entry[T] // the last slice that needs a run and is not held
	probes  bool      // a probe is running
}

// Outage describes the held records. It returns the zero value if no record waits for a success.
func (q *Queue[T]) Outage() Outage { return q.survey().Outage }

func (q *Queue[T]) survey() (s survey[T]) {
	if q.since.IsZero() {
		return s
	}
	busy := false
	for _, e := range q.entries {
		runs := !e.done && len(e.runs) > 0
		busy, s.probes = busy || runs, s.probes || runs && e.Try == Probe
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
	s.Since, s.Full = q.since, q.bytes >= MaxBytes
	s.Exhausted = !busy && s.newest == nil && (!q.More || s.Full)
	return s
}

func (s *survey[T]) addHeld(e *Entry[T], succeeded uint64) {
	if s.Records++; s.Records == 1 {
		s.Proven = succeeded > 0
	}
	if e.began >= succeeded {
		s.InARow++
	}
	if s.stalest == nil || e.tried < s.stalest.tried {
		s.stalest = e
	}
}

// onlyProbes reports whether usual runs must wait.
func (q *Queue[T]) onlyProbes(s survey[T]) bool { return s.InARow >= Several+q.streak }

// nextProbe returns the entry to probe next and the time to do so. The time is zero if no probe is planned. The
// entry is nil if the waiting input must be cut first, because the newest record is the least likely to be bad in
// the same way as the held records.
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
	case mayCut && (s.newest == nil || s.newest.Try != Probe): // see Cut
		return nil, q.probed.Add(pause)
	}
	return s.newest, q.probed.Add(pause)
}

// judge finds the held records that are due for their last try. Normally that takes a success in a run that
// started after the failure. If nothing is left to probe with, a run that overlapped the failure is enough.
// Otherwise the last results of a burst would wait for the next burst.
func (q *Queue[T]) judge() {
	s := q.survey()
	if s.Records == 0 {
		q.since = time.Time{}
		return
	}
	overlapCounts := s.Exhausted && s.InARow < Several
	for _, e := range q.entries {
		if run := q.succeeded[e.step]; e.held && !e.done && (run > e.known || overlapCounts && run > e.first) {
			e.held, e.due = false, true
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
		q.probed, q.repeated = now, e.held
	}
	if q.since.IsZero() && !e.due {
		return
	}
	for _, other := range q.entries {
		if waits := !other.done && (other.held || other.due); !waits || steps&(1<<other.step) == 0 {
			continue
		}
		q.restartWait(now)
		if recovered { // there was an outage, so the other record's failure doesn't count
			other.held, other.due = false, false
		}
	}
}

// restartWait measures the wait, and the pauses between probes, from now.
func (p *probing) restartWait(now time.Time) { p.since, p.began, p.probed = now, now, now }

// IsBad reports whether the failure of an entry's run is final. Otherwise the caller must Hold the record.
func (e *Entry[T]) IsBad() bool { return e.Try == Last && e.due }

// Hurries reports whether an entry's run should not retry failed calls. That holds for a probe, and during a
// series of bad records, where the pauses before retries would add up.
func (q *Queue[T]) Hurries(e *Entry[T]) bool { return e.Try == Probe || q.streak >= Several }

// Proven reports whether a step has ever had a successful call.
func (q *Queue[T]) Proven(step int) bool { return q.succeeded[step] > 0 }

// Part is some of the records of a slice.
type Part[T any] struct {
	Value T
	Bytes int64
}

// Hold divides an entry that Answer has just returned, because a step has failed on one of its records. The failed
// record becomes a held entry, and the records after it become entries that need a run. The original entry keeps
// the records before the failed record. It is removed unless keep is true.
func (q *Queue[T]) Hold(e *Entry[T], keep bool, step int, now time.Time, record Part[T], after ...Part[T]) {
	var added []*Entry[T]
	for _, p := range append([]Part[T]{record}, after...) {
		q.last.Number++ // a late answer for the whole slice must not count
		added = append(added, &Entry[T]{Name: q.last, Bound: e.Bound, Value: p.Value, bytes: p.Bytes, expected: e.expected})
		e.bytes -= p.Bytes
	}
	f := e.failure
	if !f.held && !f.due || f.step != step {
		f = failure{step: step, first: f.first, began: e.run, known: q.runs, held: true}
	}
	f.first, f.tried = cmp.Or(f.first, e.run), e.run
	added[0].failure, e.failure = f, failure{}
	at := slices.Index(q.entries, e)
	q.entries = slices.Insert(q.entries, at+1, added...)
	if !keep {
		q.entries, q.bytes = slices.Delete(q.entries, at, at+1), q.bytes-e.bytes
	}
	if q.since.IsZero() {
		q.restartWait(now)
	} else if e.Try != Probe {
		q.began, q.probed = now, now
	}
}
