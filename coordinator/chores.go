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
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
)

const (
	// choresAtOnce is how many chores of a lane are done at a time.
	choresAtOnce = 8
	// maxChores is how many deletions wait at most: what is left then goes when
	// the next leader sweeps.
	maxChores = 100_000
	// probeWithin is how long it may take to leave a probe in the store.
	probeWithin = 5 * time.Second
	// firstRetry is the pause before a chore is tried again; it doubles up to
	// lastRetry.
	firstRetry, lastRetry = 100 * time.Millisecond, 30 * time.Second
)

// probes is what the names of objects begin with by which workers know the store.
const probes = "probe/"

// layProbe leaves an object in the store by which workers know it when they open it
// themselves, in place of those that an earlier life of this coordinator has left.
// Without one they go through the coordinator.
func (c *Coordinator) layProbe(ctx context.Context) {
	if c.config.StoreURL == "" {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, probeWithin)
	defer cancel()
	own := fmt.Sprintf("%s%x/", probes, sha256.Sum256([]byte(c.config.Address)))
	name := own + rand.Text()
	err := errors.Join(store.DeleteAll(ctx, c.config.Store, own), c.config.Store.Create(ctx, name, strings.NewReader(name)))
	if err != nil {
		c.config.Logger.Warn("workers reach the store only through this coordinator", "error", err)
		return
	}
	c.probe = name
}

// chores are what is to be done in the store, in the background: again and again
// until it is done, or this coordinator leads no more.
type chores struct {
	l      *leader
	store  store.Store
	packed int // how often something was packed; the owner's

	mu    sync.Mutex
	packs lane
	tidy  lane                  // what makes room: a store that is full takes nothing else
	drops map[plan.JobID]*drops // under way
}

// lane are chores that wait for each other, and for no others.
type lane struct {
	waiting []chore
	running int
}

// drops are deletions of what a job has left.
type drops struct {
	left int
	over chan struct{} // closed with the last
}

type chore func(context.Context) error

func newChores(l *leader) *chores {
	return &chores{l: l, store: l.c.config.Store, drops: map[plan.JobID]*drops{}}
}

// do carries out an order to the store.
func (c *chores) do(order ledger.Order) {
	switch e := order.(type) {
	case ledger.Pack:
		c.packed++
		object := fmt.Sprintf("%s-pack-%d-%d-%d", output.Name(wire.Range(e.Range), wire.Fence(c.l.fence)), e.Range.From, e.Range.To, c.packed)
		c.add(&c.packs, func(ctx context.Context) error { return c.pack(ctx, e, object) })
	case ledger.DropStage:
		c.drop(e.Job, output.StagePrefix(uint64(e.Job), 0, e.Stage))
	case ledger.DropObjects:
		c.clear(func(ctx context.Context) error {
			for _, object := range e.Objects {
				if err := c.store.Delete(ctx, object); err != nil {
					return err
				}
			}
			return nil
		})
	case ledger.JobEnded:
		if e.Drop {
			c.dropWork(e.Job)
		}
	case ledger.JobForgotten:
		c.drop(e.Job, output.JobPrefix(uint64(e.Job)))
	default:
		panic(fmt.Sprintf("coordinator: unknown order %T", order))
	}
}

// clear is add for what only makes room. It says whether that will be done.
func (c *chores) clear(do chore) bool {
	c.mu.Lock()
	full := len(c.tidy.waiting) >= maxChores
	c.mu.Unlock()
	if !full {
		c.add(&c.tidy, do)
	}
	return !full
}

func (c *chores) add(in *lane, do chore) {
	c.mu.Lock()
	defer c.mu.Unlock()
	in.waiting = append(in.waiting, do)
	if in.running < choresAtOnce && c.l.c.work.run(func() { c.work(in) }) {
		in.running++
	}
}

// work does the chores of a lane until there are none.
func (c *chores) work(in *lane) {
	for {
		c.mu.Lock()
		if len(in.waiting) == 0 || c.l.ctx.Err() != nil {
			in.running--
			c.mu.Unlock()
			return
		}
		do := in.waiting[0]
		in.waiting[0] = nil
		in.waiting = in.waiting[1:]
		c.mu.Unlock()
		c.insist(do)
	}
}

