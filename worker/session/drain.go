package session

import "time"

// drain is the state of a graceful shutdown.
type drain struct {
	on       bool
	why      Reason
	killed   bool   // the leases that still ran at the deadline were killed
	deadline Time   // the end of the grace period
	beat     uint64 // the heartbeat whose answer proves that no grant is in flight
}

// startDrain returns the waiting leases and lets the running ones finish. A second call can only
// shorten the grace period.
func (m *Machine) startDrain(within time.Duration) {
	if within == 0 {
		within = m.config.Drain
	}
	deadline := m.now.Add(within)
	if m.drain.on {
		m.drain.deadline = min(m.drain.deadline, deadline)
		m.expireDrain()
		return
	}
	m.drain = drain{on: true, deadline: deadline}
	waited := m.leases.waiting
	m.leases.waiting = nil
	for _, e := range waited {
		m.report(e, nil, 0)
	}
	m.message.Drain = m.link.phase >= attaching
	if m.link.phase == attached {
		m.leaveAfterBeat()
	}
}

// leaveAfterBeat schedules a heartbeat along with the drain notice. Leases that the coordinator
// granted before it saw the notice arrive before the heartbeat's answer.
func (m *Machine) leaveAfterBeat() {
	m.link.nextBeat = m.now
	m.drain.beat = m.link.sequence + 1
}

func (m *Machine) expireDrain() {
	if !m.drain.on || m.drain.killed || m.now < m.drain.deadline {
		return
	}
	m.drain.killed = true
	for _, e := range m.leases.all() {
		if e.phase == running {
			m.kill(e, true)
		}
	}
}

// hasDrained reports whether the worker can exit: all outcomes are acknowledged, it holds no output, and the
// coordinator, if connected, has seen the drain. Once the deadline has passed by LeaveAfter, the worker exits
// regardless.
func (m *Machine) hasDrained() bool {
	d, l := &m.drain, &m.link
	known := l.phase < attaching || l.phase == attached && l.answered >= d.beat
	empty := len(m.leases.held) == 0 && !m.holding
	return d.on && (empty && known || m.now >= d.deadline.Add(LeaveAfter))
}

func (m *Machine) nextOfDrain() Time {
	switch {
	case !m.drain.on:
		return never
	case !m.drain.killed:
		return m.drain.deadline
	}
	return m.drain.deadline.Add(LeaveAfter)
}
