package session

import "time"

// A worker exits on its own when it has been idle for Config.IdleTimeout, or when Config.ExitDeadline is near. In both
// cases it begins a drain, so that a lease whose grant is already in flight is returned rather than lost.

const (
	// FinalDrainLeadTime is how long before Config.ExitDeadline the worker drains.
	FinalDrainLeadTime = 5 * time.Second
	// finalKillLeadTime is how long before Config.ExitDeadline the running leases are killed.
	finalKillLeadTime = PostDrainTimeout + time.Second

	// detachedIdleTimeoutFactor is the factor by which Config.IdleTimeout grows while the worker holds work and has no
	// coordinator.
	detachedIdleTimeoutFactor = 5
	// minDetachedHoldTime is the minimum time for which a worker without a coordinator keeps its work, running or
	// finished, before it exits. It is long because moving a coordinator to another machine can take many minutes. A
	// limit is needed because the coordinator may never return.
	minDetachedHoldTime = time.Hour
)

// ExitReason says why a worker leaves.
type ExitReason string

// The reasons to leave.
const (
	ExitRequested       ExitReason = "" // by a signal, or by the coordinator
	ExitIdle            ExitReason = "it has had no batch for its --idle-exit"
	ExitCoordinatorLost ExitReason = "it has had no coordinator for too long"
	ExitNeverAttached   ExitReason = "it has found no coordinator"
	ExitTimeLimit       ExitReason = "its --until is near"
)

func (m *Machine) resetIdleTimerIfBusy() {
	if m.leases.runningCount > 0 {
		m.idleSince = m.now
	}
}

// idleExitDeadline returns the time at which the worker will leave because of Config.IdleTimeout, and the reason. It
// assumes that nothing changes until then.
func (m *Machine) idleExitDeadline() (Time, ExitReason) {
	limit := m.config.IdleTimeout
	holdsWork := len(m.leases.byFence) > 0 || m.hasLocalOutputs
	// The min keeps the product from overflowing.
	extendedLimit := detachedIdleTimeoutFactor * min(limit, time.Duration(never)/detachedIdleTimeoutFactor)

	switch {
	case limit == 0, m.drain.hasDeadline(), holdsWork && m.IsAttached():
		return never, ExitRequested
	case m.IsAttached():
		return m.idleSince.Add(limit), ExitIdle
	case !m.conn.hasEverAttached():
		return m.idleSince.Add(limit), ExitNeverAttached
	case holdsWork:
		return m.conn.lastByteReceivedAt.Add(max(extendedLimit, minDetachedHoldTime)), ExitCoordinatorLost
	}
	return m.idleSince.Add(limit), ExitCoordinatorLost
}

// drainIfIdle starts a drain with the shortest possible grace period once the idle deadline has passed.
func (m *Machine) drainIfIdle() {
	if at, reason := m.idleExitDeadline(); m.now >= at {
		m.startDrain(time.Nanosecond) // 0 would select the default
		m.drain.exitReason = reason
	}
}

// timeLimitDrainAt returns the time at which Config.ExitDeadline starts a drain, or shortens a drain in progress.
func (m *Machine) timeLimitDrainAt() Time {
	if m.config.ExitDeadline == 0 || m.drain.exitReason == ExitTimeLimit {
		return never
	}
	return m.config.ExitDeadline.Add(-FinalDrainLeadTime)
}

func (m *Machine) drainIfTimeLimitIsNear() {
	if m.now >= m.timeLimitDrainAt() {
		m.startDrain(m.remainingRunTime())
		m.drain.exitReason = ExitTimeLimit
	}
}

// remainingRunTime returns how long leases may still run. It returns 0 only if Config.ExitDeadline is not set.
func (m *Machine) remainingRunTime() time.Duration {
	if m.config.ExitDeadline == 0 {
		return 0
	}
	return max(m.config.ExitDeadline.Sub(m.now)-finalKillLeadTime, time.Nanosecond)
}

func (m *Machine) nextExitDeadline() Time {
	idle, _ := m.idleExitDeadline()
	return min(idle, m.timeLimitDrainAt())
}
