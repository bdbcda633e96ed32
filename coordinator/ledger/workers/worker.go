package workers

import (
	"container/list"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Worker is the fleet's record of one worker. It counts the worker's leases, but doesn't know what they are for.
type Worker struct {
	Hello
	Attached       bool
	Expected       bool // it is attached, or may come back
	Cordoned       bool // an operator has stopped new leases for it
	Draining       bool
	DrainBy        model.Time // the deadline of an operator's drain, which may be model.Never; 0 without such a drain
	AttachedAt     model.Time
	DisconnectedAt model.Time // when it disconnected; valid only while it is not attached
	Heard          model.Time // the time of its last message
	Renewed        model.Time // when its leases were last renewed
	Heartbeat      time.Duration

	// Until is when the worker's allocation ends, or 0 if it has no end. Life is how much time the allocation had
	// left when the worker first attached. Life is 0 if that happened under an earlier leader.
	Until model.Time
	Life  time.Duration

	// Credit is how many more leases the worker can take. Leases is how many leases it has, and Taken is how many
	// slots they need in total. If Taken exceeds Slots, the extra leases are queued at the worker. A lease may be
	// queued only if its expected duration is at most Ahead.
	Credit, Leases, Taken int
	Ahead                 time.Duration
	Done, Failed          int64
	// Speed is the worker's speed, relative to the average speed of the workers that ran the same stages.
	Speed float64
	// UsedCores and UsedMemory are the worker's resource use, as of its last heartbeat. UsedMemory is in bytes.
	UsedCores  float32
	UsedMemory int64
	// DiskFull means that the worker's own check has failed at its last heartbeat.
	DiskFull bool
	// RefusesCopies means that the worker currently keeps no new shuffle outputs on its disk.
	RefusesCopies bool

	gossipState     pb.GossipState
	disagreement    disagreement
	unattachedState unattachedState // gossip's report on another process with this worker's name
	portClosed      bool            // its address has refused a connection since its session broke
	silent          bool            // a lease expired, and no message has come since
	reconnects      int             // how often its process has attached again since its last heartbeat
	missedGrants    int             // how many of its sessions have lost a grant since its last outcome
	cooldownEnd     model.Time      // see Fleet.MissGrant; 0 without a cooldown
	lastFailed      bool            // its last attempt has failed
	ready           bool            // the value of Ready at the last reindex
	free            int             // the number of free slots at the last reindex
	listed          Demand          // the worker's demand at the last reindex
	place           *list.Element   // the worker's element in Fleet.byDemand[listed], or nil
}

var gossipStates = [...]string{
	pb.GossipState_GOSSIP_STATE_UNSPECIFIED: "the other members don't know it",
	pb.GossipState_GOSSIP_STATE_ALIVE:       "the other members reach it",
	pb.GossipState_GOSSIP_STATE_SUSPECT:     "the other members can't reach it",
	pb.GossipState_GOSSIP_STATE_DEAD:        "the other members report it dead",
	pb.GossipState_GOSSIP_STATE_LEFT:        "the other members report that it left",
}

func meansDead(o pb.GossipState) bool {
	return o == pb.GossipState_GOSSIP_STATE_DEAD || o == pb.GossipState_GOSSIP_STATE_LEFT
}

// unattachedState is the gossip state of a process that has not attached.
type unattachedState struct {
	incarnation uint64
	gossipState pb.GossipState
}

func (r unattachedState) alive() bool {
	return r.gossipState == pb.GossipState_GOSSIP_STATE_ALIVE || r.gossipState == pb.GossipState_GOSSIP_STATE_SUSPECT
}

func (r unattachedState) of(incarnation uint64) pb.GossipState {
	if r.incarnation == incarnation {
		return r.gossipState
	}
	return pb.GossipState_GOSSIP_STATE_UNSPECIFIED
}

// State returns the worker's availability. If several states apply, it returns the first one in the switch below.
func (worker *Worker) State() pb.WorkerState {
	switch {
	case worker.Session == 0 && !worker.Expected && worker.unattachedState.alive():
		return pb.WorkerState_WORKER_STATE_UNATTACHED
	case !worker.Attached:
		return pb.WorkerState_WORKER_STATE_DISCONNECTED
	case worker.Draining:
		return pb.WorkerState_WORKER_STATE_DRAINING
	case worker.Cordoned:
		return pb.WorkerState_WORKER_STATE_CORDONED
	case worker.silent || worker.Flapping() || worker.cooldownEnd > 0 || worker.gossipSuspects():
		return pb.WorkerState_WORKER_STATE_SUSPECTED
	}
	return pb.WorkerState_WORKER_STATE_READY
}

// Flapping reports whether the worker keeps reconnecting without delivering a heartbeat, as it does when its network
// drops large packets. Until a heartbeat arrives, it gets no leases, and attaching renews none. The first reconnection
// doesn't count, or a short outage would cost running work.
func (worker *Worker) Flapping() bool { return worker.reconnects > 1 }

// silentAt is when the worker counts as silent: three heartbeat intervals after its last message.
func (worker *Worker) silentAt() model.Time { return worker.Heard.Add(3 * worker.Heartbeat) }

// IsHeard reports whether the worker has a session that has not fallen silent.
func (worker *Worker) IsHeard(at model.Time) bool { return worker.Attached && at < worker.silentAt() }

// Dead reports whether the worker shows both signs of death.
func (worker *Worker) Dead(at model.Time) bool {
	return worker.reportedDead() && !worker.IsHeard(at) && !worker.mayRestart()
}

// mayRestart reports whether the worker's supervisor may be replacing a crashed process. In that case, gossip's
// verdict is about the old process only. The new process may still attach and report the crash.
func (worker *Worker) mayRestart() bool {
	gone := worker.portClosed || worker.gossipState == pb.GossipState_GOSSIP_STATE_LEFT
	return worker.Supervisor != 0 && !worker.Attached && !gone
}

// reportedDead reports whether gossip calls the worker dead, or its port is closed. This is the sign of death that
// doesn't depend on its session.
func (worker *Worker) reportedDead() bool {
	return meansDead(worker.GossipState()) || worker.portClosed
}

// Left reports whether the worker announced its shutdown and is gone.
func (worker *Worker) Left() bool {
	// Without gossip, there is no port to probe, so nothing confirms that a draining worker has exited. Assume
	// that it has, because forgetting a live worker is usually harmless. The exceptions are a worker with leases,
	// and a worker that may have missed an operator's order to drain.
	unwatched := worker.gossipState == pb.GossipState_GOSSIP_STATE_UNSPECIFIED && worker.Leases == 0 && worker.DrainBy == 0
	exited := worker.Draining && (worker.portClosed || unwatched)
	return !worker.Attached && (exited || worker.gossipState == pb.GossipState_GOSSIP_STATE_LEFT)
}

// RecheckAt returns when to check again whether the worker is dead. If gossip reports an attached worker as dead,
// that is the time at which its session would count as silent. For all other workers, RecheckAt returns Never.
func (worker *Worker) RecheckAt() model.Time {
	if worker.Attached && meansDead(worker.gossipState) {
		return worker.silentAt()
	}
	return model.Never
}

// Renew records a heartbeat, which renews the worker's leases.
func (f *Fleet) Renew(worker *Worker, at model.Time) {
	worker.Renewed = at
	worker.reconnects = 0
	if at >= worker.cooldownEnd {
		worker.cooldownEnd = 0
	}
	f.Hear(worker, at)
	f.reindex(worker)
}

// MissGrant records that a session broke before one of its grants arrived. If that keeps happening, the worker gets no
// leases for a while. Its heartbeats can't show that it has recovered, because they travel in the other direction.
func (f *Fleet) MissGrant(worker *Worker, at model.Time) {
	const suspectAfter, cooldown = 3, time.Minute
	worker.missedGrants++
	if worker.missedGrants >= suspectAfter {
		worker.cooldownEnd = at.Add(cooldown)
		f.reindex(worker)
	}
}

// Hear records a message from a worker.
func (f *Fleet) Hear(worker *Worker, at model.Time) {
	worker.Heard = at
	f.weighDisagreement(worker)
	if worker.silent {
		worker.silent = false
		f.reindex(worker)
	}
}

// disagreement tracks a disagreement about a process: gossip suspects that the process is dead, but its session is
// active.
type disagreement struct {
	since     model.Time // when the disagreement began; 0 if there is none
	overruled bool       // gossip is ignored, unless it reports that the process left
}

// weighDisagreement overrules gossip if a worker keeps sending messages although gossip has suspected it for a whole
// lease period. Gossip's probes can't reach a worker behind NAT or a firewall, so such a worker would otherwise
// get no leases.
func (f *Fleet) weighDisagreement(worker *Worker) {
	switch {
	case worker.gossipState != pb.GossipState_GOSSIP_STATE_SUSPECT && worker.gossipState != pb.GossipState_GOSSIP_STATE_DEAD:
		worker.disagreement.since = 0
	case worker.disagreement.since == 0:
		worker.disagreement.since = worker.Heard
	case worker.Heard >= worker.disagreement.since.Add(f.cfg.Lease):
		worker.gossipState = pb.GossipState_GOSSIP_STATE_UNSPECIFIED
		worker.disagreement.overruled = true
		f.reindex(worker)
	}
}

// Silence records that a lease expired. The worker gets no leases until its next message.
func (f *Fleet) Silence(worker *Worker) {
	worker.silent = true
	f.reindex(worker)
}

// MarkPortClosed records that a worker's address refused a connection after its session broke.
func (f *Fleet) MarkPortClosed(worker *Worker) { worker.portClosed = true }

// SetRefusesCopies updates Worker.RefusesCopies.
func (f *Fleet) SetRefusesCopies(worker *Worker, refuses bool) {
	if worker.RefusesCopies != refuses {
		worker.RefusesCopies = refuses
		f.Version++
	}
}

// Cordon stops or resumes new leases for a worker.
func (f *Fleet) Cordon(worker *Worker, cordoned bool) {
	worker.Cordoned = cordoned
	f.reindex(worker)
}

// Drain stops new leases for a worker that is shutting down.
func (f *Fleet) Drain(worker *Worker) {
	worker.Draining = true
	f.reindex(worker)
}

// AddCredit lets a worker take more leases. It also sets Worker.Ahead, which limits the duration of the leases
// that may be queued at the worker.
func (f *Fleet) AddCredit(worker *Worker, more int, ahead time.Duration) {
	worker.Credit = min(worker.Credit+more, f.cfg.MaxCredit)
	worker.Ahead = ahead
	f.reindex(worker)
}

// Take records that a worker has a new lease, which needs the given number of slots.
func (f *Fleet) Take(worker *Worker, slots int) {
	worker.Leases++
	worker.Taken += slots
	f.reindex(worker)
}

// Return undoes Take.
func (f *Fleet) Return(worker *Worker, slots int) {
	worker.Leases--
	worker.Taken -= slots
	if worker.Leases < 0 || worker.Taken < 0 {
		panic("workers: a lease ended twice")
	}
	f.reindex(worker)
}

// Free returns the worker's number of free slots.
func (worker *Worker) Free() int { return max(worker.Slots-worker.Taken, 0) }

// LivenessReason explains why a worker is suspected or disconnected.
func (worker *Worker) LivenessReason(at model.Time) string {
	suspected := worker.gossipSuspects()
	switch {
	case worker.cooldownEnd > 0 && !worker.Dead(at):
		return "its leases keep getting lost on the way to it, so its network may be dropping large packets (check the MTU)"
	case worker.Flapping() && !worker.Dead(at):
		return "it keeps reconnecting without delivering a heartbeat, so its network may be dropping large packets (check the MTU)"
	case worker.SessionState(at) == pb.SessionState_SESSION_STATE_SILENT && suspected:
		return "it is silent, and " + gossipStates[worker.gossipState]
	case worker.SessionState(at) == pb.SessionState_SESSION_STATE_SILENT:
		return "it is silent: its heartbeats have stopped"
	case worker.Attached:
		return gossipStates[worker.gossipState] + ", but it is connected"
	case worker.Session == 0:
		return "it has not attached since this coordinator became leader"
	case worker.Draining && worker.portClosed:
		return "it shut down cleanly"
	case worker.Draining && !suspected:
		return "it has disconnected during its drain"
	case worker.portClosed:
		return "its connection broke, and its address refuses connections"
	case suspected:
		return "its connection broke, and " + gossipStates[worker.gossipState]
	}
	return "its connection broke"
}

// GossipState returns the gossip state of a worker.
func (worker *Worker) GossipState() pb.GossipState {
	if worker.Session == 0 {
		return worker.unattachedState.gossipState
	}
	return worker.gossipState
}

// SessionState returns whether the worker seems alive, judging only by its session.
func (worker *Worker) SessionState(at model.Time) pb.SessionState {
	switch {
	case worker.Session == 0:
		return pb.SessionState_SESSION_STATE_UNSPECIFIED
	case !worker.Attached:
		return pb.SessionState_SESSION_STATE_BROKEN
	case worker.silent || worker.Flapping() || at >= worker.silentAt():
		return pb.SessionState_SESSION_STATE_SILENT
	}
	return pb.SessionState_SESSION_STATE_ALIVE
}

// Fail records a failed attempt.
func (f *Fleet) Fail(worker *Worker) {
	worker.Failed++
	worker.missedGrants = 0
	worker.lastFailed = true
}

// Succeed records a finished batch.
func (f *Fleet) Succeed(worker *Worker) {
	worker.Done++
	worker.missedGrants = 0
	worker.lastFailed = false
}

// gossipSuspects reports whether gossip says that the worker is suspect, is dead, or has left.
func (worker *Worker) gossipSuspects() bool {
	return worker.gossipState != pb.GossipState_GOSSIP_STATE_UNSPECIFIED && worker.gossipState != pb.GossipState_GOSSIP_STATE_ALIVE
}
