package session

// Machine is the worker's side of its sessions. It is not safe for concurrent use.
type Machine struct {
	config     Config
	now        Time
	randomSeed uint64

	leases      leaseTable
	flowControl flowControl
	conn        connState
	drain       drainState

	// idleSince is when the worker last ran a lease or a call, or held an output. If it has done none of these,
	// idleSince is the time of the first attach, or 0.
	idleSince       Time
	hasLocalOutputs bool // the worker keeps outputs for other workers

	pendingRequest  WorkerRequest // the request that the current Step sends to the coordinator
	pendingOrders   []Order
	scheduledWakeAt Time // the time in the last ScheduleWake
	isWakeScheduled bool // the last ScheduleWake has not fired yet
	hasExited       bool
}

// New returns a machine. It panics if Config.Validate fails.
func New(config Config) *Machine {
	if err := config.Validate(); err != nil {
		panic("session: " + err.Error())
	}
	if config.DrainGracePeriod == 0 {
		config.DrainGracePeriod = DefaultDrainGracePeriod
	}

	m := &Machine{config: config, leases: leaseTable{byFence: map[Fence]*leaseEntry{}}}
	m.conn.sessionNumber = config.SessionNumberBase
	return m
}

// Step handles an event at the given time, and returns the resulting orders. The seed supplies all randomness. Time
// never runs backwards: if the time is earlier than in a previous call, Step uses the later time. The caller may keep
// the orders; later steps don't modify them.
func (m *Machine) Step(at Time, seed uint64, e Event) []Order {
	if m.hasExited {
		return nil
	}
	m.now = max(m.now, at)
	if _, ok := e.(CallsServed); ok {
		m.idleSince = m.now
		return nil
	}
	m.randomSeed = seed
	m.pendingRequest = WorkerRequest{}
	m.pendingOrders = nil

	// Apply BytesReceived before checking for expiry, because it reports bytes that arrived earlier.
	if e, ok := e.(BytesReceived); ok {
		m.conn.recordBytesReceived(e)
	}
	// Check for expiry before handling the event, so that the event doesn't see an expired lease as live.
	m.enforceConnectionDeadlines()
	m.drainIfTimeLimitIsNear()
	m.enforceDrainDeadline()
	m.resetIdleTimerIfBusy()

	m.handleEvent(e)

	// Act on the new state. Whatever the step has to tell the coordinator is sent as one message.
	m.startWaitingLeases()
	m.drainIfIdle()
	m.topUpLeaseCredit()
	m.flushPendingRequest()
	m.maybeSendHeartbeat()

	switch {
	case m.conn.isRefusalFinal:
		m.hasExited = true
		m.emitOrder(ExitAfterAttachRefused{})
	case m.hasDrained():
		m.hasExited = true
		m.emitOrder(ExitAfterDrain{Reason: m.drain.exitReason})
	default:
		m.scheduleWake()
	}
	return m.pendingOrders
}

func (m *Machine) handleEvent(e Event) {
	switch e := e.(type) {
	case ConnectionOpened:
		m.handleConnectionOpened(e.Session)
	case ConnectionBroken:
		m.handleConnectionBroken(e)
	case LeaderElected:
		m.handleLeaderElected(e.Term)
	case ResponseReceived:
		m.handleResponse(e)
	case LeaseFinished:
		m.handleLeaseFinished(e)
	case DrainRequested:
		m.startDrain(e.GracePeriod)
	case UrgentProgressMade:
		m.conn.nextHeartbeatAt = min(m.conn.nextHeartbeatAt, m.now.Add(progressHeartbeatDelay))
	case LocalOutputsChanged:
		m.hasLocalOutputs = e.HasLocalOutputs
		m.idleSince = m.now
	case CallsDrained:
		m.drain.awaitsCalls = false
	case Ticked:
		// The timer has fired. If it fired early, scheduleWake will repeat the order.
		m.isWakeScheduled = false
	}
}

// SessionNumber returns the number of the latest session.
func (m *Machine) SessionNumber() Number { return m.conn.sessionNumber }

// IsAttached reports whether a coordinator has answered the latest attach.
func (m *Machine) IsAttached() bool { return m.conn.phase == connAttached }

// IsDraining reports whether the worker is about to leave.
func (m *Machine) IsDraining() bool { return m.drain.isActive }

// RunningLeaseCount returns the number of running leases.
func (m *Machine) RunningLeaseCount() int { return m.leases.runningCount }

// WaitingLeaseCount returns the number of leases that wait for a slot.
func (m *Machine) WaitingLeaseCount() int { return len(m.leases.waitingForSlot) }

// UnackedOutcomeCount returns the number of outcomes that wait for an acknowledgement.
func (m *Machine) UnackedOutcomeCount() int { return m.leases.unackedOutcomeCount }

// UnspentLeaseCredit returns how many leases the coordinator may still grant.
func (m *Machine) UnspentLeaseCredit() int { return m.flowControl.unspentLeaseCredit }

func (m *Machine) emitOrder(order Order) {
	if m.pendingOrders == nil {
		m.pendingOrders = make([]Order, 0, initialOrderCapacity)
	}
	m.pendingOrders = append(m.pendingOrders, order)
}

// initialOrderCapacity is enough for the orders of most steps.
const initialOrderCapacity = 3

// flushPendingRequest sends this step's request, unless it is empty.
func (m *Machine) flushPendingRequest() {
	if !m.pendingRequest.isEmpty() {
		m.emitOrder(SendRequest{Session: m.conn.sessionNumber, Request: m.pendingRequest})
	}
}

// scheduleWake emits a ScheduleWake if the next deadline has changed.
func (m *Machine) scheduleWake() {
	next := min(m.nextConnectionDeadline(), m.nextDrainDeadline(), m.nextExitDeadline())
	isAlreadyScheduled := m.isWakeScheduled && next == m.scheduledWakeAt
	if next == never || isAlreadyScheduled {
		return
	}
	m.scheduledWakeAt = next
	m.isWakeScheduled = true
	m.emitOrder(ScheduleWake{At: next})
}

// never means no deadline.
const never = Time(1<<63 - 1)