// insist does a chore until it succeeds.
func (c *chores) insist(do chore) {
	for pause := firstRetry; ; pause = min(2*pause, lastRetry) {
		err := do(c.l.ctx)
		if err == nil || c.l.ctx.Err() != nil {
			return
		}
		c.l.logger.Warn("a store operation failed; retrying", "error", err, "in", pause)
		again := time.NewTimer(pause)
		select {
		case <-again.C:
		case <-c.l.ctx.Done():
			again.Stop()
			return
		}
	}
}

// pack puts small outputs into an object. Its name is that of no lease and of no other pile,
// nor of another result in the same place.
func (c *chores) pack(ctx context.Context, e ledger.Pack, object string) error {
	err := c.store.Create(ctx, object, bytes.NewReader(e.Data))
	if err != nil && !errors.Is(err, store.ErrExists) {
		return err
	}
	return c.l.post(ctx, func() { c.l.step(ledger.OutputPacked{Range: e.Range, Object: object, Data: e.Data}) })
}

// drop deletes all objects of a job whose names begin with a prefix.
func (c *chores) drop(id plan.JobID, prefix string) {
	c.mu.Lock()
	d := c.drops[id]
	if d == nil {
		d = &drops{over: make(chan struct{})}
		c.drops[id] = d
	}
	d.left++
	c.mu.Unlock()
	will := c.clear(func(ctx context.Context) error {
		err := store.DeleteAll(ctx, c.store, prefix)
		if err == nil {
			c.dropped(id)
		}
		return err
	})
	if !will {
		c.dropped(id)
	}
}

func (c *chores) dropped(id plan.JobID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.drops[id]
	if d.left--; d.left == 0 {
		close(d.over)
		delete(c.drops, id)
	}
}

// dropping returns what is closed when nothing of a job is being deleted any more; nil
// when nothing is.
func (c *chores) dropping(id plan.JobID) <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d := c.drops[id]; d != nil {
		return d.over
	}
	return nil
}

// sweep deletes what the leader before did not come to delete: the outputs of jobs
// that are forgotten, or have no result.
func (c *chores) sweep() {
	c.clear(func(ctx context.Context) error {
		for after := output.Root; ; {
			id, err := c.jobAfter(ctx, after)
			if err != nil || id == 0 {
				return err
			}
			after = output.JobPrefix(id) + "~" // behind all of its objects
			if err := c.l.post(ctx, func() { c.review(plan.JobID(id)) }); err != nil {
				return err
			}
		}
	})
}

// jobAfter returns the number of the job that has the first output behind a name, 0
// when there is none.
func (c *chores) jobAfter(ctx context.Context, name string) (uint64, error) {
	for object, err := range c.store.List(ctx, output.Root, name) {
		if err != nil {
			return 0, err
		}
		if id := output.JobOf(object.Name); id > 0 {
			return id, nil
		}
	}
	return 0, nil
}

// review drops the outputs of a job that needs none. It is called by the owner.
func (c *chores) review(id plan.JobID) {
	s := c.l.ledger.State()
	j := s.Job(id)
	if j == nil && id > s.LastJob || j != nil && !j.Phase.Over() {
		return
	}
	var result, letters bool
	if j != nil {
		result, letters = j.Keeps()
	}
	switch {
	case result:
	case letters:
		for i := range j.Stages {
			c.drop(id, output.StagePrefix(uint64(id), 0, i))
		}
	case j != nil:
		c.dropWork(id)
	default:
		c.drop(id, output.JobPrefix(uint64(id)))
	}
}

// dropWork deletes what a job that has ended needs no more. What its programs have said stays.
func (c *chores) dropWork(id plan.JobID) {
	c.drop(id, output.BatchPrefix(uint64(id)))
	c.drop(id, output.UploadPrefix(uint64(id)))
}
