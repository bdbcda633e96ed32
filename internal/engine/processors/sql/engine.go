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
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The engine keeps two pools: instances, which run batches, and planners, which only bind queries. A batch takes an
// idle instance that meets its requirements, or opens a new one, and returns it afterwards unless the batch has failed.
// The pool keeps as many idle instances as were ever in use at once, and closes them when no step has been open for
// instanceIdleTimeout.

// Engine holds the DuckDB instances of a worker. Instances are reused across stages and jobs, because starting one
// takes longer than a small query. It is safe for concurrent use.
type Engine struct {
	opts               Options
	remoteParquetCache remoteparquet.DiskCache
	// broadcastMemoryBudget and broadcastDiskBudget limit the total size of the worker's copies of broadcast tables.
	broadcastMemoryBudget, broadcastDiskBudget byteBudget

	lock               sync.Mutex
	idlePlanners       []*Planner  // most recently used last
	idleInstances      []*instance // most recently used last
	instancesInUse     int
	peakInstancesInUse int // the most instances in use at one time
	openStepCount      int // the number of open steps
	idleCloseTimer     *time.Timer
}

// maxIdlePlanners is how many idle planners are kept.
const maxIdlePlanners = 2

// ErrDisabled is the error of an engine with Options.Disabled.
var ErrDisabled = errors.New("this worker runs no SQL: set SQL in its Config")

// NewEngine returns an engine. It doesn't start a DuckDB instance yet.
func NewEngine(o Options) *Engine {
	return &Engine{
		opts:                  o,
		remoteParquetCache:    remoteparquet.DiskCache{TempDir: o.TempDir, MaxBytes: o.MaxTempBytes},
		broadcastMemoryBudget: byteBudget{maxBytes: o.BroadcastCacheBytes},
		broadcastDiskBudget:   byteBudget{maxBytes: cmp.Or(o.MaxTempBytes, math.MaxInt64)},
	}
}

// PrewarmInstance starts an instance in the background, unless the engine already has an instance for batches.
func (e *Engine) PrewarmInstance() {
	e.lock.Lock()
	defer e.lock.Unlock()
	if len(e.idleInstances)+e.instancesInUse == 0 && !e.opts.Disabled {
		duckdb.OpenInBackground()
	}
}

// AcquirePlanner returns an idle planner, or a new one.
func (e *Engine) AcquirePlanner() (*Planner, error) {
	if e.opts.Disabled {
		return nil, ErrDisabled
	}
	if !e.opts.SingleUser {
		defer e.PrewarmInstance() // meanwhile, start a second instance for the job's batches
	}
	if p := e.takeIdlePlanner(); p != nil {
		return p, nil
	}
	return newPlanner(e.opts, e)
}

// NewStep returns the step that runs a query over the table `batch`. The step's Run may be called from several
// goroutines. The `uploaded` argument is a function that returns the job's uploads. It may be nil.
func (e *Engine) NewStep(step *workpb.SqlStep, uploaded func(context.Context) *uploads.JobFiles) processor.Step {
	e.lock.Lock()
	defer e.lock.Unlock()
	e.openStepCount++
	if e.idleCloseTimer != nil {
		e.idleCloseTimer.Stop()
	}

	return &queryStep{
		spec:                step,
		sql:                 wrapWithArrowCasts(strings.TrimRight(step.GetQuery(), "; \t\r\n"), step.GetResult()),
		uploads:             uploaded,
		engine:              e,
		broadcastCache:      &broadcastCache{engine: e, entries: map[broadcastCacheKey]*cachedBroadcast{}},
		remoteParquetFolder: e.remoteParquetCache.NewFolder(),
	}
}

// Close frees the engine's resources. All planners and steps must be closed first. With Options.SingleUser, the
// process exits right afterwards, so Close waits only for the instances that have files on disk.
func (e *Engine) Close() (err error) {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.idleCloseTimer != nil {
		e.idleCloseTimer.Stop()
	}

	waits := !e.opts.SingleUser
	for _, i := range e.idleInstances {
		if waits || i.hasSpilled() {
			err = errors.Join(err, i.close())
		} else {
			go i.close()
		}
	}
	for _, p := range e.idlePlanners {
		if waits {
			err = errors.Join(err, p.DB.Close())
		} else {
			go p.DB.Close()
		}
	}

	e.idleInstances = nil
	e.idlePlanners = nil
	return err
}

// takeIdlePlanner takes the most recently used idle planner. It returns nil if no planner is idle.
func (e *Engine) takeIdlePlanner() (p *Planner) {
	e.lock.Lock()
	defer e.lock.Unlock()
	if last := len(e.idlePlanners) - 1; last >= 0 {
		p = e.idlePlanners[last]
		e.idlePlanners = e.idlePlanners[:last]
	}
	return p
}

// releasePlanner keeps a planner for reuse. The planner must have no tables. If enough planners are idle already,
// releasePlanner closes its instance instead.
func (e *Engine) releasePlanner(p *Planner) error {
	e.lock.Lock()
	defer e.lock.Unlock()
	if len(e.idlePlanners) == maxIdlePlanners {
		return p.DB.Close()
	}
	e.idlePlanners = append(e.idlePlanners, p)
	return nil
}

