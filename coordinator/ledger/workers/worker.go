package workers

import (
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Worker is what is known of a worker. What its leases are about is not.
type Worker struct {
	Hello
	Attached   bool
	Expected   bool // it is attached, or may come back
	Cordoned   bool // by an operator
	Draining   bool
	DrainBy    plan.Time // an operator wants it to have left by then; 0 if not
	AttachedAt plan.Time
	AwaySince  plan.Time // while it is not attached
	Heard      plan.Time // when it last said anything
	Renewed    plan.Time // when its leases were last renewed
	Heartbeat  time.Duration

	// Credit is how many more leases it is ready to take. Leases that it has take
	// Taken of its slots together; those beyond wait. Ahead is how short a lease
	// must be to wait there.
	Credit, Leases, Taken int
	Ahead                 time.Duration
	Done, Failed          int64
	// Speed is how fast it is, against the mean of all that did the same.
	Speed float64

	opinion Opinion
	rumour  rumour // of another process than the one that attached last
	refused bool   // its address has refused a connection since its session broke
	silent  bool   // a lease ran out, and nothing was heard since
	trust   trust
	able    bool // as it was last seated
	free    int  // slots, likewise
	place   node
}

// Opinion is what gossip says of a worker's life.
type Opinion uint8

// The opinions, with the numbers of the contract.
const (
	OpinionUnknown Opinion = iota // gossip does not know it
	OpinionAlive                  // it answers
	OpinionSuspect                // it did not answer somebody, and may yet
	OpinionDead                   // it answers nobody
	OpinionLeft                   // it said that it leaves
)

var opinions = [...]string{
	OpinionUnknown: "gossip does not know it", OpinionAlive: "gossip reports it alive",
	OpinionSuspect: "gossip suspects it", OpinionDead: "gossip reports it dead",
	OpinionLeft: "gossip reports that it left",
}

func (o Opinion) deadly() bool { return o == OpinionDead || o == OpinionLeft }

// rumour is what gossip says of a process that has not attached.
type rumour struct {
	incarnation uint64
	opinion     Opinion
}

func (r rumour) alive() bool { return r.opinion == OpinionAlive || r.opinion == OpinionSuspect }

func (r rumour) of(incarnation uint64) Opinion {
	if r.incarnation == incarnation {
		return r.opinion
	}
	return OpinionUnknown
}

// State is what a worker is good for now. Where several hold, the first of
// draining, cordoned, suspected and quarantined counts.
type State uint8

// The states, with the numbers of the contract.
const (
	StateNone        State = iota // no worker
	StateReady                    // it takes leases
	StateCordoned                 // it gets no new leases: an operator said so
	StateDraining                 // it finishes what it runs, and leaves
	StateQuarantined              // it failed what others do
	StateSuspected                // session or gossip doubts that it lives
	StateAway                     // it has no session
	StateUnattached               // gossip knows it, but it has never attached
)

// State returns what a worker is good for.
func (w *Worker) State() State {
	switch {
	case w.Session == 0 && !w.Expected && w.rumour.alive():
		return StateUnattached
	case !w.Attached:
		return StateAway
	case w.Draining:
		return StateDraining
	case w.Cordoned:
		return StateCordoned
	case w.silent || w.opinion >= OpinionSuspect:
		return StateSuspected
	case w.trust.paused:
		return StateQuarantined
	}
	return StateReady
}

// hushed is from when on a worker counts as silent that says nothing more: the
// time of three heartbeats.
func (w *Worker) hushed() plan.Time { return w.Heard.Add(3 * w.Heartbeat) }

// Dead says whether both witnesses agree that a worker is dead.
func (w *Worker) Dead(at plan.Time) bool {
	return (w.Opinion().deadly() || w.refused) && (!w.Attached || at >= w.hushed())
}

// Left says whether a worker is dead, and had said that it leaves.
func (w *Worker) Left() bool {
	return !w.Attached && (w.opinion == OpinionLeft || w.Draining && w.refused)
}

// Doubted returns when to look again whether a worker is dead of which gossip says
// so, and whose session may yet fall silent; Never when there is no such doubt.
func (w *Worker) Doubted() plan.Time {
	if w.Attached && w.opinion.deadly() {
		return w.hushed()
	}
	return plan.Never
}

// Hear notes that a worker has said something.
func (f *Fleet) Hear(w *Worker, at plan.Time) {
	w.Heard = at
	if w.silent {
		w.silent = false
		f.Seat(w)
	}
}

// Silence notes that a lease ran out without a word: the worker gets nothing more
// until it is heard again.
func (f *Fleet) Silence(w *Worker) {
	w.silent = true
	f.Seat(w)
}

// Refuse notes that a worker's address has refused a connection after a session
// broke.
func (f *Fleet) Refuse(w *Worker) { w.refused = true }

// Cordon sets whether an operator gives a worker new leases.
func (f *Fleet) Cordon(w *Worker, cordoned bool) {
	w.Cordoned = cordoned
	f.Seat(w)
}

// Drain has a worker get nothing more: it leaves.
func (f *Fleet) Drain(w *Worker) {
	w.Draining = true
	f.Seat(w)
}

// Grant notes that a worker is ready to take more leases, those that wait being
// shorter than a time.
func (f *Fleet) Grant(w *Worker, more int, ahead time.Duration) {
	w.Credit, w.Ahead = min(w.Credit+more, f.cfg.MaxCredit), ahead
	f.Seat(w)
}

// Take and Return count a worker's leases, each with its slots.
func (f *Fleet) Take(w *Worker, slots int) {
	w.Leases, w.Taken = w.Leases+1, w.Taken+slots
	f.Seat(w)
}

// Return counts one lease less.
func (f *Fleet) Return(w *Worker, slots int) {
	w.Leases, w.Taken = w.Leases-1, w.Taken-slots
	if w.Leases < 0 || w.Taken < 0 {
		panic("workers: a lease ended twice")
	}
	f.Seat(w)
}

// Free returns how many slots of a worker nothing takes.
func (w *Worker) Free() int { return max(w.Slots-w.Taken, 0) }

// Doubt says who doubts that a worker lives, or what is known of its absence.
func (w *Worker) Doubt(at plan.Time) string {
	doubts := w.opinion >= OpinionSuspect
	switch {
	case w.SessionOpinion(at) == SessionSilent && doubts:
		return "its session is silent, and " + opinions[w.opinion]
	case w.SessionOpinion(at) == SessionSilent:
		return "its session is silent: a lease expired without a heartbeat"
	case w.Attached:
		return opinions[w.opinion] + ", but its session is active"
	case w.Session == 0:
		return "it has not attached since this coordinator became leader"
	case w.Draining && w.refused:
		return "it shut down cleanly"
	case w.refused:
		return "its session broke, and its address refuses connections"
	case doubts:
		return "its session broke, and " + opinions[w.opinion]
	}
	return "its session broke"
}

// Opinion returns what gossip says of a worker.
func (w *Worker) Opinion() Opinion {
	if w.Session == 0 {
		return w.rumour.opinion
	}
	return w.opinion
}

// SessionOpinion is what the session says of a worker's life.
type SessionOpinion uint8

// The opinions, with the numbers of the contract.
const (
	SessionNone   SessionOpinion = iota // there was none
	SessionAlive                        // heard lately
	SessionSilent                       // attached, and silent
	SessionBroken                       // it broke
)

// SessionOpinion returns what the session says of a worker's life.
func (w *Worker) SessionOpinion(at plan.Time) SessionOpinion {
	switch {
	case w.Session == 0:
		return SessionNone
	case !w.Attached:
		return SessionBroken
	case w.silent || at >= w.hushed():
		return SessionSilent
	}
	return SessionAlive
}

// trust is what a worker's failures have come to.
type trust struct {
	failed []any     // different batches, with none done between; at most as many as count
	streak int       // failures, with none done between
	since  plan.Time // of the first of them
	paused bool
	wait   time.Duration
	until  plan.Time // when it is tried again
	trial  bool      // it is being tried: it gets one lease at a time
}

// Failing returns since when a worker has failed all that it got.
func (w *Worker) Failing() plan.Time { return w.trust.since }

// Fail notes that a worker has failed a batch. When it fails one after the other
// that others do, it is paused, and Fail says so.
func (f *Fleet) Fail(w *Worker, batch any, othersDo bool, at plan.Time) bool {
	t := &w.trust
	w.Failed++
	f.failing[w] = true
	if t.streak++; t.streak == 1 {
		t.since = at
	}
	if !slices.Contains(t.failed, batch) && len(t.failed) < f.cfg.PauseAfter {
		t.failed = append(t.failed, batch)
	}
	switch {
	case t.paused && t.trial:
		t.wait = min(2*t.wait, f.cfg.PauseMax)
	case t.paused || !othersDo || len(t.failed) < f.cfg.PauseAfter:
		return false
	default:
		t.wait = f.cfg.PauseMin
	}
	t.paused, t.trial, t.until = true, false, at.Add(t.wait)
	f.Seat(w)
	return true
}

// Excuse notes that a worker has failed a batch that another one had failed before: that
// is the fault of neither.
func (f *Fleet) Excuse(w *Worker, batch any) {
	w.Failed++
	for o := range f.failing {
		o.trust.failed = slices.DeleteFunc(o.trust.failed, func(b any) bool { return b == batch })
	}
}

// Succeed notes that a worker has done a batch.
func (f *Fleet) Succeed(w *Worker) {
	w.Done++
	if w.trust.streak > 0 || w.trust.paused {
		w.trust = trust{}
		delete(f.failing, w)
		f.Seat(w)
	}
}

// Retried returns when a paused worker is tried again; Never when it is not.
func (w *Worker) Retried() plan.Time {
	if !w.trust.paused || w.trust.trial {
		return plan.Never
	}
	return w.trust.until
}

// Try gives a paused worker a chance.
func (f *Fleet) Try(w *Worker) {
	w.trust.trial = true
	f.Seat(w)
}

// Distrust says why a worker is paused, for people.
func (w *Worker) Distrust(at plan.Time) string {
	if at < w.trust.until {
		return fmt.Sprintf("it failed %d batches that succeeded on other workers: next trial in %v", w.trust.streak, w.trust.until.Sub(at).Round(time.Millisecond))
	}
	return fmt.Sprintf("it failed %d batches that succeeded on other workers: on trial with one batch at a time", w.trust.streak)
}
