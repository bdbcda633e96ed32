package session

import "time"

// linkPhase is the state of a link. Later phases have higher numbers.
type linkPhase uint8

const (
	disconnected linkPhase = iota // waits for the backoff to end
	connecting                    // waits for Opened
	attaching                     // waits for the answer to the attach
	attached                      // may send outcomes
)

// link is the state of the connection to the coordinator, and of lease renewal.
type link struct {
	phase        linkPhase
	number       Number
	next         Time // the end of the backoff, or the deadline for attaching
	tries        int  // consecutive failed links
	redirected   bool // the last link followed a redirect, without backoff
	refusedSince Time // the time of the first refusal since the worker was last attached; 0 if none
	givenUp      bool // the refusal is final

	term      uint64        // the term of the last attached session
	lease     time.Duration // the lease duration; 0 until first attached
	heard     Time          // when bytes last arrived on this link
	heardAny  Time          // when bytes last arrived on any connection to the coordinator
	heartbeat time.Duration
	nextBeat  Time
	sequence  uint64 // the sequence number of the last heartbeat
	answered  uint64 // the sequence number of the last answered heartbeat
	beats     []beat // the unanswered heartbeats, in order; the attach counts as the first
}

// beat is a heartbeat in flight.
type beat struct {
	sequence uint64
	sent     Time
	ended    uint64 // the value of credit.count when the heartbeat was sent
}

// silentAt returns the time at which the worker drops the link if the coordinator stays silent. Data that arrives
// on another connection postpones this time, because that data may be delaying the link's own messages. But the
// link may be silent for at most three quarters of the lease duration, so that a new link can still renew the
// leases.
func (l *link) silentAt() Time {
	limit := l.lease * 3 / 4
	return min(l.heardAny.Add(missedHeartbeats*l.heartbeat), l.heard.Add(limit))
}

// hear records when bytes have arrived. The answer to an attach or a heartbeat may be queued behind these bytes.
func (l *link) hear(e Heard) {
	if e.Session != l.number || l.phase < attaching {
		return
	}
	l.heard = max(l.heard, e.At)
	l.heardAny = max(l.heardAny, e.At, e.AnyAt)
	if l.phase == attaching {
		l.next = max(l.next, e.At.Add(attachWithin))
	}
}

func (m *Machine) expireLink() {
	l := &m.link
	switch {
	case l.phase == attached && m.now >= l.silentAt():
		m.lost()
	case (l.phase == connecting || l.phase == attaching) && m.now >= l.next:
		m.lost()
	}
	if l.phase == disconnected && m.now >= l.next {
		m.connect()
	}
}

// lost drops the link and schedules a reconnect. The exponential backoff has full jitter, so that
// workers that lose their coordinator together don't reconnect together.
func (m *Machine) lost() {
	l := &m.link
	l.phase = disconnected
	l.beats = l.beats[:0]
	m.credit.unspent = 0
	m.message = Message{}
	longest := min(longestPause, firstPause<<min(l.tries, 16))
	l.tries++
	l.next = m.now.Add(time.Duration(scramble(m.seed) % uint64(longest+1)))
}

