package session

// Machine is the worker's side of its sessions. It is owned by one goroutine.
type Machine struct {
	config Config
	now    Time
	seed   uint64

	leases leases
	credit credit
	link   link
	drain  drain

	// idleSince is when the worker last ran a lease or held an output. If it has done neither, idleSince is the
	// time of the first attach, or 0.
	idleSince Time
	holding   bool // the worker keeps outputs for other workers

	message   Message // the message that the current Step sends to the coordinator
	effects   []Effect
	announced Time // the time in the last WakeAt
	woken     bool // the last WakeAt has not fired yet
	left      bool
}

// New returns a machine. It panics if Config.Check fails.
func New(config Config) *Machine {
	if err := config.Check(); err != nil {
		panic("session: " + err.Error())
	}
	if config.Drain == 0 {
		config.Drain = DefaultDrain
	}
	m := &Machine{config: config, leases: leases{held: map[Fence]*entry{}}}
	m.link.number = config.Session
	return m
}

// Step handles an event at the given time, and returns the effects. The seed supplies all randomness. Time never
// runs backwards: if the time is earlier than in a previous call, Step uses the later time. The caller may keep
// the effects; later steps don't modify them.
func (m *Machine) Step(at Time, seed uint64, e Event) []Effect {
	if m.left {
		return nil
	}
	m.now = max(m.now, at)
	m.seed = seed
	m.message = Message{}
	m.effects = nil
	// Apply Heard before checking for expiry, because it reports bytes that arrived earlier.
	if e, ok := e.(Heard); ok {
		m.link.hear(e)
	}
	// Check for expiry before handling the event, so that the event doesn't see an expired lease as live.
	m.expireLink()
	m.expireUntil()
	m.expireDrain()
	m.noteWork()
	m.take(e)
	m.startWaiting()
	m.expireIdle()
	m.topUp()
	m.flush()
	m.beat()
	switch {
	case m.link.givenUp:
		m.left = true
		m.do(GiveUp{})
	case m.hasDrained():
		m.left = true
		m.do(Leave{m.drain.why})
	default:
		m.announce()
	}
	return m.effects
}

func (m *Machine) take(e Event) {
	switch e := e.(type) {
	case Opened:
		m.opened(e.Session)
	case Broken:
		m.broken(e)
	case Led:
		m.led(e.Term)
	case Received:
		m.received(e)
	case Finished:
		m.finished(e)
	case DrainAsked:
		m.startDrain(e.Within)
	case Progressed:
		m.link.nextBeat = min(m.link.nextBeat, m.now.Add(progressWithin))
	case Holding:
		m.holding = e.Outputs
		m.idleSince = m.now
	case Ticked:
		// The timer has fired. If it fired early, announce will repeat the WakeAt.
		m.woken = false
	}
}

// Session is the number of the latest link.
func (m *Machine) Session() Number { return m.link.number }

// Attached reports whether a coordinator has answered the latest attach.
func (m *Machine) Attached() bool { return m.link.phase == attached }

// Draining reports whether the worker is about to leave.
func (m *Machine) Draining() bool { return m.drain.on }

// Running is how many leases run.
func (m *Machine) Running() int { return m.leases.running }

// Waiting is how many leases wait for a slot.
func (m *Machine) Waiting() int { return len(m.leases.waiting) }

// Unacknowledged is how many outcomes wait for an acknowledgement.
func (m *Machine) Unacknowledged() int { return m.leases.finished }

// Unspent is how many leases the coordinator may still grant.
func (m *Machine) Unspent() int { return m.credit.unspent }

func (m *Machine) do(e Effect) {
	if m.effects == nil {
		m.effects = make([]Effect, 0, fewEffects)
	}
	m.effects = append(m.effects, e)
}

// fewEffects is the initial capacity of a step's list of effects. It is enough for most steps.
const fewEffects = 3

// flush sends this step's message, unless it is empty.
func (m *Machine) flush() {
	if next := &m.message; next.Attach != nil || next.Credit > 0 || len(next.Outcomes) > 0 || next.Drain {
		m.do(Send{m.link.number, *next})
	}
}

// announce emits a WakeAt if the next deadline has changed.
func (m *Machine) announce() {
	next := min(m.nextOfLink(), m.nextOfDrain(), m.nextOfExit())
	if next == never || m.woken && next == m.announced {
		return
	}
	m.announced = next
	m.woken = true
	m.do(WakeAt{next})
}

// never means no deadline.
const never = Time(1<<63 - 1)
