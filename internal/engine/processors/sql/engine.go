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

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/excerpt"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/uploads"
)

// Engine holds the DuckDB instances of a worker. They pass from planning to batches and from stage to
// stage, since starting one takes longer than a small query. It is safe for use by several goroutines.
type Engine struct {
	opts     Options
	excerpts excerpt.Disk
	// The copies of broadcast tables have these budgets.
	sharedMemory, sharedDisk budget

	lock   sync.Mutex
	spares []spare
	idle   []*instance // the one used last at the end
	inUse  int
	most   int // in use at one time
	steps  int // that are open
	rest   *time.Timer
}

// spare waits for an unlocked instance to start.
type spare func() (*duckdb.DB, error)

// maxSpares is how many unlocked instances are kept: one for planning, and one that starts meanwhile.
const maxSpares = 2

// NewEngine makes an engine without an instance.
func NewEngine(o Options) *Engine {
	return &Engine{
		opts: o, excerpts: excerpt.Disk{Parent: o.TempDir, MaxBytes: o.MaxTempBytes},
		sharedMemory: budget{limit: o.SharedBytes}, sharedDisk: budget{limit: cmp.Or(o.MaxTempBytes, math.MaxInt64)},
	}
}

// Warm starts an instance in the background, unless the engine has one.
func (e *Engine) Warm() {
	e.lock.Lock()
	defer e.lock.Unlock()
	if len(e.spares)+len(e.idle)+e.inUse == 0 {
		opened := sync.OnceValues(duckdb.Open)
		go opened()
		e.spares = append(e.spares, opened)
	}
}

// Planner starts a planner, which leaves its instance to the batches.
func (e *Engine) Planner() (*Planner, error) {
	db, err := e.takeSpare()
	if err != nil {
		return nil, err
	}
	return &Planner{DB: db, engine: e}, nil
}

// Step returns the step for a query over the table `batch`. Its Run may be called from several
// goroutines. Uploaded returns the job's uploads, and may be nil.
func (e *Engine) Step(step *pb.SqlStep, uploaded func(context.Context) *uploads.Files) processor.Step {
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

// Close frees what the engine keeps. No planner and no step may be open. It waits only for the instances
// that have files, since the process usually exits next.
func (e *Engine) Close() (err error) {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.rest != nil {
		e.rest.Stop()
	}
	for _, i := range e.idle {
		if i.spilled() {
			err = errors.Join(err, i.close())
		} else {
			go i.close()
		}
	}
	for _, spare := range e.spares {
		go func() {
			if db, err := spare(); err == nil {
				db.Close()
			}
		}()
	}
	e.idle, e.spares = nil, nil
	return err
}

// takeSpare returns the latest spare instance, or a new one.
func (e *Engine) takeSpare() (*duckdb.DB, error) {
	next := spare(duckdb.Open)
	e.lock.Lock()
	if last := len(e.spares) - 1; last >= 0 {
		next, e.spares = e.spares[last], e.spares[:last]
	}
	e.lock.Unlock()
	return next()
}

// keepSpare keeps an instance that isn't locked. It closes it if there are enough.
func (e *Engine) keepSpare(db *duckdb.DB) error {
	e.lock.Lock()
	defer e.lock.Unlock()
	if len(e.spares) == maxSpares {
		return db.Close()
	}
	e.spares = append(e.spares, func() (*duckdb.DB, error) { return db, nil })
	return nil
}

// use calls f with an instance. An instance that fails is closed, so that the next batch starts clean.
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

// get returns an idle instance that serves the kind and the attempt, or a new one.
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
		if a.Threads > 1 { // the attempt may use all the worker's memory
			return nil, e.closeIdle()
		}
		return nil, nil
	}
	i := e.idle[found]
	e.idle = slices.Delete(e.idle, found, found+1)
	i.job = a.JobID
	return i, nil
}

// put ends the use of an instance, which is nil if it was closed. It may close the one that was idle
// longest.
func (e *Engine) put(i *instance) {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.inUse--; i == nil {
		return
	}
	if e.idle = append(e.idle, i); len(e.idle) > max(e.most, e.opts.Idle) {
		e.idle[0].close()
		e.idle = slices.Delete(e.idle, 0, 1)
	}
}

// closeStep notes that a step is closed, and frees its tables. After the last step, instances that have
// spilled are closed at once. The others wait for the next job for restAfter.
func (e *Engine) closeStep() error {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.steps--; e.steps == 0 && e.opts.Idle > 0 { // a stream's own engine serves no other job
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

// restAfter is how long instances are kept without a step.
const restAfter = 5 * time.Second

// sleep closes the idle instances, unless a step has opened since.
func (e *Engine) sleep() {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.steps == 0 {
		_ = e.closeIdle() // temporary files that stay go with the worker's folder
	}
}

func (e *Engine) closeIdle() error {
	errs := make([]error, len(e.idle))
	var closing sync.WaitGroup
	for at, i := range e.idle {
		closing.Go(func() { errs[at] = i.close() })
	}
	closing.Wait()
	e.idle, e.most = nil, e.inUse
	return errors.Join(errs...)
}
