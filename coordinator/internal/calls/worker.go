package calls

import "github.com/millrace/millrace/coordinator/ledger/model"

// WorkerSession describes a worker that has attached.
type WorkerSession struct {
	Name string
	// CertificateName is the name in the session's certificate, or empty without TLS.
	CertificateName string
	Labels          map[string]string
	// Functions are the names that the worker has announced.
	Functions []string
}

// WorkerState says whether a worker receives bundles.
type WorkerState uint8

// The states of an attached worker.
const (
	Withheld  WorkerState = iota // it finishes its bundles and receives no more, as when it is draining or cordoned
	Ready                        // it receives bundles
	Suspected                    // it may be frozen or cut off, so its items are sent elsewhere
)

// worker is an attached worker with at least one function.
type worker struct {
	name, certificateName string
	state                 WorkerState
	offers                []*offer
	bundleCount           int        // bundles in flight, of all functions
	lastBundleAt          model.Time // when a bundle last finished, if hasServed
	hasServed             bool

	// While either of these is set, the worker receives no other items.
	reservedBy    *queue // the queue whose exclusive item waits for the worker's bundles to finish
	exclusiveItem *item  // the exclusive item that the worker holds
}

// AttachWorker records a worker's session, which replaces any earlier one. The worker starts in the state Withheld.
func (r *Router) AttachWorker(now model.Time, session WorkerSession) {
	r.now = now
	r.removeWorker(session.Name)

	w := &worker{name: session.Name, certificateName: session.CertificateName}
	for _, name := range session.Functions {
		f := r.getOrCreateFunction(name)
		if earlier := f.offers[w.name]; earlier != nil && earlier.worker == w {
			continue
		}
		o := &offer{function: f, worker: w, labels: session.Labels}
		f.offers[w.name] = o
		w.offers = append(w.offers, o)
		r.workers[w.name] = w
		r.startGrace(o)
	}
	r.finishStep()
}

// DetachWorker records the end of a worker's session, and closes its streams.
func (r *Router) DetachWorker(now model.Time, name string) {
	r.now = now
	r.removeWorker(name)
	r.finishStep()
}

func (r *Router) removeWorker(name string) {
	w := r.workers[name]
	if w == nil {
		return
	}
	r.closeStreams(w)
	for _, o := range w.offers {
		o.worker = nil
		r.scheduleOfferCheck(o.graceEndsAt)
	}
	delete(r.workers, name)
}

// SetWorkerState records the state of an attached worker.
func (r *Router) SetWorkerState(now model.Time, name string, state WorkerState) {
	r.now = now
	w := r.workers[name]
	if w == nil || w.state == state {
		return
	}

	for _, o := range w.offers {
		if o.isUsable() {
			r.startGrace(o)
		}
	}
	w.state = state
	r.cancelReservation(w.reservedBy)
	if state == Suspected && w.bundleCount > 0 {
		r.closeStreams(w)
	}
	r.reindexStreams(w)
	r.finishStep()
}

// HasServedSince reports whether a worker has had a bundle at or after the given time.
func (r *Router) HasServedSince(name string, since model.Time) bool {
	w := r.workers[name]
	return w != nil && (w.bundleCount > 0 || w.hasServed && w.lastBundleAt >= since)
}

// cancelReservation lets the worker that a queue has reserved receive other items again. The queue may be nil.
func (r *Router) cancelReservation(q *queue) {
	if q == nil || q.reservedWorker == nil {
		return
	}
	w := q.reservedWorker
	q.reservedWorker, w.reservedBy = nil, nil
	r.markChanged(q.function)
	r.reindexStreams(w)
}

// endExclusion lets a worker receive other items again, if it was kept empty for the given item.
func (r *Router) endExclusion(w *worker, it *item) {
	if w.exclusiveItem == it {
		w.exclusiveItem = nil
		r.reindexStreams(w)
	}
}

func (r *Router) reindexStreams(w *worker) {
	for _, o := range w.offers {
		if o.stream != nil {
			r.reindexStream(o.stream)
		}
	}
}

func (r *Router) closeStreams(w *worker) {
	for _, o := range w.offers {
		if o.stream != nil {
			r.closeStream(o.stream)
		}
	}
}
