package session

import "time"

// A worker exits on its own when it has been idle for Config.IdleTimeout, or when Config.ExitDeadline is near. In both
// cases it begins a drain, so that a lease whose grant is already in flight is returned rather than lost.

const (
	// FinalDrainLeadTime is how long before Config.ExitDeadline the worker drains.
	FinalDrainLeadTime = 5 * time.Second
	// finalKillLeadTime is how long before Config.ExitDeadline the running leases are killed.
	finalKillLeadTime = PostDrainTimeout + time.Second

	// unackedIdleTimeoutFactor is the factor by which Config.IdleTimeout grows while the worker has unacknowledged
	// outcomes and no coordinator.
	unackedIdleTimeoutFactor = 5
	// minDetachedRunTime is the minimum time for which a worker without a coordinator lets its leases run before it
	// exits. A limit is needed because some leases never end without a coordinator, such as leases that wait for
	// permits.
	minDetachedRunTime = time.Hour
)

// ExitReason says why a worker leaves.
type ExitReason string

// The reasons to leave.
const (
	ExitRequested       ExitReason = "" // by a signal, or by the coordinator
	ExitIdle            ExitReason = "it has had no batch for its --idle-exit"
	ExitCoordinatorLost ExitReason = "it has had no coordinator for its --idle-exit"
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
	extendedLimit := unackedIdleTimeoutFactor * min(limit, time.Duration(never)/unackedIdleTimeoutFactor)

	switch {
	case limit == 0, m.drain.hasDeadline(), holdsWork && m.IsAttached():
		return never, ExitRequested
	case m.IsAttached():
		return m.idleSince.Add(limit), ExitIdle
	case !m.conn.hasEverAttached():
		return m.idleSince.Add(limit), ExitNeverAttached
	case m.leases.runningCount > 0:
		return m.conn.lastByteReceivedAt.Add(max(extendedLimit, minDetachedRunTime)), ExitCoordinatorLost
	case holdsWork:
		return max(m.idleSince, m.conn.lastByteReceivedAt).Add(extendedLimit), ExitCoordinatorLost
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
