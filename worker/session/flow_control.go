package session

import "time"

// flowControl is the worker's flow control: how many leases the coordinator may still grant.
//
// The worker prefetches leases, so that no slot idles for a round trip. A prefetched lease can't run elsewhere, so only
// leases shorter than maxPrefetchRoundTrips round trips are prefetched. For longer leases, the latency hardly matters.
//
// The depth is the number of leases to prefetch. Its target is the number of leases that end within two round
// trips. While slots run out of work, the depth can double with each measurement. Otherwise it decays by an eighth
// with each measurement, down to one lease per slot.
//
// The worker uses heartbeats to measure the round trip, and the number of leases that end during it. The
// coordinator answers heartbeats at once, on the same path as grants. Acknowledgements would not work for this,
// because they wait for the log. While short leases run, one heartbeat is always in flight.
type flowControl struct {
	unspentLeaseCredit int           // leases that the coordinator may still grant
	prefetchDepth      int           // leases to prefetch; 0 before the first measurement
	roundTripTime      time.Duration // smoothed; 0 before the first measurement
	endedLeaseCount    uint64        // since the worker started
	// sawLeaseWorthPrefetching means that a lease has ended since the last heartbeat, and that it was short enough to
	// prefetch.
	sawLeaseWorthPrefetching bool
	sawIdleSlot              bool // a slot was idle since the last measurement
}

// maxPrefetchRoundTrips limits prefetching to leases that take at most this many round trips.
const maxPrefetchRoundTrips = 20

func (f *flowControl) maxPrefetchDuration() time.Duration {
	return maxPrefetchRoundTrips * f.roundTripTime
}

func (f *flowControl) recordLeaseEnd(duration time.Duration) {
	f.endedLeaseCount++
	f.sawLeaseWorthPrefetching = f.sawLeaseWorthPrefetching || duration <= f.maxPrefetchDuration()
}

// updatePrefetchDepth updates the prefetch depth from one round trip and the number of leases that ended during it. It
// smooths both the round-trip time and the depth, so that a single stall doesn't make the worker hoard leases, and a
// short idle period doesn't reset the depth.
func (f *flowControl) updatePrefetchDepth(roundTrip time.Duration, leasesEnded uint64, slots int) {
	roundTrip = max(roundTrip, time.Microsecond)
	if f.roundTripTime > 0 {
		roundTrip = min(roundTrip, 2*f.roundTripTime)
	}
	f.roundTripTime = roundTrip

	decay := (f.prefetchDepth + 7) / 8 // an eighth, rounded up
	wanted := f.prefetchDepth - decay
	if f.sawIdleSlot {
		wanted = max(wanted, 2*int(leasesEnded))
	}
	f.prefetchDepth = min(max(wanted, slots), maxPrefetchDepth)
	f.sawIdleSlot = false
}

// topUpLeaseCredit sends enough credit to fill the slots and the prefetch depth.
func (m *Machine) topUpLeaseCredit() {
	canSend := m.conn.phase == connAttached || m.pendingRequest.Attach != nil
	if !canSend || m.drain.isActive || m.leases.isOutcomeBufferFull() {
		return
	}

	flow := &m.flowControl
	wanted := m.config.Slots + flow.prefetchDepth
	held := len(m.leases.waitingForSlot) + m.leases.runningCount - m.leases.slotSharingLeaseCount // shared slots cost no credit
	if credit := wanted - held - flow.unspentLeaseCredit; credit > 0 {
		m.pendingRequest.LeaseCredit = credit
		m.pendingRequest.MaxPrefetchDuration = flow.maxPrefetchDuration()
		flow.unspentLeaseCredit += credit
	}
}
