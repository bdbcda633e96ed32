package shuffle

import (
	"sync"
	"time"
)

// peerReadWaitTracker measures how long an attempt's reads wait for each other worker. Reads that wait at the same time
// share that time equally. So if the reader's own network is the limit, no shuffle server stands out.
type peerReadWaitTracker struct {
	mu                   sync.Mutex
	waitingReadsByWorker map[string]int // the reads that are waiting, by worker
	waitTimeByWorker     map[string]time.Duration
	updatedAt            time.Time // when waitTimeByWorker was last updated
}

// beginWait records that a read waits for a worker, until end is called. It ignores an empty name.
func (w *peerReadWaitTracker) beginWait(worker string) (end func()) {
	if worker == "" {
		return func() {}
	}
	w.adjustWaitingReads(worker, +1)
	return func() { w.adjustWaitingReads(worker, -1) }
}

func (w *peerReadWaitTracker) adjustWaitingReads(worker string, delta int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.waitingReadsByWorker == nil {
		w.waitingReadsByWorker = map[string]int{}
		w.waitTimeByWorker = map[string]time.Duration{}
	}

	// Divide the time since the last update equally among the workers that were being waited for.
	now := time.Now()
	for name := range w.waitingReadsByWorker {
		w.waitTimeByWorker[name] += now.Sub(w.updatedAt) / time.Duration(len(w.waitingReadsByWorker))
	}
	w.updatedAt = now

	w.waitingReadsByWorker[worker] += delta
	if w.waitingReadsByWorker[worker] == 0 {
		delete(w.waitingReadsByWorker, worker)
	}
}

// SlowestPeer returns the worker for which the attempt's reads have waited longest, and its share of their waits for
// all workers. The name is empty if no read has waited.
func (a *AttemptStore) SlowestPeer() (worker string, share float64) {
	a.peerReadWaits.mu.Lock()
	defer a.peerReadWaits.mu.Unlock()

	var longest, total time.Duration
	for name, waited := range a.peerReadWaits.waitTimeByWorker {
		total += waited
		if waited > longest {
			worker = name
			longest = waited
		}
	}
	return worker, float64(longest) / float64(max(total, 1))
}
