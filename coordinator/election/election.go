// Package election decides when a standby tries to replace the leader, and when the leader writes heartbeats. It is
// pure, so the simulator runs it too. Package consensus decides who wins an attempt, which means that a wrong suspicion
// here costs a failover, but breaks no guarantee.
//
// A standby that cannot reach the leader doesn't know which of the two is cut off. However, both share the store, so
// the log serves as the leader's heartbeat:
//
//  1. Once the leader has noticed a standby, it records that in the log, and writes an entry about twice a second.
//     It continues when the standby disappears, because that standby may be the one that is cut off. Buckets charge
//     for writes, so it stops when the last other coordinator has left on purpose. For the same reason, a passed health
//     check stands in for an entry: the leader postpones the entry while all standbys check in, and a standby doesn't
//     poll the log while the leader reports no new entry. Both return to the store half a second after the last check.
//  2. A standby takes over if the leader fails its health checks and the log has stopped growing.
//  3. An isolated leader keeps writing, and would lead forever. It therefore also records how many workers it hears. If
//     it fails its health checks, and more than twice as many workers keep dialing a standby, that standby takes over.
//     Calls count only while the health checks fail, because attached workers dial nobody, so few calls prove nothing
//     about a reachable leader. The margin prevents flapping: the former leader has too few workers to take over again.
//  4. A standby takes over by writing the next entry first, which it cannot do while a busy leader writes without a gap.
//     A leader that has lost most of its workers therefore leaves a gap every few seconds.
//
// Invariants, which the simulator's setup Elections checks:
//
//   - A fault that is confined to a standby causes no failover. A standby that the leader has never noticed is the
//     exception: it deposes the leader once, which the leader notices, and the leader then takes over again.
//   - A leader that is dead or frozen is replaced, and so is one that is cut off with at most a quarter of the workers.
//   - A leader that hears at least half of the workers stays, and one partition causes at most one failover.
//   - An idle coordinator that never had a standby writes nothing.
//
// This package is not part of the public API, and makes no compatibility promise.
package election

