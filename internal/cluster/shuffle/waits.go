package shuffle

import (
	"sync"
	"time"
)

// waits measures how long an attempt's reads wait for each other worker. Reads that wait at the same time share that
// time equally. So if the reader's own link is the limit, no shuffle server stands out.
type waits struct {
	mu    sync.Mutex
	open  map[string]int // the reads that are waiting, by worker
	each  map[string]time.Duration
	since time.Time // when the field each was last updated
}

// on records that a read waits for a worker, until end is called. It ignores an empty name.
func (w *waits) on(worker string) (end func()) {
	if worker == "" {
		return func() {}
	}
	w.change(worker, +1)
	return func() { w.change(worker, -1) }
}

func (w *waits) change(worker string, by int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.open == nil {
		w.open = map[string]int{}
		w.each = map[string]time.Duration{}
	}
	now := time.Now()
	for name := range w.open {
		w.each[name] += now.Sub(w.since) / time.Duration(len(w.open))
	}
	w.since = now
	w.open[worker] += by
	if w.open[worker] == 0 {
		delete(w.open, worker)
	}
}

// Slowest returns the worker for which the attempt's reads have waited longest, and its share of their waits for all
// workers. The name is empty if no read has waited.
func (o *Outputs) Slowest() (worker string, share float64) {
	o.waits.mu.Lock()
	defer o.waits.mu.Unlock()
	var longest, all time.Duration
	for name, waited := range o.waits.each {
		all += waited
		if waited > longest {
			worker = name
			longest = waited
		}
	}
	return worker, float64(longest) / float64(max(all, 1))
}