// scramble spreads a seed over all bits (the finalizer of SplitMix64).
func scramble(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// broken drops the link. After a redirect, the worker reconnects at once. It doesn't do so twice in a row, because
// two coordinators may redirect to each other. The worker gives up after a permanent refusal. It also gives up if
// temporary refusals last for a lease duration, and at least GiveUpAfter. By then, a dead worker with the same
// name would have lost its leases.
func (m *Machine) broken(e Broken) {
	l := &m.link
	if e.Session != l.number || l.phase == disconnected {
		return
	}
	m.lost()
	l.redirected = e.Why == Elsewhere && !l.redirected
	switch {
	case l.redirected:
		m.connect()
	case e.Why == Refused && l.refusedSince == 0:
		l.refusedSince = m.now
	case e.Why == Refused:
		l.givenUp = m.now.Sub(l.refusedSince) >= max(l.lease, GiveUpAfter)
	case e.Why == RefusedPermanently:
		l.givenUp = true
	}
}

// led disconnects from the coordinator if a later term has a leader. The deposed coordinator may be too
// unresponsive to send a redirect.
func (m *Machine) led(term uint64) {
	if l := &m.link; term > l.term && (l.phase == disconnected || l.phase == attached) {
		m.lost()
		m.connect()
	}
}

func (m *Machine) connect() {
	l := &m.link
	l.phase = connecting
	l.number++
	l.next = m.now.Add(attachWithin)
	m.do(Connect{l.number})
}

// opened sends the attach message, which lists the leases that the worker holds.
func (m *Machine) opened(n Number) {
	l := &m.link
	if n != l.number || l.phase != connecting {
		return
	}
	l.phase = attaching
	l.beats = append(l.beats, beat{0, m.now, m.credit.count})
	a := &Attach{Session: n, TimeLeft: m.timeLeft()}
	for _, e := range m.leases.all() {
		a.Leases = append(a.Leases, Held{e.lease, e.phase != waiting})
	}
	m.message.Attach = a
	m.message.Drain = m.drain.on
}

func (m *Machine) received(e Received) {
	l := &m.link
	r := &e.Response
	if e.Session != l.number || l.phase < attaching {
		return
	}
	if r.Attached != nil && l.phase == attaching {
		m.confirmed(r.Attached)
	}
	if l.phase != attached {
		return
	}
	l.heard = m.now
	l.heardAny = m.now
	for _, lease := range r.Grants {
		m.granted(lease)
	}
	for _, a := range r.Acks {
		m.acknowledged(a)
	}
	for _, v := range r.Revokes {
		m.revoked(v)
	}
	m.beatAnswered(r.Heartbeat)
	if r.Drain {
		m.startDrain(r.DrainWithin)
	}
}

// confirmed begins a session after the coordinator has answered the attach. The leases in Attached.Keep continue,
// and the others end. The worker sends all its outcomes, even for leases that are not kept, because the
// coordinator may still accept them.
func (m *Machine) confirmed(a *Attached) {
	l := &m.link
	if l.lease == 0 {
		m.idleSince = m.now
	}
	l.phase = attached
	l.term = a.Term
	l.refusedSince = 0
	l.redirected = false
	l.lease = a.Lease
	l.heartbeat = max(min(a.Heartbeat, a.Lease/3), time.Millisecond)
	l.nextBeat = m.now.Add(l.heartbeat)
	keep := make(map[Fence]bool, len(a.Keep))
	for _, f := range a.Keep {
		keep[f] = true
	}
	for _, e := range m.leases.all() {
		if e.phase == finished {
			m.message.Outcomes = append(m.message.Outcomes, e.outcome())
		} else if !keep[e.lease.Fence] {
			m.revoked(Revoke{Fence: e.lease.Fence})
		}
	}
	if m.drain.on {
		m.leaveAfterBeat()
	}
}

// progressWithin is the delay between a Progressed event and the heartbeat that reports the progress. The delay
// limits the rate of such heartbeats.
const progressWithin = 50 * time.Millisecond

// beat sends a heartbeat when one is due. While short leases run, it sends extra heartbeats to measure the round
// trip.
func (m *Machine) beat() {
	l := &m.link
	c := &m.credit
	due := m.now >= l.nextBeat
	if l.phase != attached || !due && (!c.short || len(l.beats) > 0) {
		return
	}
	if due {
		l.nextBeat = m.now.Add(l.heartbeat)
	}
	l.sequence++
	l.beats = append(l.beats, beat{l.sequence, m.now, c.count})
	c.short = false
	m.do(SendHeartbeat{l.number, l.sequence, due})
}

// beatAnswered handles the answer to all heartbeats up to a sequence number, and measures their round trips.
func (m *Machine) beatAnswered(sequence uint64) {
	l := &m.link
	n := 0
	for ; n < len(l.beats) && l.beats[n].sequence <= sequence; n++ {
		b := l.beats[n]
		l.answered = b.sequence
		m.credit.measure(m.now.Sub(b.sent), m.credit.count-b.ended, m.config.Slots)
		if b.sequence > 0 {
			l.tries = 0
		}
	}
	l.beats = append(l.beats[:0], l.beats[n:]...)
}

// nextOfLink returns the next time at which expireLink or beat has work to do. One of these methods must act at
// that time. Otherwise the deadline would never move, and the machine would be woken in a busy loop.
func (m *Machine) nextOfLink() Time {
	if l := &m.link; l.phase == attached {
		return min(l.silentAt(), l.nextBeat)
	}
	return m.link.next
}
