package ledger

// A batch that avoids a worker because of earlier failures (fail_blame.go) waits for a better one, but only for a limited
// time, and no event marks the end of that time. Heartbeats are not enough to notice it, because a heartbeat offers work
// only to its sender. If the best worker has hung while it was idle, the others would keep leaving the batch to it, and it
// would never get the lease whose expiry reveals the hang. So for as long as batches avoid a worker that could take them,
// a timer repeats the offer to all workers.

// hostSkipWindow limits how many ready batches an offer skips because they are waiting for a different host. Without a
// limit, every step would check every such batch against every idle worker.
//
// The first batches don't speak for the later ones, which may have failed earlier or on another host. An offer therefore
// examines two windows of this size: the first batches, and a window that moves on with each repeated offer.
const hostSkipWindow = 16

// repeatedOffers is the state of the timer that repeats the offer to all workers.
type repeatedOffers struct {
	isScheduled bool
	count       int // how often the timer has fired
}

// scheduleRepeatedOffer offers leases to all workers again within Config.RepeatedOfferInterval.
func (l *Ledger) scheduleRepeatedOffer() {
	if l.repeatedOffers.isScheduled {
		return
	}
	l.repeatedOffers.isScheduled = true
	l.setTimer(l.now.Add(l.cfg.RepeatedOfferInterval), func() {
		l.repeatedOffers.isScheduled = false
		l.repeatedOffers.count++
		l.needsOfferToAllWorkers = true
	})
}

// rotatingWindowOffset returns where the moving window begins among the batches that follow the first window.
func (l *Ledger) rotatingWindowOffset(batchCount int) int {
	windowCount := max((batchCount+hostSkipWindow-1)/hostSkipWindow, 1)
	return l.repeatedOffers.count % windowCount * hostSkipWindow
}
