package session

import "time"

// credit is the worker's flow control: how many leases the coordinator may still grant.
//
// The worker prefetches leases, so that no slot idles for a round trip. A prefetched lease can't
// run elsewhere, so only leases shorter than prefetchTrips round trips are prefetched. For longer
// leases, the latency hardly matters. The target depth is the number of leases that end in two round
// trips. The depth can double with each measurement while slots starve. Otherwise it decays to one
// lease per slot.
//
// Heartbeats measure the round trip, and how many leases end during it. They suit this because they
// are answered at once, on the same path as grants. Acknowledgements don't, because they wait for the
// log. While short leases run, one heartbeat is always in flight.
type credit struct {
	unspent int           // leases that the coordinator may still grant
	depth   int           // leases to prefetch; 0 before the first measurement
	trip    time.Duration // the round-trip time
	count   uint64        // leases that have ended
	short   bool          // a lease short enough to prefetch has ended since the last heartbeat
	starved bool          // a slot was idle since the last measurement
}

// prefetchTrips is the longest duration of a prefetched lease, in round trips.
const prefetchTrips = 20

func (c *credit) ahead() time.Duration { return prefetchTrips * c.trip }

func (c *credit) ended(took time.Duration) {
	c.count++
	c.short = c.short || took <= c.ahead()
}

// measure updates the depth from one round trip and the leases that ended during it. Both estimates
// are damped, so that one stall doesn't hoard leases and one lull doesn't reset the depth.
func (c *credit) measure(trip time.Duration, ended uint64, slots int) {
	trip = max(trip, time.Microsecond)
	if c.trip > 0 {
		trip = min(trip, 2*c.trip)
	}
	c.trip = trip
	wanted := c.depth - (c.depth+7)/8
	if c.starved {
		wanted = max(wanted, 2*int(ended))
	}
	c.depth, c.starved = min(max(wanted, slots), maxAhead), false
}

// topUp sends enough credit to fill the slots and the prefetch depth.
func (m *Machine) topUp() {
	if m.drain.on || m.link.phase != attached && m.message.Attach == nil || m.leases.full() {
		return
	}
	c, l := &m.credit, &m.leases
	if n := m.config.Slots + c.depth - len(l.waiting) - (l.running - l.guests) - c.unspent; n > 0 {
		m.message.Credit, m.message.Ahead = n, c.ahead()
		c.unspent += n
	}
}
