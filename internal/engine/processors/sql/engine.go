package sql

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Engine holds the DuckDB instances of a worker. Instances are reused across stages and jobs, because starting one
// takes longer than a small query. It is safe for concurrent use.
type Engine struct {
	opts     Options
	excerpts remoteparquet.Disk
	// sharedMemory and sharedDisk limit the total size of the worker's copies of broadcast tables.
	sharedMemory, sharedDisk budget

	lock     sync.Mutex
	planners []*Planner  // idle planners
	idle     []*instance // idle instances, most recently used last
	inUse    int
	most     int // the most instances in use at one time
	steps    int // the number of open steps
	rest     *time.Timer
}

// maxPlanners is how many idle planners are kept.
const maxPlanners = 2

// ErrOff is the error of an engine with Options.Off.
var ErrOff = errors.New("this worker runs no SQL: set SQL in its Config")

// NewEngine returns an engine. It doesn't start a DuckDB instance yet.
func NewEngine(o Options) *Engine {
	return &Engine{
		opts: o, excerpts: remoteparquet.Disk{Parent: o.TempDir, MaxBytes: o.MaxTempBytes},
		sharedMemory: budget{limit: o.SharedBytes}, sharedDisk: budget{limit: cmp.Or(o.MaxTempBytes, math.MaxInt64)},
	}
}

// Warm starts an instance in the background, unless the engine already has an instance for batches.
func (e *Engine) Warm() {
	e.lock.Lock()
	defer e.lock.Unlock()
	if len(e.idle)+e.inUse == 0 && !e.opts.Off {
		duckdb.OpenAhead()
	}
}

// Planner returns an idle planner, or a new one.
func (e *Engine) Planner() (*Planner, error) {
	if e.opts.Off {
		return nil, ErrOff
	}
	if !e.opts.SingleUser {
		defer e.Warm() // meanwhile, start a second instance for the job's batches
	}
	if p := e.takePlanner(); p != nil {
		return p, nil
	}
	return newPlanner(e.opts, e)
}

// Step returns the step that runs a query over the table `batch`. The step's Run may be called from several
// goroutines. The `uploaded` argument is a function that returns the job's uploads. It may be nil.
func (e *Engine) Step(step *workpb.SqlStep, uploaded func(context.Context) *uploads.Files) processor.Step {
	e.lock.Lock()
	defer e.lock.Unlock()
	e.steps++
	if e.rest != nil {
		e.rest.Stop()
	}
	text := exported(strings.TrimRight(step.GetQuery(), "; \t\r\n"), step.GetResult())
	shared := &sharedTables{engine: e, copies: map[copyKey]*sharedCopy{}}
	return &query{step: step, sql: text, uploads: uploaded, engine: e, shared: shared, excerpts: e.excerpts.Folder()}
}

// Close frees the engine's resources. All planners and steps must be closed first. With Options.SingleUser, the
// process exits right afterwards, so Close waits only for the instances that have files on disk.
func (e *Engine) Close() (err error) {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.rest != nil {
		e.rest.Stop()
	}
	waits := !e.opts.SingleUser
	for _, i := range e.idle {
		if waits || i.spilled() {
			err = errors.Join(err, i.close())
		} else {
			go i.close()
		}
	}
	for _, p := range e.planners {
		if waits {
			err = errors.Join(err, p.DB.Close())
		} else {
			go p.DB.Close()
		}
	}
	e.idle = nil
	e.planners = nil
	return err
}

// takePlanner takes the most recently used idle planner. It returns nil if no planner is idle.
func (e *Engine) takePlanner() (p *Planner) {
	e.lock.Lock()
	defer e.lock.Unlock()
	if last := len(e.planners) - 1; last >= 0 {
		p = e.planners[last]
		e.planners = e.planners[:last]
	}
	return p
}

