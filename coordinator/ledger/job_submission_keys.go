package ledger

import (
	"cmp"
	"container/heap"
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A client can attach a key to a submission to make it idempotent. The key outlives its job, so that a repeated
// submission doesn't run the job again even after the job has been forgotten. Such keys are dropped when their own
// retention has passed, or when there are more than MaxSubmissionKeys of them.
//
// A busy service leaves hundreds of thousands of keys, so the ledger never searches them. It keeps the keys of forgotten
// jobs in queues, in order of age, and drops keys only from the front of a queue.

const (
	// keyExpiryInterval is how long the ledger lets expired keys accumulate, so that one fact drops many.
	keyExpiryInterval = time.Minute
	// maxKeysDroppedAtOnce keeps a step short when many keys are due.
	maxKeysDroppedAtOnce = 1000
)

// forgottenKeyIndex orders the keys of forgotten jobs by age. It is derived from the state.
type forgottenKeyIndex struct {
	queues   map[keyQueueID][]*state.SubmissionKey // none is empty; each is sorted by compareKeyAges
	keyCount int
}

// keyQueueID identifies a queue of keys, which all have the same owner and the same retention.
type keyQueueID struct {
	user        string
	isTemporary bool
}

func newForgottenKeyIndex(s *state.State) forgottenKeyIndex {
	index := forgottenKeyIndex{queues: map[keyQueueID][]*state.SubmissionKey{}}
	for _, key := range slices.SortedFunc(maps.Values(s.SubmissionKeys), compareKeyAges) {
		index.add(key)
	}
	return index
}

// compareKeyAges puts the key first whose job was forgotten first.
func compareKeyAges(a, b *state.SubmissionKey) int {
	return cmp.Or(cmp.Compare(a.JobForgottenAt, b.JobForgottenAt), cmp.Compare(a.Job, b.Job))
}

// add adds a key, unless it is nil or its job has not been forgotten.
func (x *forgottenKeyIndex) add(key *state.SubmissionKey) {
	if key == nil || key.JobForgottenAt == 0 {
		return
	}
	id := keyQueueID{user: key.User, isTemporary: key.IsClientGenerated}
	i, _ := slices.BinarySearchFunc(x.queues[id], key, compareKeyAges) // nearly always the end
	x.queues[id] = slices.Insert(x.queues[id], i, key)
	x.keyCount++
}

func (x *forgottenKeyIndex) oldest(id keyQueueID) *state.SubmissionKey { return x.queues[id][0] }

func (x *forgottenKeyIndex) removeOldest(id keyQueueID) {
	queue := x.queues[id]
	queue[0] = nil
	x.queues[id] = queue[1:]
	if len(queue) == 1 {
		delete(x.queues, id)
	}
	x.keyCount--
}

// expireSubmissionKeys drops the expired submission keys, and returns the time of the next check.
func (l *Ledger) expireSubmissionKeys() model.Time {
	expiresFirst := func(a, b keyQueueID) bool {
		keyA, keyB := l.forgottenKeys.oldest(a), l.forgottenKeys.oldest(b)
		return cmp.Or(cmp.Compare(l.keyExpiresAt(keyA), l.keyExpiresAt(keyB)), compareKeyAges(keyA, keyB)) < 0
	}
	next := l.dropSubmissionKeys(expiresFirst, func(key *state.SubmissionKey) bool { return l.keyExpiresAt(key) <= l.now })

	switch {
	case next == nil:
		return model.Never
	case l.keyExpiresAt(next) <= l.now:
		return l.now.Add(minJobScanInterval)
	}
	return max(l.keyExpiresAt(next), l.now.Add(keyExpiryInterval))
}

// keyExpiresAt returns when the key of a forgotten job expires.
func (l *Ledger) keyExpiresAt(k *state.SubmissionKey) model.Time {
	if k.IsClientGenerated {
		return k.JobForgottenAt.Add(l.cfg.TemporaryKeyRetention)
	}
	return k.JobForgottenAt.Add(l.cfg.SubmissionKeyRetention)
}

// pruneSubmissionKeys enforces MaxSubmissionKeys, the limit on the submission keys of forgotten jobs. It drops
// temporary keys first. It then drops the oldest keys of the user with the most keys, so that one user can't push out
// another user's keys.
func (l *Ledger) pruneSubmissionKeys() {
	index := &l.forgottenKeys
	if index.keyCount <= l.cfg.MaxSubmissionKeys {
		return
	}

	losesKeyFirst := func(a, b keyQueueID) bool {
		if a.isTemporary != b.isTemporary {
			return a.isTemporary
		}
		return cmp.Or(cmp.Compare(len(index.queues[b]), len(index.queues[a])), compareKeyAges(index.oldest(a), index.oldest(b))) < 0
	}
	keepCount := l.cfg.MaxSubmissionKeys - l.cfg.MaxSubmissionKeys/pruneHeadroomDivisor
	l.dropSubmissionKeys(losesKeyFirst, func(*state.SubmissionKey) bool { return index.keyCount > keepCount })
}

// dropSubmissionKeys repeatedly drops the oldest key of the queue that comes first in the given order, until shouldDrop
// returns false or maxKeysDroppedAtOnce is reached. It returns the key at which it has stopped, or nil if none is left.
func (l *Ledger) dropSubmissionKeys(less func(a, b keyQueueID) bool, shouldDrop func(*state.SubmissionKey) bool) *state.SubmissionKey {
	index := &l.forgottenKeys
	order := &sliceHeap[keyQueueID]{items: slices.Collect(maps.Keys(index.queues)), less: less}
	heap.Init(order)

	var next *state.SubmissionKey
	dropped := &facts.KeysDropped{}
	for order.Len() > 0 {
		id := heap.Pop(order).(keyQueueID)
		key := index.oldest(id)
		l.visitCount++
		if len(dropped.Jobs) == maxKeysDroppedAtOnce || !shouldDrop(key) {
			next = key
			break
		}

		dropped.Jobs = append(dropped.Jobs, uint64(key.Job))
		index.removeOldest(id)
		if len(index.queues[id]) > 0 {
			heap.Push(order, id)
		}
	}

	if len(dropped.Jobs) > 0 {
		l.logFact(dropped)
	}
	return next
}
