package workers

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// This file decides whether a worker is alive, from two independent signs of death. The first is that its session has
// ended or fallen silent. The second is that gossip, in which the cluster's members probe each other, reports it dead,
// or that its port is closed. Either sign can be a network problem, so a worker counts as dead only if it shows both.

// IsDead reports whether the worker shows both signs of death.
func (worker *Worker) IsDead(now model.Time) bool {
	return worker.isReportedDead() && !worker.HasLiveSession(now) && !worker.mayBeRestarting()
}

// mayBeRestarting reports whether the worker's supervisor may be replacing a crashed process. In that case, gossip's
// verdict is about the old process only. The new process may still attach and report the crash.
func (worker *Worker) mayBeRestarting() bool {
	gone := worker.isPortClosed || worker.gossipState == pb.GossipState_GOSSIP_STATE_LEFT
	return worker.SupervisorID != 0 && !worker.IsAttached && !gone
}

// isReportedDead reports whether gossip calls the worker dead, or its port is closed. This is the sign of death that
// doesn't depend on its session.
func (worker *Worker) isReportedDead() bool {
	return isDeadOrLeft(worker.GossipState()) || worker.isPortClosed
}

// HasLeft reports whether the worker announced its shutdown and is gone.
func (worker *Worker) HasLeft() bool {
	// Without gossip, there is no port to probe, so nothing confirms that a draining worker has exited. Assume
	// that it has, because forgetting a live worker is usually harmless. The exceptions are a worker with leases,
	// and a worker that may have missed an operator's order to drain.
	isUnknownToGossip := worker.gossipState == pb.GossipState_GOSSIP_STATE_UNSPECIFIED
	isPresumedGone := isUnknownToGossip && worker.LeaseCount == 0 && worker.DrainDeadline == 0
	hasExited := worker.IsDraining && (worker.isPortClosed || isPresumedGone)
	return !worker.IsAttached && (hasExited || worker.gossipState == pb.GossipState_GOSSIP_STATE_LEFT)
}

// NextLivenessCheckAt returns when to check again whether the worker is alive. If gossip suspects an attached worker,
// that is the time at which its session would count as silent. For all other workers, NextLivenessCheckAt returns Never.
func (worker *Worker) NextLivenessCheckAt() model.Time {
	if worker.IsAttached && worker.isSuspectedByGossip() {
		return worker.nextMessageDeadline()
	}
	return model.Never
}

// IsFlapping reports whether the worker keeps reconnecting without delivering a heartbeat, as it does when its network
// drops large packets. Until a heartbeat arrives, it gets no leases, and attaching renews none. The first reconnection
// doesn't count, or a short outage would cost running work.
func (worker *Worker) IsFlapping() bool { return worker.reconnectsSinceHeartbeat > 1 }

// nextMessageDeadline is when the worker counts as silent: three heartbeat intervals after its last message.
func (worker *Worker) nextMessageDeadline() model.Time {
	return worker.LastMessageAt.Add(3 * worker.HeartbeatInterval)
}

// HasLiveSession reports whether the worker has a session that has not fallen silent.
func (worker *Worker) HasLiveSession(now model.Time) bool {
	return worker.IsAttached && now < worker.nextMessageDeadline()
}

// SessionState returns whether the worker seems alive, judging only by its session.
func (worker *Worker) SessionState(now model.Time) pb.SessionState {
	switch {
	case worker.Session == 0:
		return pb.SessionState_SESSION_STATE_UNSPECIFIED
	case !worker.IsAttached:
		return pb.SessionState_SESSION_STATE_BROKEN
	case worker.isSilent || worker.IsFlapping() || now >= worker.nextMessageDeadline():
		return pb.SessionState_SESSION_STATE_SILENT
	}
	return pb.SessionState_SESSION_STATE_ALIVE
}

// RecordHeartbeat records a heartbeat, which renews the worker's leases.
func (f *Fleet) RecordHeartbeat(worker *Worker, now model.Time) {
	worker.LeasesRenewedAt = now
	worker.reconnectsSinceHeartbeat = 0
	if now >= worker.grantLossCooldownEndsAt {
		worker.grantLossCooldownEndsAt = 0
	}
	f.RecordMessage(worker, now)
	f.reindexWorker(worker)
}

// RecordUndeliveredGrant records that a session broke before one of its grants arrived. If that keeps happening, the
// worker gets no leases for a while. Its heartbeats can't show that it has recovered, because they travel in the other
// direction.
func (f *Fleet) RecordUndeliveredGrant(worker *Worker, now model.Time) {
	const suspectAfter, cooldown = 3, time.Minute
	worker.undeliveredGrants++
	if worker.undeliveredGrants >= suspectAfter {
		worker.grantLossCooldownEndsAt = now.Add(cooldown)
		f.reindexWorker(worker)
	}
}

// RecordMessage records a message from a worker.
func (f *Fleet) RecordMessage(worker *Worker, now model.Time) {
	worker.LastMessageAt = now
	worker.refuteGossip()
	if worker.isSilent {
		worker.isSilent = false
		f.reindexWorker(worker)
	}
}

// MarkSilent records that a lease expired, or that a worker that gossip suspects has missed its heartbeats. The worker gets
// no leases until its next message.
func (f *Fleet) MarkSilent(worker *Worker) {
	worker.isSilent = true
	f.reindexWorker(worker)
}

// MarkPortClosed records that a worker's address refused a connection after its session broke.
func (f *Fleet) MarkPortClosed(worker *Worker) { worker.isPortClosed = true }

// ReasonSuspectedOrDisconnected explains why a worker is suspected or disconnected.
func (worker *Worker) ReasonSuspectedOrDisconnected(now model.Time) string {
	suspected := worker.isSuspectedByGossip()
	switch {
	case worker.grantLossCooldownEndsAt > 0 && !worker.IsDead(now):
		return "its leases keep getting lost on the way to it, so its network may be dropping large packets (check the MTU)"
	case worker.IsFlapping() && !worker.IsDead(now):
		return "it keeps reconnecting without delivering a heartbeat, so its network may be dropping large packets (check the MTU)"
	case worker.SessionState(now) == pb.SessionState_SESSION_STATE_SILENT && suspected:
		return "it is silent, and " + gossipStatePhrases[worker.gossipState]
	case worker.SessionState(now) == pb.SessionState_SESSION_STATE_SILENT:
		return "it is silent: its heartbeats have stopped"
	case worker.Session == 0:
		return "it has not attached since this coordinator became leader"
	case worker.IsDraining && worker.isPortClosed:
		return "it shut down cleanly"
	case worker.IsDraining && !suspected:
		return "it has disconnected during its drain"
	case worker.isPortClosed:
		return "its connection broke, and its address refuses connections"
	case suspected:
		return "its connection broke, and " + gossipStatePhrases[worker.gossipState]
	}
	return "its connection broke"
}

var gossipStatePhrases = [...]string{
	pb.GossipState_GOSSIP_STATE_SUSPECT: "the other members can't reach it",
	pb.GossipState_GOSSIP_STATE_DEAD:    "the other members report it dead",
	pb.GossipState_GOSSIP_STATE_LEFT:    "the other members report that it left",
}