// keepPlanner keeps a planner for reuse. The planner must have no tables. If enough planners are idle already,
// keepPlanner closes its instance instead.
func (e *Engine) keepPlanner(p *Planner) error {
	e.lock.Lock()
	defer e.lock.Unlock()
	if len(e.planners) == maxPlanners {
		return p.DB.Close()
	}
	e.planners = append(e.planners, p)
	return nil
}

// use calls f with an instance. If f fails, the instance is closed, so that the next batch starts clean.
func (e *Engine) use(ctx context.Context, k kind, a *processor.Attempt, f func(*instance) error) error {
	i, err := e.get(ctx, k, a)
	if err != nil {
		return err
	}
	if i.options.KeepFooters {
		maps.Copy(i.footers, k.files)
	}
	if err = f(i); err != nil || i.unloadClosed() != nil {
		i.close()
		i = nil
	}
	e.put(i)
	return err
}

// get returns an idle instance that meets the needs of k and of the attempt. If there is none, it opens a new
// instance.
func (e *Engine) get(ctx context.Context, k kind, a *processor.Attempt) (i *instance, err error) {
	if i, err = e.take(k, a); i == nil && err == nil {
		i, err = e.open(ctx, k, a)
	}
	if err != nil {
		e.put(nil)
	}
	return i, err
}

func (e *Engine) take(k kind, a *processor.Attempt) (*instance, error) {
	e.lock.Lock()
	defer e.lock.Unlock()
	e.inUse++
	e.most = max(e.most, e.inUse)
	found := -1
	for at, i := range slices.Backward(e.idle) {
		if i.serves(k, a) && (found < 0 || i.ready(k) && !e.idle[found].ready(k)) {
			found = at
		}
	}
	if found < 0 || len(e.idle) < e.opts.Idle && !e.idle[found].ready(k) {
		// A new instance is needed. An attempt with several threads may use all of the worker's memory, so close
		// the idle instances first.
		if a.Threads > 1 {
			return nil, e.closeIdle()
		}
		return nil, nil
	}
	i := e.idle[found]
	e.idle = slices.Delete(e.idle, found, found+1)
	i.job = a.JobID
	return i, nil
}

// put returns an instance to the engine after use. The instance is nil if it was closed. put may close the
// instance that has been idle longest.
func (e *Engine) put(i *instance) {
	e.lock.Lock()
	defer e.lock.Unlock()
	e.inUse--
	if i == nil {
		return
	}
	e.idle = append(e.idle, i)
	if len(e.idle) > max(e.most, e.opts.Idle) {
		e.idle[0].close()
		e.idle = slices.Delete(e.idle, 0, 1)
	}
}

// closeStep records that a step is closed, and frees the step's tables. When the last step closes, it also closes
// the instances that have spilled to disk. The other instances are kept for the duration restAfter, in case
// another job arrives.
func (e *Engine) closeStep() error {
	e.lock.Lock()
	defer e.lock.Unlock()
	// This engine belongs to one stream and serves no other job, so close all instances now.
	e.steps--
	if e.steps == 0 && e.opts.Idle > 0 {
		return e.closeIdle()
	}
	var err error
	e.idle = slices.DeleteFunc(e.idle, func(i *instance) bool {
		closes := e.steps == 0 && i.spilled() || i.unloadClosed() != nil
		if closes {
			err = errors.Join(err, i.close())
		}
		return closes
	})
	if e.steps == 0 && len(e.idle) > 0 {
		e.rest = time.AfterFunc(restAfter, e.sleep)
	}
	return err
}

// restAfter is how long instances are kept while no step is open.
const restAfter = 5 * time.Second

// sleep closes the idle instances, unless a step has opened since.
func (e *Engine) sleep() {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.steps == 0 {
		_ = e.closeIdle() // leftover temporary files are removed with the worker's folder
	}
}

func (e *Engine) closeIdle() error {
	errs := make([]error, len(e.idle))
	var closing sync.WaitGroup
	for at, i := range e.idle {
		closing.Go(func() { errs[at] = i.close() })
	}
	closing.Wait()
	e.idle = nil
	e.most = e.inUse
	return errors.Join(errs...)
}