// withInstance calls f with an instance. If f fails, the instance is closed, so that the next batch starts clean.
func (e *Engine) withInstance(ctx context.Context, needs instanceRequirements, a *processor.Attempt, f func(*instance) error) error {
	i, err := e.acquireInstance(ctx, needs, a)
	if err != nil {
		return err
	}
	if i.options.CacheParquetFooters {
		maps.Copy(i.cachedFooterCtimes, needs.parquetFiles)
	}

	if err = f(i); err != nil || i.dropTablesOfClosedSteps() != nil {
		i.close()
		i = nil
	}
	e.releaseInstance(i)
	return err
}

// acquireInstance returns an idle instance that meets the requirements and suits the attempt. If there is none, it
// opens a new instance.
func (e *Engine) acquireInstance(ctx context.Context, needs instanceRequirements, a *processor.Attempt) (i *instance, err error) {
	if i, err = e.takeIdleInstance(needs, a); i == nil && err == nil {
		i, err = e.newInstance(ctx, needs, a)
	}
	if err != nil {
		e.releaseInstance(nil)
	}
	return i, err
}

// takeIdleInstance removes the best idle instance from the pool, or returns nil if a new one should be opened. In
// either case, it counts an instance as in use, so the caller must call releaseInstance.
func (e *Engine) takeIdleInstance(needs instanceRequirements, a *processor.Attempt) (*instance, error) {
	e.lock.Lock()
	defer e.lock.Unlock()
	e.instancesInUse++
	e.peakInstancesInUse = max(e.peakInstancesInUse, e.instancesInUse)

	// Prefer an instance that already has the right view, and thus a prepared query, and then the most recently used.
	found := -1
	foundHasView := false
	for at, i := range slices.Backward(e.idleInstances) {
		if !i.canRunAttempt(needs, a) {
			continue
		}
		if hasView := i.hasMatchingBatchView(needs); found < 0 || hasView && !foundHasView {
			found = at
			foundHasView = hasView
		}
	}

	// While the pool is below its minimum size, leave each instance to the query that it is prepared for.
	shouldGrowPool := len(e.idleInstances) < e.opts.MinIdleInstances && !foundHasView
	if found < 0 || shouldGrowPool {
		// A new instance is needed. An attempt with several threads may use all of the worker's memory, so close
		// the idle instances first.
		if a.Threads > 1 {
			return nil, e.closeIdleInstances()
		}
		return nil, nil
	}

	i := e.idleInstances[found]
	e.idleInstances = slices.Delete(e.idleInstances, found, found+1)
	i.lastJobID = a.JobID
	return i, nil
}

// releaseInstance returns an instance to the engine after use. The instance is nil if it was closed. releaseInstance
// may close the instance that has been idle longest.
func (e *Engine) releaseInstance(i *instance) {
	e.lock.Lock()
	defer e.lock.Unlock()
	e.instancesInUse--
	if i == nil {
		return
	}

	e.idleInstances = append(e.idleInstances, i)
	if len(e.idleInstances) > max(e.peakInstancesInUse, e.opts.MinIdleInstances) {
		e.idleInstances[0].close()
		e.idleInstances = slices.Delete(e.idleInstances, 0, 1)
	}
}

// closeStep records that a step is closed, and frees the step's tables. When the last step closes, it also closes
// the instances that have spilled to disk. The other instances are kept for the duration instanceIdleTimeout, in case
// another job arrives.
func (e *Engine) closeStep() error {
	e.lock.Lock()
	defer e.lock.Unlock()

	e.openStepCount--
	// An engine with MinIdleInstances belongs to one stream and serves no other job, so close all instances now.
	if e.openStepCount == 0 && e.opts.MinIdleInstances > 0 {
		return e.closeIdleInstances()
	}

	var err error
	e.idleInstances = slices.DeleteFunc(e.idleInstances, func(i *instance) bool {
		closes := e.openStepCount == 0 && i.hasSpilled() || i.dropTablesOfClosedSteps() != nil
		if closes {
			err = errors.Join(err, i.close())
		}
		return closes
	})

	if e.openStepCount == 0 && len(e.idleInstances) > 0 {
		e.idleCloseTimer = time.AfterFunc(instanceIdleTimeout, e.onIdleTimeout)
	}
	return err
}

// instanceIdleTimeout is how long instances are kept while no step is open.
const instanceIdleTimeout = 5 * time.Second

// onIdleTimeout closes the idle instances, unless a step has opened since.
func (e *Engine) onIdleTimeout() {
	e.lock.Lock()
	defer e.lock.Unlock()
	if e.openStepCount == 0 {
		_ = e.closeIdleInstances() // leftover temporary files are removed with the worker's folder
	}
}

func (e *Engine) closeIdleInstances() error {
	errs := make([]error, len(e.idleInstances))
	var closing sync.WaitGroup
	for at, i := range e.idleInstances {
		closing.Go(func() { errs[at] = i.close() })
	}
	closing.Wait()
	e.idleInstances = nil
	e.peakInstancesInUse = e.instancesInUse
	return errors.Join(errs...)
}
