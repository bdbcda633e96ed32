package workers

import (
	"container/list"
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Worker is a worker's state. It counts leases, and doesn't know their content.
type Worker struct {
	Hello
	Attached   bool
	Expected   bool // it is attached, or may come back
	Cordoned   bool // by an operator
	Draining   bool
	DrainBy    plan.Time // the deadline of an operator's drain; 0 for none
	AttachedAt plan.Time
	AwaySince  plan.Time // set while it is not attached
	Heard      plan.Time // the time of its last message
	Renewed    plan.Time // when its leases were last renewed
	Heartbeat  time.Duration

	// Until is the end of its allocation; 0 for none. Life is the time that it had left when it first attached; 0
	// if it first attached to an earlier leader.
	Until plan.Time
	Life  time.Duration

	// Credit is how many more leases the worker can take. Leases is how many it has, and Taken is how many slots
	// they need in total. Leases that don't fit into Slots are queued at the worker. Ahead is the longest duration
	// of a lease that may be queued there.
	Credit, Leases, Taken int
	Ahead                 time.Duration
	Done, Failed          int64
	// Speed is the worker's speed relative to the mean of the workers in the same stages.
	Speed float64
	// UsedCores and UsedMemory, in bytes, are from its last heartbeat.
	UsedCores  float32
	UsedMemory int64

	opinion    pb.GossipOpinion
	doubt      doubt
	rumour     rumour // about a process other than the one that attached last
	portClosed bool   // its address has refused a connection since its session broke
	silent     bool   // a lease expired, and no message has come since
	health     health
	ready      bool          // as of the last reindex
	free       int           // slots, as of the last reindex
	listed     Demand        // as of the last reindex
	place      *list.Element // in the list for that demand, or nil
}

var opinions = [...]string{
	pb.GossipOpinion_GOSSIP_OPINION_UNSPECIFIED: "the other members don't know it",
	pb.GossipOpinion_GOSSIP_OPINION_ALIVE:       "the other members reach it",
	pb.GossipOpinion_GOSSIP_OPINION_SUSPECT:     "the other members can't reach it",
	pb.GossipOpinion_GOSSIP_OPINION_DEAD:        "the other members report it dead",
	pb.GossipOpinion_GOSSIP_OPINION_LEFT:        "the other members report that it left",
}

func meansDead(o pb.GossipOpinion) bool {
	return o == pb.GossipOpinion_GOSSIP_OPINION_DEAD || o == pb.GossipOpinion_GOSSIP_OPINION_LEFT
}

// rumour is gossip's opinion of a process that has not attached.
type rumour struct {
	incarnation uint64
	opinion     pb.GossipOpinion
}

func (r rumour) alive() bool {
	return r.opinion == pb.GossipOpinion_GOSSIP_OPINION_ALIVE || r.opinion == pb.GossipOpinion_GOSSIP_OPINION_SUSPECT
}

func (r rumour) of(incarnation uint64) pb.GossipOpinion {
	if r.incarnation == incarnation {
		return r.opinion
	}
	return pb.GossipOpinion_GOSSIP_OPINION_UNSPECIFIED
}

// State returns the worker's availability. If several states apply, the first case decides.
func (w *Worker) State() pb.WorkerState {
	switch {
	case w.Session == 0 && !w.Expected && w.rumour.alive():
		return pb.WorkerState_WORKER_STATE_UNATTACHED
	case !w.Attached:
		return pb.WorkerState_WORKER_STATE_AWAY
	case w.Draining:
		return pb.WorkerState_WORKER_STATE_DRAINING
	case w.Cordoned:
		return pb.WorkerState_WORKER_STATE_CORDONED
	case w.silent || w.doubted():
		return pb.WorkerState_WORKER_STATE_SUSPECTED
	case w.health.quarantined:
		return pb.WorkerState_WORKER_STATE_QUARANTINED
	}
	return pb.WorkerState_WORKER_STATE_READY
}

// silentAt is when the worker counts as silent: three heartbeat intervals after its last message.
func (w *Worker) silentAt() plan.Time { return w.Heard.Add(3 * w.Heartbeat) }

// Dead reports whether the worker shows both signs of death.
func (w *Worker) Dead(at plan.Time) bool {
	return w.reportedDead() && (!w.Attached || at >= w.silentAt()) && !w.mayRestart()
}

// mayRestart reports whether the worker's supervisor may be replacing a crashed process. Gossip knows
// only the old process, so its verdict says nothing about the next one, which will report the crash.
func (w *Worker) mayRestart() bool {
	gone := w.portClosed || w.opinion == pb.GossipOpinion_GOSSIP_OPINION_LEFT
	return w.Supervisor != 0 && !w.Attached && !gone
}

// reportedDead reports whether gossip calls the worker dead, or its port is closed. This is the sign of death that
// doesn't depend on its session.
func (w *Worker) reportedDead() bool { return meansDead(w.Opinion()) || w.portClosed }

// Left reports whether the worker announced its shutdown and is gone.
func (w *Worker) Left() bool {
	// Without gossip there is no port to probe. Forgetting a live worker is harmless, unless it has leases
	// or may have missed an operator's order to drain.
	unwatched := w.opinion == pb.GossipOpinion_GOSSIP_OPINION_UNSPECIFIED && w.Leases == 0 && w.DrainBy == 0
	exited := w.Draining && (w.portClosed || unwatched)
	return !w.Attached && (exited || w.opinion == pb.GossipOpinion_GOSSIP_OPINION_LEFT)
}

// RecheckAt returns when the session of a worker that gossip reports dead would count as silent. It
// returns Never for other workers.
func (w *Worker) RecheckAt() plan.Time {
	if w.Attached && meansDead(w.opinion) {
		return w.silentAt()
	}
	return plan.Never
}

// Hear records a message from a worker.
func (f *Fleet) Hear(w *Worker, at plan.Time) {
	w.Heard = at
	f.weighDoubt(w)
	if w.silent {
		w.silent = false
		f.reindex(w)
	}
}

// doubt is a disagreement between gossip and the active session of one process.
type doubt struct {
	since     plan.Time // 0 while they agree
	overruled bool      // gossip is ignored, unless it reports that the process left
}

// weighDoubt overrules gossip if a worker still sends messages after gossip has doubted it for one lease time.
// Gossip's probes don't reach a worker behind NAT or a firewall, and such a worker would otherwise get no leases.
func (f *Fleet) weighDoubt(w *Worker) {
	switch {
	case w.opinion != pb.GossipOpinion_GOSSIP_OPINION_SUSPECT && w.opinion != pb.GossipOpinion_GOSSIP_OPINION_DEAD:
		w.doubt.since = 0
	case w.doubt.since == 0:
		w.doubt.since = w.Heard
	case w.Heard >= w.doubt.since.Add(f.cfg.Lease):
		w.opinion, w.doubt.overruled = pb.GossipOpinion_GOSSIP_OPINION_UNSPECIFIED, true
		f.reindex(w)
	}
}

// Silence records that a lease expired. The worker gets no leases until its next message.
func (f *Fleet) Silence(w *Worker) {
	w.silent = true
	f.reindex(w)
}

// MarkPortClosed records that a worker's address refused a connection after its session broke.
func (f *Fleet) MarkPortClosed(w *Worker) { w.portClosed = true }

// Cordon stops or resumes new leases for a worker.
func (f *Fleet) Cordon(w *Worker, cordoned bool) {
	w.Cordoned = cordoned
	f.reindex(w)
}

// Drain stops new leases for a worker that is shutting down.
func (f *Fleet) Drain(w *Worker) {
	w.Draining = true
	f.reindex(w)
}

// AddCredit lets a worker take more leases, and sets the longest duration of a lease that may be queued at the
// worker.
func (f *Fleet) AddCredit(w *Worker, more int, ahead time.Duration) {
	w.Credit, w.Ahead = min(w.Credit+more, f.cfg.MaxCredit), ahead
	f.reindex(w)
}

// Take counts a new lease and its slots.
func (f *Fleet) Take(w *Worker, slots int) {
	w.Leases, w.Taken = w.Leases+1, w.Taken+slots
	f.reindex(w)
}

// Return undoes Take.
func (f *Fleet) Return(w *Worker, slots int) {
	w.Leases, w.Taken = w.Leases-1, w.Taken-slots
	if w.Leases < 0 || w.Taken < 0 {
		panic("workers: a lease ended twice")
	}
	f.reindex(w)
}

// Free returns the worker's number of free slots.
func (w *Worker) Free() int { return max(w.Slots-w.Taken, 0) }

// LivenessReason explains why a worker is suspected or away.
func (w *Worker) LivenessReason(at plan.Time) string {
	doubts := w.doubted()
	switch {
	case w.SessionOpinion(at) == pb.SessionOpinion_SESSION_OPINION_SILENT && doubts:
		return "it is silent, and " + opinions[w.opinion]
	case w.SessionOpinion(at) == pb.SessionOpinion_SESSION_OPINION_SILENT:
		return "it is silent: its heartbeats have stopped"
	case w.Attached:
		return opinions[w.opinion] + ", but it is connected"
	case w.Session == 0:
		return "it has not attached since this coordinator became leader"
	case w.Draining && w.portClosed:
		return "it shut down cleanly"
	case w.portClosed:
		return "its connection broke, and its address refuses connections"
	case doubts:
		return "its connection broke, and " + opinions[w.opinion]
	}
	return "its connection broke"
}

// Opinion returns gossip's opinion of a worker.
func (w *Worker) Opinion() pb.GossipOpinion {
	if w.Session == 0 {
		return w.rumour.opinion
	}
	return w.opinion
}

// SessionOpinion returns the session's view of whether the worker is alive.
func (w *Worker) SessionOpinion(at plan.Time) pb.SessionOpinion {
	switch {
	case w.Session == 0:
		return pb.SessionOpinion_SESSION_OPINION_UNSPECIFIED
	case !w.Attached:
		return pb.SessionOpinion_SESSION_OPINION_BROKEN
	case w.silent || at >= w.silentAt():
		return pb.SessionOpinion_SESSION_OPINION_SILENT
	}
	return pb.SessionOpinion_SESSION_OPINION_ALIVE
}

// health is a worker's record of failures since its last success.
type health struct {
	failed      []any     // distinct batches, at most PauseAfter
	streak      int       // failures in a row
	since       plan.Time // the time of the first failure
	quarantined bool
	wait        time.Duration
	until       plan.Time // the start of the next trial
	trial       bool      // it is on trial, and gets one lease at a time
}

// FailingSince returns the time of the worker's first failure since its last success.
func (w *Worker) FailingSince() plan.Time { return w.health.since }

// Fail records a failed batch. It quarantines a worker that fails several batches in a row while
// others succeed, and reports whether it did.
func (f *Fleet) Fail(w *Worker, batch any, othersSucceed bool, at plan.Time) bool {
	t := &w.health
	w.Failed++
	f.failing[w] = true
	if t.streak++; t.streak == 1 {
		t.since = at
	}
	if !slices.Contains(t.failed, batch) && len(t.failed) < f.cfg.PauseAfter {
		t.failed = append(t.failed, batch)
	}
	switch {
	case t.quarantined && t.trial:
		t.wait = min(2*t.wait, f.cfg.PauseMax)
	case t.quarantined || !othersSucceed || len(t.failed) < f.cfg.PauseAfter:
		return false
	default:
		t.wait = f.cfg.PauseMin
	}
	t.quarantined, t.trial, t.until = true, false, at.Add(t.wait)
	f.reindex(w)
	return true
}

// Excuse records the failure of a batch that failed on another worker before. The batch then counts
// against neither worker.
func (f *Fleet) Excuse(w *Worker, batch any) {
	w.Failed++
	for o := range f.failing {
		o.health.failed = slices.DeleteFunc(o.health.failed, func(b any) bool { return b == batch })
	}
}

// Succeed records a finished batch, and ends any quarantine.
func (f *Fleet) Succeed(w *Worker) {
	w.Done++
	if w.health.streak > 0 || w.health.quarantined {
		w.health = health{}
		delete(f.failing, w)
		f.reindex(w)
	}
}

// TrialAt returns when a quarantined worker's next trial starts, or Never.
func (w *Worker) TrialAt() plan.Time {
	if !w.health.quarantined || w.health.trial {
		return plan.Never
	}
	return w.health.until
}

// StartTrial lets a quarantined worker take one lease at a time.
func (f *Fleet) StartTrial(w *Worker) {
	w.health.trial = true
	f.reindex(w)
}

// QuarantineReason explains why a worker is quarantined.
func (w *Worker) QuarantineReason(at plan.Time) string {
	if at < w.health.until {
		return fmt.Sprintf("it failed %d batches that succeeded on other workers: next trial in %v", w.health.streak, w.health.until.Sub(at).Round(time.Millisecond))
	}
	return fmt.Sprintf("it failed %d batches that succeeded on other workers: on trial with one batch at a time", w.health.streak)
}

// doubted reports whether gossip has an opinion of the worker, other than that it is alive.
func (w *Worker) doubted() bool {
	return w.opinion != pb.GossipOpinion_GOSSIP_OPINION_UNSPECIFIED && w.opinion != pb.GossipOpinion_GOSSIP_OPINION_ALIVE
}
