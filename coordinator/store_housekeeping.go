package coordinator

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

const (
	// storeOpsAtOnce is how many store operations from one queue (a lane) run at a time.
	storeOpsAtOnce = 8
	// probeWithin is the timeout of the first attempt to create the store probe, which blocks startup.
	// probeAgainWithin is the timeout of later attempts.
	probeWithin, probeAgainWithin = 5 * time.Second, time.Minute
	// firstRetry is the pause before an operation is retried. It doubles up to lastRetry.
	firstRetry, lastRetry = 100 * time.Millisecond, 30 * time.Second
	// abandonAfter is how long to retry an operation that has an abandon function.
	abandonAfter = 10 * time.Minute
)

// probes is the prefix of store probes.
const probes = "probe/"

// createProbe creates the store probe. A worker that opens the store directly looks for this object to verify that
// it has the right store. createProbe also deletes this coordinator's earlier probes. A failed write is retried in
// the background, and workers reach the store through the coordinator until it succeeds.
func (c *Coordinator) createProbe(ctx context.Context) {
	if c.config.StoreURL == "" {
		return
	}
	own := fmt.Sprintf("%s%x/", probes, sha256.Sum256([]byte(c.config.Address)))
	try := func(within time.Duration) error {
		ctx, cancel := context.WithTimeout(ctx, within)
		defer cancel()
		name := own + rand.Text()
		err := errors.Join(store.DeleteAll(ctx, c.config.Store, own), c.config.Store.Create(ctx, name, strings.NewReader(name)))
		if err == nil {
			c.probe.Store(name)
		}
		return err
	}
	err := try(probeWithin)
	if err == nil || ctx.Err() != nil {
		return
	}
	c.config.Logger.Warn("workers reach the store only through this coordinator, until it accepts a write", "error", err)
	c.work.run(func() {
		for pause := firstRetry; try(probeAgainWithin) != nil; pause = min(2*pause, lastRetry) {
			select {
			case <-time.After(pause):
			case <-ctx.Done():
				return
			}
		}
		c.config.Logger.Info("the store has accepted a write, so workers may use it directly")
	})
}

// storeProbe returns the name of the object that createProbe has written, or "" if the object doesn't exist yet.
func (c *Coordinator) storeProbe() string {
	name, _ := c.probe.Load().(string)
	return name
}

// housekeeping runs the leader's background operations on the store. A failed operation is put at the end of its
// queue after a pause, so that it doesn't hold up other operations.
type housekeeping struct {
	l        *leader
	store    store.Store
	spilled  int // the number of spill operations so far; used only by the owner
	warnings connlimit.LogLimit

	mu     sync.Mutex
	spills lane
	// Deletions have their own lane. Otherwise, on a full store, failing spill operations would block the deletions
	// that free space.
	deletions lane
	cleanups  map[model.JobID]*jobCleanup
}

// lane is a queue of operations with its own goroutines.
type lane struct {
	waiting []storeOp
	pausing int // number of failed operations that are backing off
	running int
}

// storeOp is an operation that is retried until it succeeds or the term ends.
type storeOp struct {
	do func(context.Context) error
	// If abandon is set, the operation is given up after failing for abandonAfter. The function is then called
	// with the last error.
	abandon func(error)

	failing time.Time     // when the operation first failed
	pause   time.Duration // the backoff before the last retry
}

func newHousekeeping(l *leader) *housekeeping {
	return &housekeeping{l: l, store: l.c.config.Store, cleanups: map[model.JobID]*jobCleanup{}}
}

func (c *housekeeping) add(in *lane, k storeOp) {
	c.mu.Lock()
	defer c.mu.Unlock()
	in.waiting = append(in.waiting, k)
	if in.running < storeOpsAtOnce && c.l.c.work.run(func() { c.work(in) }) {
		in.running++
	}
}

// work runs the operations of a lane until it is empty.
func (c *housekeeping) work(in *lane) {
	for {
		c.mu.Lock()
		if len(in.waiting) == 0 || c.l.ctx.Err() != nil {
			in.running--
			c.mu.Unlock()
			return
		}
		k := in.waiting[0]
		in.waiting[0] = storeOp{}
		in.waiting = in.waiting[1:]
		c.mu.Unlock()
		if err := k.do(c.l.ctx); err != nil && c.l.ctx.Err() == nil {
			c.retry(in, k, err)
		}
	}
}

// retry queues a failed operation again after a pause, or abandons it.
func (c *housekeeping) retry(in *lane, k storeOp, err error) {
	if k.failing.IsZero() {
		k.failing = time.Now()
	}
	if k.abandon != nil && time.Since(k.failing) >= abandonAfter {
		k.abandon(err)
		return
	}
	k.pause = min(max(2*k.pause, firstRetry), lastRetry)
	if more, ok := c.warnings.Allow("retry", time.Now()); ok {
		c.l.logger.Warn("a store operation failed; retrying", "error", err, "in", k.pause, "more", more)
	}
	c.countPausing(in, 1)
	time.AfterFunc(k.pause, func() {
		c.add(in, k)
		c.countPausing(in, -1)
	})
}

func (c *housekeeping) countPausing(in *lane, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	in.pausing += n
}

// spill moves small outputs from the ledger into an object with a unique name.
func (c *housekeeping) spill(e ledger.SpillOutputs) {
	c.spilled++
	object := fmt.Sprintf("%s-pack-%d-%d-%d", output.Name(e.Range.Proto(), c.l.fence.Proto()), e.Range.From, e.Range.To, c.spilled)
	c.add(&c.spills, storeOp{do: func(ctx context.Context) error {
		err := c.store.Create(ctx, object, bytes.NewReader(e.Data))
		if err != nil && !errors.Is(err, store.ErrExists) {
			return err
		}
		return c.l.post(ctx, func() { c.l.step(ledger.OutputSpilled{Range: e.Range, Object: object, Data: e.Data}) })
	}})
}
