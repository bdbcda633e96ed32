package session

import "time"

// drain is the state of a graceful shutdown.
type drain struct {
	on       bool
	why      Reason
	killed   bool   // the deadline has passed, and the running leases were killed
	deadline Time   // the end of the grace period, or never
	beat     uint64 // once this heartbeat is answered, no grant is in flight
	// streamDeadline is when a drain without a deadline kills the leases of streams; otherwise it is never. Such a
	// lease can last for minutes, and loses no work, because its stream resumes from a checkpoint on another worker.
	streamDeadline Time
}

// hasDeadline reports whether a drain is in progress that ends even if its leases don't.
func (d *drain) hasDeadline() bool { return d.on && d.deadline != never }

// startDrain gives the waiting leases back to the coordinator, and lets the running leases finish. A second call
// can only shorten the grace period.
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
	m.drain = drain{on: true, deadline: deadline, streamDeadline: never}
	if deadline == never {
		m.drain.streamDeadline = m.now.Add(DefaultDrain)
	}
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

// leaveAfterBeat schedules a heartbeat to go with the message that announces the drain. Any lease that the
// coordinator granted before this message either arrives before the heartbeat's answer, or is withdrawn without
// being sent. So after that answer, no grant is in flight.
func (m *Machine) leaveAfterBeat() {
	m.link.nextBeat = m.now
	m.drain.beat = m.link.sequence + 1
}

func (m *Machine) expireDrain() {
	if !m.drain.on || m.drain.killed || m.now < m.nextOfDrain() {
		return
	}
	m.drain.killed = m.now >= m.drain.deadline
	m.drain.streamDeadline = never
	for _, e := range m.leases.all() {
		if e.phase == running && (m.drain.killed || e.lease.Stream) {
			m.kill(e, true)
		}
	}
}

// hasDrained reports whether the worker can exit. All outcomes must be acknowledged, and the worker must hold no
// output. If a coordinator is connected, it must have seen the drain. These conditions no longer apply once the
// time is LeaveAfter past the drain's deadline.
func (m *Machine) hasDrained() bool {
	d := &m.drain
	l := &m.link
	known := l.phase < attaching || l.phase == attached && l.answered >= d.beat
	empty := len(m.leases.held) == 0 && !m.holding
	return d.on && (empty && known || m.now >= d.deadline.Add(LeaveAfter))
}

func (m *Machine) nextOfDrain() Time {
	switch {
	case !m.drain.on:
		return never
	case !m.drain.killed:
		return min(m.drain.deadline, m.drain.streamDeadline)
	}
	return m.drain.deadline.Add(LeaveAfter)
}
