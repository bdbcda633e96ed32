package stream

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// entry is an element of the queue: a bundle, or an order to close windows.
type entry = queue.Entry[*task]

// task is the data that the driver attaches to an entry in the queue.
type task struct {
	bundle *bundle // nil if the entry closes windows
	bytes  int64
	cut    time.Time

	answer  *answer // the first answer to arrive
	err     error   // the error that came with that answer
	written bool    // the results were committed out of order; see writeEarly

	recorded *end // in a replay, the window close from the first run that this entry repeats
}

// part returns a task for some of the bundle's records.
func (t *task) part(pieces []sources.Piece) queue.Part[*task] {
	s := *t.bundle
	s.pieces = pieces
	return queue.Part[*task]{Value: &task{bundle: &s, bytes: sizeOf(pieces), cut: t.cut}, Bytes: sizeOf(pieces)}
}

// crew connects a driver's queue with its executors. It lives longer than a single lease, so a checkpoint doesn't
// have to wait for running bundles. Only the driver's goroutine touches the queue; other goroutines post events.
type crew struct {
	ctx     context.Context // cancelled when the driver is closed
	stop    context.CancelFunc
	running sync.WaitGroup

	queue     *queue.Queue[*task]
	executors map[queue.ExecutorID]executor
	learn     func(bytes int64, took time.Duration) // called with the first answer of each bundle
	failed    bool                                  // a bundle has failed, so later bundles need not run
	holds     bool                                  // failed records are held for a later retry; see callMode
	dialect   *reader.Dialect                       // the dialect of the bundles' text
	reason    string                                // the error of the most recently held record

	lock   sync.Mutex
	events []func()
	news   chan struct{} // signals that an event was posted
}

func newCrew(learn func(bytes int64, took time.Duration)) *crew {
	c := &crew{queue: queue.New[*task](rand.Text()), executors: map[queue.ExecutorID]executor{}, learn: learn, news: make(chan struct{}, 1)}
	c.ctx, c.stop = context.WithCancel(context.Background())
	return c
}

// post queues a function for the driver's goroutine to call.
func (c *crew) post(event func()) {
	c.lock.Lock()
	defer c.lock.Unlock()
	c.events = append(c.events, event)
	select {
	case c.news <- struct{}{}:
	default:
	}
}

// collect handles the posted events.
func (c *crew) collect() {
	c.lock.Lock()
	events := c.events
	c.events = nil
	c.lock.Unlock()
	for _, event := range events {
		event()
	}
}

// join adds a remote executor, which gets bundles until leave is called. Both join and leave may be called from any
// goroutine.
func (c *crew) join(x executor) (leave func()) {
	var id queue.ExecutorID
	c.post(func() {
		id = c.queue.Join(false)
		c.executors[id] = x
	})
	return func() { c.post(func() { c.remove(id) }) }
}

func (c *crew) remove(id queue.ExecutorID) {
	c.queue.Leave(id)
	delete(c.executors, id)
}

// dispatch sends the bundles that are waiting to run to executors. It reports whether the executors have room for
// another bundle.
func (c *crew) dispatch(now time.Time) (room bool) {
	for _, order := range c.queue.Assign(now) {
		x := c.executors[order.To]
		s := new(*order.Bundle.Value.bundle)
		s.name = order.Bundle.Name
		s.callMode = modeOf(c.queue, order.Bundle, c.holds)
		c.running.Go(func() {
			got, err := x.execute(c.ctx, s)
			if got == nil {
				got = &answer{}
			}
			c.post(func() { c.answered(order.To, s.name, got, err) })
		})
	}
	return !c.failed && c.queue.Room(now)
}

func (c *crew) answered(by queue.ExecutorID, name queue.Name, got *answer, err error) {
	if errors.Is(err, errLost) {
		c.remove(by)
		c.queue.Return(by, name)
		return
	}
	entry := c.queue.Answer(by, name, got.made.Size())
	if entry == nil {
		got.made.Release()
		return
	}
	now := time.Now()
	c.queue.Succeeded(entry, got.succeeded, now)
	if err == nil && got.failed != nil && !entry.IsBad() {
		c.holdRecord(entry, got, now)
		return
	}
	entry.Value.answer = got
	entry.Value.err = err
	c.failed = c.failed || err != nil
	// Learn the speed only from successful runs, because a failed run's time includes the pauses before retries.
	if got.failed == nil {
		c.learn(entry.Value.bytes, got.took)
	}
}

// bundles yields the bundles in the queue, whose answers have not been applied yet, oldest first.
func (c *crew) bundles(yield func(*bundle) bool) {
	for entry := range c.queue.All() {
		if !entry.Close && !yield(entry.Value.bundle) {
			return
		}
	}
}

// close ends all runs, and drops their answers.
func (c *crew) close() {
	c.stop()
	c.running.Wait()
	c.collect()
	for entry := range c.queue.All() {
		if got := entry.Value.answer; got != nil {
			got.made.Release()
		}
	}
}

// ownExecutor runs bundles on the driver's own slot. A bundle may still be running when its lease ends, so the
// executor uses no resource that ends with the lease.
type ownExecutor struct {
	steps   *stateless
	tempDir string // holds the bundles' temporary folders
	attempt atomic.Pointer[processor.Attempt]
}

// renew switches the executor to a new lease. From then on, program files and logs belong to that lease.
func (x *ownExecutor) renew(lease *processor.Attempt) {
	a := *lease
	if lease.Programs != nil {
		folder, err := lease.Programs()
		a.Programs = func() (string, error) { return folder, err }
	}
	if lease.ModuleRoot != nil {
		folder, err := lease.ModuleRoot()
		a.ModuleRoot = func() (string, error) { return folder, err }
	}
	x.attempt.Store(&a)
}

func (x *ownExecutor) execute(ctx context.Context, s *bundle) (*answer, error) {
	a := *x.attempt.Load()
	folder := ""
	if a.Log != nil {
		a.Log = func(text []byte) { x.attempt.Load().Log(text) }
	}
	a.TempDir = sync.OnceValues(func() (_ string, err error) {
		folder, err = os.MkdirTemp(x.tempDir, "temp-")
		return folder, err
	})
	got, err := x.steps.runBundle(ctx, &a, s)
	sandboxdir.Discard(folder) //nolint:errcheck // the worker removes its whole folder when it stops
	return got, err
}
