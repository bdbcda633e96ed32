package coordinator

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// The event loop must never wait for the store, so it passes writes and deletions to the storeHousekeeper, which runs
// them in the background. The housekeeper has two queues: one for spills, which move small outputs from the ledger to
// the store, and one for deletions. Goroutines are started for a queue on demand, and end when it is empty or the term
// ends.

const (
	// maxConcurrentStoreOps is how many store operations from one queue run at a time.
	maxConcurrentStoreOps = 8
	// minStoreBackoff is the pause before an operation is retried. It doubles up to maxStoreBackoff.
	minStoreBackoff = 100 * time.Millisecond
	maxStoreBackoff = 30 * time.Second
	// abandonStoreOpAfter is how long to retry an operation that has an onAbandon function.
	abandonStoreOpAfter = 10 * time.Minute
)

// storeHousekeeper runs the leader's background operations on the store. A failed operation is put at the end of its
// queue after a pause, so that it doesn't hold up other operations.
type storeHousekeeper struct {
	l                *leader
	store            store.Store
	outputSpillCount int // the number of spill operations so far; used only by the event loop
	warningLimit     connlimit.LogLimiter

	mu               sync.Mutex
	outputSpillQueue storeOpQueue
	// Deletions have their own queue. Otherwise, on a full store, failing spill operations would block the deletions
	// that free space.
	deletionQueue storeOpQueue
	cleanupsByJob map[model.JobID]*jobCleanup
}

// storeOpQueue is a queue of operations with its own goroutines.
type storeOpQueue struct {
	pendingOps     []storeOp
	opsInBackoff   int // number of failed operations that are backing off
	goroutineCount int
}

// storeOp is an operation that is retried until it succeeds or the term ends.
type storeOp struct {
	run func(context.Context) error
	// If onAbandon is set, the operation is given up after failing for abandonStoreOpAfter. The function is then called
	// with the last error.
	onAbandon func(error)

	firstFailedAt time.Time     // when the operation first failed
	backoff       time.Duration // the backoff before the last retry
}

func newStoreHousekeeper(l *leader) *storeHousekeeper {
	return &storeHousekeeper{l: l, store: l.c.config.Store, cleanupsByJob: map[model.JobID]*jobCleanup{}}
}

// enqueueOp appends an operation to a queue, and starts another goroutine for the queue unless it has enough.
func (h *storeHousekeeper) enqueueOp(queue *storeOpQueue, op storeOp) {
	h.mu.Lock()
	defer h.mu.Unlock()
	queue.pendingOps = append(queue.pendingOps, op)

	if queue.goroutineCount >= maxConcurrentStoreOps {
		return
	}
	if started := h.l.c.goroutines.tryGo(func() { h.drainQueue(queue) }); started {
		queue.goroutineCount++
	}
}

// drainQueue runs the operations of a queue until it is empty.
func (h *storeHousekeeper) drainQueue(queue *storeOpQueue) {
	for {
		h.mu.Lock()
		if len(queue.pendingOps) == 0 || h.l.leaderTermCtx.Err() != nil {
			queue.goroutineCount--
			h.mu.Unlock()
			return
		}
		op := queue.pendingOps[0]
		queue.pendingOps[0] = storeOp{}
		queue.pendingOps = queue.pendingOps[1:]
		h.mu.Unlock()

		if err := op.run(h.l.leaderTermCtx); err != nil && h.l.leaderTermCtx.Err() == nil {
			h.retryOrAbandon(queue, op, err)
		}
	}
}

// retryOrAbandon queues a failed operation again after a pause, or abandons it.
func (h *storeHousekeeper) retryOrAbandon(queue *storeOpQueue, op storeOp, err error) {
	if op.firstFailedAt.IsZero() {
		op.firstFailedAt = time.Now()
	}
	if op.onAbandon != nil && time.Since(op.firstFailedAt) >= abandonStoreOpAfter {
		op.onAbandon(err)
		return
	}

	op.backoff = doubling.Next(op.backoff, minStoreBackoff, maxStoreBackoff)
	if more, ok := h.warningLimit.Allow("retry", time.Now()); ok {
		h.l.logger.Warn("a store operation failed; retrying", "error", err, "in", op.backoff, "more", more)
	}

	h.addOpsInBackoff(queue, 1)
	time.AfterFunc(op.backoff, func() {
		h.enqueueOp(queue, op)
		h.addOpsInBackoff(queue, -1)
	})
}

func (h *storeHousekeeper) addOpsInBackoff(queue *storeOpQueue, n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	queue.opsInBackoff += n
}

// spillInlineOutputsToStore moves small outputs from the ledger into an object with a unique name.
func (h *storeHousekeeper) spillInlineOutputsToStore(e ledger.SpillOutputs) {
	h.outputSpillCount++
	object := fmt.Sprintf("%s-pack-%d-%d-%d", jobdata.OutputName(e.Range.Proto(), h.l.leaderTermFence.Proto()), e.Range.From, e.Range.To, h.outputSpillCount)
	h.enqueueOp(&h.outputSpillQueue, storeOp{run: func(ctx context.Context) error {
		err := h.store.Create(ctx, object, bytes.NewReader(e.Data))
		if err != nil && !errors.Is(err, store.ErrExists) {
			return err
		}
		return h.l.enqueue(ctx, func() { h.l.applyEvent(ledger.OutputSpilled{Range: e.Range, Object: object, Data: e.Data}) })
	}})
}
