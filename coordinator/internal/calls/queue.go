package calls

import (
	"container/list"
	"maps"
	"slices"
	"strconv"
)

// isolation says how far an item is kept apart from others. See "Lost items" in the package comment.
type isolation uint8

const (
	shared    isolation = iota // the item may share a bundle
	separate                   // the item has a bundle to itself
	isolated                   // the item has a bundle and a process to itself
	exclusive                  // the item has a worker to itself
)

// item is one argument of a call. At most one of isWaiting and bundle is set, and neither once the item has finished.
type item struct {
	call          *Call
	data          []byte
	index         int // the item's position in its call
	outcomeBytes  int
	isolation     isolation
	countedLosses uint8

	isWaiting      bool
	previous, next *item // the neighbours in an itemList

	bundle *bundle
	id     uint64 // the item's ID in the stream of its bundle
}

// itemList is a list whose links are in the items, so that waiting allocates nothing.
type itemList struct {
	first, last *item
	length      int
}

// insertBefore inserts an item before next, or at the end if next is nil.
func (l *itemList) insertBefore(it, next *item) {
	it.next = next
	if next == nil {
		it.previous, l.last = l.last, it
	} else {
		it.previous, next.previous = next.previous, it
	}
	if it.previous == nil {
		l.first = it
	} else {
		it.previous.next = it
	}
	l.length++
}

func (l *itemList) remove(it *item) {
	if it.previous == nil {
		l.first = it.next
	} else {
		it.previous.next = it.next
	}
	if it.next == nil {
		l.last = it.previous
	} else {
		it.next.previous = it.previous
	}
	it.previous, it.next = nil, nil
	l.length--
}

// usage is the amount of a router's limits that calls have taken.
type usage struct{ items, bytes int64 }

// user exists while a user has calls in progress.
type user struct {
	name        string
	slotQuota   int
	bundleCount int // bundles in flight
	usage       usage
	queues      []*queue // least recently served first
}

func (u *user) isAtQuota() bool { return u.slotQuota > 0 && u.bundleCount >= u.slotQuota }

// queueKey identifies the calls whose items may share a bundle.
type queueKey struct{ function, user, labels string }

func newQueueKey(c *Call) queueKey {
	key := queueKey{function: c.Request.GetFunction(), user: c.User}
	if labels := c.Request.GetWorkerLabels(); len(labels) > 0 {
		for _, name := range slices.Sorted(maps.Keys(labels)) {
			key.labels += strconv.Quote(name) + strconv.Quote(labels[name])
		}
	}
	return key
}

// queue holds the waiting items of the calls with one queueKey. It exists while one of these calls is in progress.
type queue struct {
	key       queueKey
	function  *function
	user      *user
	labels    map[string]string
	callCount int

	waiting        [exclusive + 1]itemList // by isolation
	element        *list.Element           // in function.waitingQueues; nil if no item waits
	reservedWorker *worker                 // the worker that is being emptied for an exclusive item, or nil
}

func (r *Router) getOrCreateQueue(key queueKey, labels map[string]string) *queue {
	if q := r.queues[key]; q != nil {
		return q
	}

	u := r.users[key.user]
	if u == nil {
		u = &user{name: key.user, slotQuota: r.config.SlotQuota(key.user)}
		r.users[key.user] = u
	}
	q := &queue{key: key, function: r.getOrCreateFunction(key.function), user: u, labels: labels}
	q.function.queueCount++
	u.queues = append(u.queues, q)
	r.queues[key] = q
	return q
}

func (r *Router) deleteQueue(q *queue) {
	delete(r.queues, q.key)
	q.function.queueCount--
	r.markChanged(q.function)

	q.user.removeQueue(q)
	if len(q.user.queues) == 0 {
		delete(r.users, q.user.name)
	}
}

func (u *user) removeQueue(q *queue) {
	i := slices.Index(u.queues, q)
	u.queues = slices.Delete(u.queues, i, i+1)
}

// startWaiting inserts an item into its queue before next, or at the end if next is nil.
func (r *Router) startWaiting(it, next *item) {
	q := it.call.queue
	it.isWaiting = true
	q.waiting[it.isolation].insertBefore(it, next)
	if q.element == nil {
		q.element = q.function.waitingQueues.PushBack(q)
	}
	r.markChanged(q.function)
}

func (r *Router) stopWaiting(it *item) {
	q := it.call.queue
	it.isWaiting = false
	q.waiting[it.isolation].remove(it)
	if q.waiting[exclusive].length == 0 {
		r.cancelReservation(q)
	}
	if q.anyWaitingItem() == nil {
		q.function.waitingQueues.Remove(q.element)
		q.element = nil
	}
}

// anyWaitingItem returns nil if no item waits.
func (q *queue) anyWaitingItem() *item {
	for i := range q.waiting {
		if it := q.waiting[i].first; it != nil {
			return it
		}
	}
	return nil
}

// endTurn puts a queue's user behind all other users of the function, so that many sets of labels earn no extra turns.
func (q *queue) endTurn() {
	q.user.removeQueue(q)
	q.user.queues = append(q.user.queues, q)
	for _, other := range q.user.queues {
		if other.function == q.function && other.element != nil {
			q.function.waitingQueues.MoveToBack(other.element)
		}
	}
}
