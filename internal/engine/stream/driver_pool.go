package stream

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// This file runs the queue's bundles on executors. The queue decides which executor receives which bundle, and
// dispatchBundles starts a goroutine for each such run. The goroutine posts the outcome as an event, which the driver's
// goroutine later passes to handleBundleResult. The result then stays in its queue entry until an epoch applies it.
//
// A bundle may run more than once, because its executor is lost or slow. Only the first result counts.

// queueEntry is an element of the queue: a bundle, or an order to close windows.
type queueEntry = queue.Entry[*queueTask]

// queueTask is the data that the driver attaches to an entry in the queue.
type queueTask struct {
	bundle     *bundle // nil if the entry closes windows
	inputBytes int64
	enqueuedAt time.Time
	// refusedRecords says, for the records that need other columns, why they can't have them.
	refusedRecords map[int64]string

	result      *bundleResult // the first result to arrive
	err         error         // the error that came with that result
	isCommitted bool          // the results were committed out of order; see commitOutOfOrder

	replayedClose *windowClose // in a replay, the window close from the first run that this entry repeats
}

// subtask returns a task for some of the bundle's records.
func (t *queueTask) subtask(chunks []sources.Chunk) queue.BundlePart[*queueTask] {
	s := *t.bundle
	s.chunks = chunks
	size := totalChunkBytes(chunks)
	part := &queueTask{bundle: &s, inputBytes: size, enqueuedAt: t.enqueuedAt, refusedRecords: t.refusedRecords}
	return queue.BundlePart[*queueTask]{Value: part, Bytes: size}
}

// executorPool connects a driver's queue with its executors. It lives longer than a single lease, so a checkpoint
// doesn't have to wait for running bundles. Only the driver's goroutine touches the queue; others post events.
type executorPool struct {
	ctx        context.Context // cancelled when the driver is closed
	cancel     context.CancelFunc
	goroutines sync.WaitGroup

	queue                 *queue.Queue[*queueTask]
	executorsByID         map[queue.ExecutorID]executor
	onBundleTimed         func(bytes int64, took time.Duration) // called with the first result of each bundle
	hasFailedBundle       bool                                  // a bundle has failed, so later bundles need not run
	holdsFailedRecords    bool                                  // failed records are held for a later retry; see callFailurePolicy
	skipsOversizedRecords bool                                  // a record with too much output is dead-lettered; see handleOversizedBundle
	dialect               *textreader.Dialect                   // the dialect of the bundles' text
	lastHeldError         string                                // the error of the most recently held record

	lock         sync.Mutex
	postedEvents []func()
	eventPosted  chan struct{} // signals that an event was posted
}

func newExecutorPool(onBundleTimed func(bytes int64, took time.Duration)) *executorPool {
	p := &executorPool{
		queue: queue.New[*queueTask](rand.Text()), executorsByID: map[queue.ExecutorID]executor{},
		onBundleTimed: onBundleTimed, eventPosted: make(chan struct{}, 1),
	}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	return p
}

// postEvent queues a function for the driver's goroutine to call.
func (p *executorPool) postEvent(event func()) {
	p.lock.Lock()
	defer p.lock.Unlock()
	p.postedEvents = append(p.postedEvents, event)
	select {
	case p.eventPosted <- struct{}{}:
	default:
	}
}

// runPostedEvents calls the posted functions in order. Only the driver's goroutine may call it.
func (p *executorPool) runPostedEvents() {
	p.lock.Lock()
	events := p.postedEvents
	p.postedEvents = nil
	p.lock.Unlock()
	for _, event := range events {
		event()
	}
}

// addExecutor adds a remote executor to the pool until leave is called. Any goroutine may call either function.
func (p *executorPool) addExecutor(x executor) (leave func()) {
	var id queue.ExecutorID
	p.postEvent(func() {
		id = p.queue.AddExecutor(false)
		p.executorsByID[id] = x
	})
	return func() { p.postEvent(func() { p.removeExecutor(id) }) }
}

func (p *executorPool) removeExecutor(id queue.ExecutorID) {
	p.queue.RemoveExecutor(id)
	delete(p.executorsByID, id)
}