import (
	"maps"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

const (
	// LeaderSilenceTimeout is how long the leader may neither write to the log nor pass a health check.
	LeaderSilenceTimeout = 3 * consensus.HeartbeatInterval
	// leaderIsolationTimeout is how long workers must keep dialing a standby before the leader counts as isolated. A
	// worker that is redirected, for example to a new leader, needs less time to attach and to appear in the log.
	leaderIsolationTimeout = 5 * time.Second
	// takeoverMargin is the factor by which the workers that dial a standby must exceed those that the leader hears.
	takeoverMargin = 2
	// maxCountedCallers limits how many workers a standby remembers.
	maxCountedCallers = 100_000
)

// LeaderVerdict is a standby's judgement of the leader, in words for the standby's log.
type LeaderVerdict string

// The standby takes over after any verdict but LeaderHealthy.
const (
	LeaderHealthy  LeaderVerdict = "it serves"
	LeaderSilent   LeaderVerdict = "it neither writes to the log nor passes health checks"
	LeaderIsolated LeaderVerdict = "neither this coordinator nor most workers reach it"
)

// FailureDetector is a standby's failure detector for the leader of one term. Its times count from the moment at which
// the standby learned of that term, and its zero value is ready for use.
type FailureDetector struct {
	lastHealthyAt         time.Duration
	lastHealthCheckFailed bool

	// lastCallByWorker contains the workers that have recently tried to attach to the standby while the leader failed
	// its health checks.
	lastCallByWorker map[string]time.Duration
	lastCallAt       time.Duration
	// If isLeaderOutnumbered is true, those workers have outnumbered the leader's at every comparison from
	// outnumberedSince to lastComparedAt.
	isLeaderOutnumbered              bool
	outnumberedSince, lastComparedAt time.Duration
}

// RecordHealthCheck records whether the leader has confirmed that it leads. A check that timed out has not passed. After a
// failed check, it compares the number of workers that dial the standby with the number that the leader hears. The argument
// logged comes from the standby's replica of the state.
func (d *FailureDetector) RecordHealthCheck(now time.Duration, passed bool, logged state.LeaderLiveness) {
	if passed {
		*d = FailureDetector{lastHealthyAt: now}
		return
	}
	d.lastHealthCheckFailed = true

	maps.DeleteFunc(d.lastCallByWorker, func(_ string, at time.Duration) bool { return now-at >= leaderIsolationTimeout })
	// A leader counts its workers only while it knows of a standby.
	isOutnumbered := logged.HasStandby && len(d.lastCallByWorker) > takeoverMargin*logged.HeardWorkers
	if !isOutnumbered || !d.isLeaderOutnumbered {
		d.outnumberedSince = now
	}
	d.isLeaderOutnumbered = isOutnumbered
	d.lastComparedAt = now
}

// RecordWorkerAttachAttempt records that the named worker has tried to attach to the standby.
func (d *FailureDetector) RecordWorkerAttachAttempt(now time.Duration, worker string) {
	if !d.lastHealthCheckFailed || len(d.lastCallByWorker) >= maxCountedCallers {
		return
	}
	if d.lastCallByWorker == nil {
		d.lastCallByWorker = map[string]time.Duration{}
	}
	d.lastCallByWorker[worker] = now
	d.lastCallAt = now
}

// isLeaderIsolated reports whether more workers have kept dialing the standby for long enough. An old comparison proves
// nothing, and a standby makes none while it campaigns, which can take as long as an outage of its store.
func (d *FailureDetector) isLeaderIsolated(now time.Duration) bool {
	haveKeptDialing := min(d.lastCallAt, d.lastComparedAt)-d.outnumberedSince >= leaderIsolationTimeout
	return d.isLeaderOutnumbered && haveKeptDialing && now-d.lastComparedAt < leaderIsolationTimeout
}

func (d *FailureDetector) isLeaderUnreachable(now time.Duration) bool {
	return d.lastHealthCheckFailed && now-d.lastHealthyAt >= LeaderSilenceTimeout
}

// SuspectsIsolation reports whether neither the standby nor any worker reaches the leader. That alone justifies no
// takeover, because the standby may be cut off from a leader that has no workers.
func (d *FailureDetector) SuspectsIsolation(now time.Duration, logged state.LeaderLiveness) bool {
	return d.isLeaderUnreachable(now) && logged.LacksWorkers
}

// JudgeLeader returns the verdict on the leader. The argument logSilence comes from consensus.Machine.LeaderSilence.
func (d *FailureDetector) JudgeLeader(now, logSilence time.Duration) LeaderVerdict {
	switch {
	case d.isLeaderUnreachable(now) && logSilence >= LeaderSilenceTimeout:
		return LeaderSilent
	case d.isLeaderIsolated(now):
		return LeaderIsolated
	}
	return LeaderHealthy
}

// ShouldLeaveGap reports whether a leader should leave a gap between two writes, because the workers that it no longer
// hears could outnumber its own at a standby. The argument sinceLastGap counts from the start of the term at first.
func ShouldLeaveGap(logged state.LeaderLiveness, knownWorkers int, sinceLastGap time.Duration) bool {
	mayBeOutnumbered := knownWorkers-logged.HeardWorkers > takeoverMargin*logged.HeardWorkers
	return logged.HasStandby && mayBeOutnumbered && sinceLastGap >= leaderIsolationTimeout
}

// CoordinatorPeerChange is the latest thing that a coordinator has learned about other coordinators from outside the
// log's facts.
type CoordinatorPeerChange int

const (
	// NoPeerChange leaves the log's record as it is. An earlier leader at another address doesn't count as a peer,
	// because a lone coordinator may have moved.
	NoPeerChange CoordinatorPeerChange = iota
	// PeerDiscovered means that gossip has reported a standby, or that this coordinator was deposed while it ran.
	PeerDiscovered
	// LastPeerLeft means that a coordinator was stopped on purpose, and that gossip reports no other one alive.
	LastPeerLeft
)

// ComputeLeaderLiveness returns what the leader's log should say about it.
func ComputeLeaderLiveness(logged state.LeaderLiveness, change CoordinatorPeerChange, heardWorkers int) state.LeaderLiveness {
	hasStandby := change == PeerDiscovered || change == NoPeerChange && logged.HasStandby
	if !hasStandby {
		return state.LeaderLiveness{}
	}
	return state.LeaderLiveness{HasStandby: true, LacksWorkers: heardWorkers == 0, HeardWorkers: heardWorkers}
}
