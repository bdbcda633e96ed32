package session

import "time"

// credit is the worker's flow control: how many leases the coordinator may still grant.
//
// The worker prefetches leases, so that no slot idles for a round trip. A prefetched lease can't run elsewhere, so
// only leases shorter than prefetchTrips round trips are prefetched. For longer leases, the latency hardly
// matters.
//
// The depth is the number of leases to prefetch. Its target is the number of leases that end within two round
// trips. While slots run out of work, the depth can double with each measurement. Otherwise it decays to one lease
// per slot.
//
// The worker uses heartbeats to measure the round trip, and the number of leases that end during it. The
// coordinator answers heartbeats at once, on the same path as grants. Acknowledgements would not work for this,
// because they wait for the log. While short leases run, one heartbeat is always in flight.
type credit struct {
	unspent int           // leases that the coordinator may still grant
	depth   int           // leases to prefetch; 0 before the first measurement
	trip    time.Duration // the round-trip time
	count   uint64        // the number of leases that have ended
	// short means that a lease has ended since the last heartbeat, and that it was short enough to prefetch.
	short   bool
	starved bool // a slot was idle since the last measurement
}

// prefetchTrips limits prefetching to leases that take at most this many round trips.
const prefetchTrips = 20

func (c *credit) ahead() time.Duration { return prefetchTrips * c.trip }

func (c *credit) ended(took time.Duration) {
	c.count++
	c.short = c.short || took <= c.ahead()
}

// measure updates the prefetch depth from one round trip and the number of leases that ended during it. It smooths
// both the round-trip time and the depth. So one stall doesn't make the worker hoard leases, and one lull doesn't
// reset the depth.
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
	c.depth = min(max(wanted, slots), maxAhead)
	c.starved = false
}

// topUp sends enough credit to fill the slots and the prefetch depth.
func (m *Machine) topUp() {
	if m.drain.on || m.link.phase != attached && m.message.Attach == nil || m.leases.full() {
		return
	}
	c := &m.credit
	l := &m.leases
	if n := m.config.Slots + c.depth - len(l.waiting) - (l.running - l.slotSharers) - c.unspent; n > 0 {
		m.message.Credit = n
		m.message.Ahead = c.ahead()
		c.unspent += n
	}
}
