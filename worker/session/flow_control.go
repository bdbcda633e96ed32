package session

import "time"

// flowControl is the worker's flow control: how many leases the coordinator may still grant.
//
// The worker prefetches leases, so that no slot idles for a round trip. A prefetched lease can't run elsewhere, so
// only leases shorter than maxPrefetchRoundTrips round trips are prefetched. For longer leases, the latency hardly
// matters.
//
// The depth is the number of leases to prefetch. Its target is the number of leases that end within two round
// trips. While slots run out of work, the depth can double with each measurement. Otherwise it decays to one lease
// per slot.
//
// The worker uses heartbeats to measure the round trip, and the number of leases that end during it. The
// coordinator answers heartbeats at once, on the same path as grants. Acknowledgements would not work for this,
// because they wait for the log. While short leases run, one heartbeat is always in flight.
type flowControl struct {
	unspentCredit   int           // leases that the coordinator may still grant
	prefetchDepth   int           // leases to prefetch; 0 before the first measurement
	roundTripTime   time.Duration // the round-trip time
	endedLeaseCount uint64        // the number of leases that have ended
	// sawShortLease means that a lease has ended since the last heartbeat, and that it was short enough to prefetch.
	sawShortLease bool
	sawIdleSlot   bool // a slot was idle since the last measurement
}

// maxPrefetchRoundTrips limits prefetching to leases that take at most this many round trips.
const maxPrefetchRoundTrips = 20

func (f *flowControl) maxPrefetchDuration() time.Duration {
	return maxPrefetchRoundTrips * f.roundTripTime
}

func (f *flowControl) recordLeaseEnd(duration time.Duration) {
	f.endedLeaseCount++
	f.sawShortLease = f.sawShortLease || duration <= f.maxPrefetchDuration()
}

// updatePrefetchDepth updates the prefetch depth from one round trip and the number of leases that ended during it. It smooths
// both the round-trip time and the depth. So one stall doesn't make the worker hoard leases, and one lull doesn't
// reset the depth.
func (f *flowControl) updatePrefetchDepth(roundTrip time.Duration, leasesEnded uint64, slots int) {
	roundTrip = max(roundTrip, time.Microsecond)
	if f.roundTripTime > 0 {
		roundTrip = min(roundTrip, 2*f.roundTripTime)
	}
	f.roundTripTime = roundTrip
	wanted := f.prefetchDepth - (f.prefetchDepth+7)/8
	if f.sawIdleSlot {
		wanted = max(wanted, 2*int(leasesEnded))
	}
	f.prefetchDepth = min(max(wanted, slots), maxPrefetchDepth)
	f.sawIdleSlot = false
}

// topUpCredit sends enough credit to fill the slots and the prefetch depth.
func (m *Machine) topUpCredit() {
	if m.drain.isActive || m.link.phase != linkAttached && m.pendingMessage.Attach == nil || m.leases.isOutcomeBufferFull() {
		return
	}
	c := &m.flowControl
	l := &m.leases
	if n := m.config.Slots + c.prefetchDepth - len(l.waiting) - (l.runningCount - l.slotSharerCount) - c.unspentCredit; n > 0 {
		m.pendingMessage.Credit = n
		m.pendingMessage.MaxPrefetchDuration = c.maxPrefetchDuration()
		c.unspentCredit += n
	}
}