// dispatchBundles sends the bundles that are waiting to run to executors. It reports whether the executors have
// capacity for another bundle.
func (p *executorPool) dispatchBundles(now time.Time) (hasCapacity bool) {
	for _, assignment := range p.queue.AssignBundles(now) {
		x := p.executorsByID[assignment.Executor]
		run := new(*assignment.Bundle.Value.bundle) // a copy, because each run has its own failure policy
		run.id = assignment.Bundle.ID
		run.callFailurePolicy = failurePolicyForEntry(p.queue, assignment.Bundle, p.holdsFailedRecords)
		p.goroutines.Go(func() {
			result, err := x.execute(p.ctx, run)
			if result == nil {
				result = &bundleResult{}
			}
			p.postEvent(func() { p.handleBundleResult(assignment.Executor, run.id, result, err) })
		})
	}
	return !p.hasFailedBundle && p.queue.HasCapacity(now)
}

// handleBundleResult records the outcome of one run of a bundle.
func (p *executorPool) handleBundleResult(executorID queue.ExecutorID, entryID queue.EntryID, result *bundleResult, err error) {
	if errors.Is(err, errExecutorLost) {
		p.removeExecutor(executorID)
		p.queue.ReleaseBundle(executorID, entryID)
		return
	}

	entry := p.queue.RecordResult(executorID, entryID, result.output.SizeBytes())
	if entry == nil { // the result is no longer needed, for example because another run was faster
		result.output.Release()
		return
	}

	if needsSmallerBundle(err) {
		p.handleOversizedBundle(entry, err)
		return
	}

	now := time.Now()
	p.queue.RecordSucceededSteps(entry, result.succeededSteps, now)
	if err == nil && result.failedRecord != nil && !entry.IsLastTry() {
		p.holdFailedRecord(entry, result, now)
		return
	}

	entry.Value.result = result
	entry.Value.err = err
	p.hasFailedBundle = p.hasFailedBundle || err != nil
	// Learn the speed only from successful runs, because a failed run's time includes the pauses before retries.
	if result.failedRecord == nil {
		p.onBundleTimed(entry.Value.inputBytes, result.stepTime)
	}
}

// queuedBundles yields the bundles in the queue, which have not been applied yet, oldest first.
func (p *executorPool) queuedBundles(yield func(*bundle) bool) {
	for entry := range p.queue.All() {
		if !entry.IsWindowClose && !yield(entry.Value.bundle) {
			return
		}
	}
}

// close cancels all runs, and drops their results.
func (p *executorPool) close() {
	p.cancel()
	p.goroutines.Wait()
	p.runPostedEvents()
	for entry := range p.queue.All() {
		if result := entry.Value.result; result != nil {
			result.output.Release()
		}
	}
}

// localExecutor runs bundles on the driver's own slot. A bundle may still be running when its lease ends, so the
// executor uses no resource that ends with the lease.
type localExecutor struct {
	steps   *statelessSteps
	tempDir string // holds the bundles' temporary folders
	attempt atomic.Pointer[processor.Attempt]
}

// switchToLease switches the executor to a new lease. From then on, program files and logs belong to that lease.
func (x *localExecutor) switchToLease(lease *processor.Attempt) {
	a := *lease
	if lease.ProgramWorkDir != nil {
		folder, err := lease.ProgramWorkDir()
		a.ProgramWorkDir = func() (string, error) { return folder, err }
	}
	if lease.PythonModuleRoot != nil {
		folder, err := lease.PythonModuleRoot()
		a.PythonModuleRoot = func() (string, error) { return folder, err }
	}
	x.attempt.Store(&a)
}

func (x *localExecutor) execute(ctx context.Context, b *bundle) (*bundleResult, error) {
	a := *x.attempt.Load()
	folder := ""
	if a.Log != nil {
		a.Log = func(text []byte) { x.attempt.Load().Log(text) }
	}
	if a.LogForItem != nil {
		a.LogForItem = func(item string, text []byte) { x.attempt.Load().LogForItem(item, text) }
	}
	a.TempDir = sync.OnceValues(func() (_ string, err error) {
		folder, err = os.MkdirTemp(x.tempDir, "temp-")
		return folder, err
	})
	result, err := x.steps.runBundle(ctx, &a, b)
	sandboxdir.Discard(folder) //nolint:errcheck // the worker removes its whole folder when it stops
	return result, err
}
