package ledger

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Jobs of one shape (see jobspec.Shape) get the same plan, so only the first of them needs a planning lease. For the
// others, the ledger logs that plan as an ordinary RangeDone fact. Replay and fences therefore don't know about shapes,
// and the workers verify a reused plan like any other.
//
// A plan is reused when a worker is about to receive the planning lease, and not when the job is submitted. A plan ties
// its job to the builds of a function that have the same types, so a backlog that was planned in advance could not run
// after a deployment had changed those types.
//
// The cache is not logged. It is emptied whenever the set of ready workers changes, because a plan depends on the
// planner's build and on the size of the fleet. A shape is also forgotten when one of its jobs fails, in case the plan
// was the cause.

const (
	// maxShapeCacheBytes limits the memory of the cached plans. Each counts with shapeOverheadBytes in addition to its
	// encoded size.
	maxShapeCacheBytes = 16 << 20
	shapeOverheadBytes = 4 << 10
	// maxPlanReusesPerStep keeps a step short. Reusing a plan takes no slot, so a free slot that is too small for the
	// jobs' batches would otherwise plan the whole queue at once. Beyond the limit, the slot gets a planning lease.
	maxPlanReusesPerStep = 100
)

// shapeKey includes the user, so that no job depends on a plan that was made for another user.
type shapeKey struct {
	user  string
	shape jobspec.Shape
}

func (j *job) shapeKey() shapeKey { return shapeKey{j.Settings.User, j.shape} }

// cachedShape is what the ledger has learned from the earlier jobs of a shape.
type cachedShape struct {
	plan *workpb.Plan // shared by the jobs, and never modified
	// batchTime is the duration of the latest batch that covered a job's whole input, or 0 if there was none.
	batchTime model.Duration
}

// shapeCache holds the shapes that the current set of workers has planned.
type shapeCache struct {
	byKey        map[shapeKey]*cachedShape
	bytes        int
	fleetVersion uint64 // the fleet's ReadyWorkersVersion for which byKey is valid
	reusesInStep int
}

// findShape returns what is known about a job's shape, or nil.
func (l *Ledger) findShape(job *job) *cachedShape {
	if job.shape == "" || l.shapes.fleetVersion != l.fleet.ReadyWorkersVersion {
		return nil
	}
	return l.shapes.byKey[job.shapeKey()]
}

// rememberPlan offers the plan that a worker has made for a job to the later jobs of its shape.
func (l *Ledger) rememberPlan(job *job, plan *workpb.Plan) {
	version := l.fleet.ReadyWorkersVersion
	if job.shape == "" || job.RetryNumber() > 0 || job.planningBeganAtVersion != version {
		return
	}
	size := cachedPlanBytes(plan)
	if size > maxShapeCacheBytes {
		return
	}

	// Empty a full cache rather than track what is in use, because that costs each busy shape only one planning lease.
	c := &l.shapes
	c.remove(job.shapeKey())
	if c.fleetVersion != version || c.bytes+size > maxShapeCacheBytes {
		c.byKey = map[shapeKey]*cachedShape{}
		c.bytes = 0
		c.fleetVersion = version
	}
	c.byKey[job.shapeKey()] = &cachedShape{plan: plan}
	c.bytes += size
}

func cachedPlanBytes(plan *workpb.Plan) int { return shapeOverheadBytes + proto.Size(plan) }

func (c *shapeCache) remove(key shapeKey) {
	if shape := c.byKey[key]; shape != nil {
		c.bytes -= cachedPlanBytes(shape.plan)
		delete(c.byKey, key)
	}
}

// forgetShapeIfFailed is called when a job has ended.
func (l *Ledger) forgetShapeIfFailed(job *job) {
	if job.Phase == state.PhaseFailed {
		l.shapes.remove(job.shapeKey())
	}
}

// tryReusePlan is called before any batch is leased to a worker. If the batch would plan a job whose plan is known, it
// completes the batch with that plan, and returns true.
func (l *Ledger) tryReusePlan(batch *batch, worker *workers.Worker) bool {
	stage := batch.stage
	job := stage.job
	if batch.kind != model.KindPlan || job.planningBeganAtVersion != 0 {
		return false
	}
	job.planningBeganAtVersion = l.fleet.ReadyWorkersVersion

	shape := l.findShape(job)
	if shape == nil || l.shapes.reusesInStep == maxPlanReusesPerStep || !hasProcessorsForPlan(worker, shape.plan) {
		return false
	}
	l.shapes.reusesInStep++

	job.waitBeforePlanning = l.now.Sub(job.awaitingLeaseSince)
	job.awaitingLeaseSince = l.now
	job.setDataFolders(shape.plan)
	outcome := &workpb.Outcome{Kind: model.KindPlan, Class: model.ClassDone, Range: batch.inputRange().Proto(), Plan: shape.plan}
	l.logRangeDoneAndAdvanceJob(stage, worker, outcome)
	return true
}

// hasProcessorsForPlan reports whether a worker has the builds that a plan requires. A worker with another build would
// make another plan, and reusing the cached one would leave that worker without work during a rolling upgrade.
func hasProcessorsForPlan(worker *workers.Worker, plan *workpb.Plan) bool {
	isMissing := func(processor string) bool { return !hasProcessor(worker, processor) }
	return !slices.ContainsFunc(plan.Stages, func(s *workpb.StagePlan) bool { return slices.ContainsFunc(s.Requires, isMissing) })
}

// recordShapeBatchTime is called when a batch has succeeded.
func (l *Ledger) recordShapeBatchTime(batch *batch, outcome *workpb.Outcome) {
	if shape := l.findShape(batch.stage.job); shape != nil && batch.stage.readsSource() && batch.coversWholeStageInput() {
		shape.batchTime = max(outcome.Elapsed.AsDuration(), 1)
	}
}

// durationExpectedFromShape estimates the duration of a job's first batch from the earlier jobs of its shape, or returns
// 0. A job of one batch never has a speed of its own, so it could otherwise not be queued at a busy worker, and each slot
// would be idle for a round trip between two jobs. The estimate also applies to the job's planning, which is the step at
// which the worker is offered the job.
func (l *Ledger) durationExpectedFromShape(batch *batch) model.Duration {
	job := batch.stage.job
	shape := l.findShape(job)
	// A batch that must not run twice counts as started while it is queued, so a worker's crash would fail its job.
	if shape == nil || job.hasBeenCharged || batch.isAtMostOnce() {
		return 0
	}
	return shape.batchTime
}
