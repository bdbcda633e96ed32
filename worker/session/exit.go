package session

import "time"

// A worker leaves by itself when it is idle, or when Config.Until is near. In both cases it begins a drain. So if
// a grant is already in flight, the worker gives the lease back without starting it.

const (
	// DrainBefore is how long before Config.Until the worker drains.
	DrainBefore = 5 * time.Second
	// stopBefore is how long before Config.Until the running leases are killed.
	stopBefore = LeaveAfter + time.Second

	// outcomePatience is the factor by which Config.IdleExit grows while the worker has unacknowledged outcomes
	// and no coordinator.
	outcomePatience = 5
	// runningPatience is the minimum time for which a worker without a coordinator lets its leases run before it
	// exits. A limit is needed because some leases never end without a coordinator, such as leases that wait for
	// permits.
	runningPatience = time.Hour
)

// Reason says why a worker leaves.
type Reason string

// The reasons to leave.
const (
	Asked         Reason = "" // by a signal, or by the coordinator
	Idle          Reason = "it has had no batch for its --idle-exit"
	Abandoned     Reason = "it has had no coordinator for its --idle-exit"
	NeverAttached Reason = "it has found no coordinator"
	TimeIsUp      Reason = "its --until is near"
)

// noteWork resets the idle timer if a lease is running.
func (m *Machine) noteWork() {
	if m.leases.running > 0 {
		m.idleSince = m.now
	}
}

// idleExit returns the time at which the worker will leave because of Config.IdleExit, and the reason. It assumes
// that nothing changes until then.
func (m *Machine) idleExit() (Time, Reason) {
	limit := m.config.IdleExit
	holds := len(m.leases.held) > 0 || m.holding
	patience := outcomePatience * min(limit, time.Duration(never)/outcomePatience)
	switch {
	case limit == 0, m.drain.hasDeadline(), holds && m.Attached():
		return never, Asked
	case m.Attached():
		return m.idleSince.Add(limit), Idle
	case m.link.lease == 0:
		return m.idleSince.Add(limit), NeverAttached
	case m.leases.running > 0:
		return m.link.heard.Add(max(patience, runningPatience)), Abandoned
	case holds:
		return max(m.idleSince, m.link.heard).Add(patience), Abandoned
	}
	return m.idleSince.Add(limit), Abandoned
}

func (m *Machine) expireIdle() {
	if at, why := m.idleExit(); m.now >= at {
		m.startDrain(time.Nanosecond)
		m.drain.why = why
	}
}

// lastDrainAt returns the time at which Config.Until starts a drain, or shortens a drain in progress.
func (m *Machine) lastDrainAt() Time {
	if m.config.Until == 0 || m.drain.why == TimeIsUp {
		return never
	}
	return m.config.Until.Add(-DrainBefore)
}

func (m *Machine) expireUntil() {
	if m.now >= m.lastDrainAt() {
		m.startDrain(m.timeLeft())
		m.drain.why = TimeIsUp
	}
}

// timeLeft returns how long leases may still run. It returns 0 only if Config.Until is not set.
func (m *Machine) timeLeft() time.Duration {
	if m.config.Until == 0 {
		return 0
	}
	return max(m.config.Until.Sub(m.now)-stopBefore, time.Nanosecond)
}

func (m *Machine) nextOfExit() Time {
	idle, _ := m.idleExit()
	return min(idle, m.lastDrainAt())
}
