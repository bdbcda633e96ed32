package workers

import "iter"

// Hunger is how much a worker needs a lease.
type Hunger int

// The hungers, the greatest first.
const (
	Idle  Hunger = iota // it does nothing
	Spare               // a slot is free
	Ahead               // a short lease more may wait
	Hungers
	Sated Hunger = -1
)

// Hunger returns how much a worker needs a lease.
func (w *Worker) Hunger() Hunger {
	able := w.State() == StateReady || w.trust.trial && w.Leases == 0 && w.State() == StateQuarantined
	switch {
	case !able || w.Credit <= 0:
		return Sated
	case w.Leases == 0:
		return Idle
	case w.Taken < w.Slots:
		return Spare
	}
	return Ahead
}

// Able says whether a worker may be given leases at all.
func (w *Worker) Able() bool { return w.State() == StateReady }

// Seat puts a worker among those that need a lease as much, behind them. Of those
// that do nothing, who has just done something comes first: it is awake, and its
// caches are warm.
func (f *Fleet) Seat(w *Worker) {
	able, free := w.Able(), 0
	if able {
		free = w.Free()
	}
	if able != w.able {
		w.able = able
		f.Changed++
	}
	f.Free, w.free = f.Free+free-w.free, free
	h := w.Hunger()
	if h == Sated {
		w.place.leave()
		return
	}
	in := &f.hungry[h]
	if w.place.in == in {
		return
	}
	w.place.leave()
	w.place.worker = w
	if h == Idle && w.Done > 0 && w.trust.streak == 0 {
		in.insert(&w.place, nil)
	} else {
		in.insert(&w.place, in.tail)
	}
}

// Turn puts a worker behind the others that need a lease as much.
func (f *Fleet) Turn(w *Worker) {
	if in := w.place.in; in != nil && in.tail != &w.place {
		w.place.leave()
		in.insert(&w.place, in.tail)
	}
}

// Hungry iterates over the workers that need a lease so much. The one at hand may
// change its place meanwhile.
func (f *Fleet) Hungry(h Hunger) iter.Seq[*Worker] {
	return func(yield func(*Worker) bool) {
		in := &f.hungry[h]
		for n := in.head; n != nil; {
			next := n.next
			if !yield(n.worker) {
				return
			}
			if next != nil && next.in != in {
				next = in.head // it was served meanwhile
			}
			n = next
		}
	}
}

// list is a linked list through nodes that its members own, so that a member
// leaves in constant time and nothing is allocated.
type list struct{ head, tail *node }

type node struct {
	prev, next *node
	in         *list
	worker     *Worker
}

// insert puts a node that is in no list behind another, or first when that is nil.
func (l *list) insert(n, after *node) {
	n.in, n.prev = l, after
	if after != nil {
		n.next, after.next = after.next, n
	} else {
		n.next, l.head = l.head, n
	}
	if n.next != nil {
		n.next.prev = n
	} else {
		l.tail = n
	}
}

func (n *node) leave() {
	l := n.in
	if l == nil {
		return
	}
	if n.prev != nil {
		n.prev.next = n.next
	} else {
		l.head = n.next
	}
	if n.next != nil {
		n.next.prev = n.prev
	} else {
		l.tail = n.prev
	}
	n.prev, n.next, n.in = nil, nil, nil
}
