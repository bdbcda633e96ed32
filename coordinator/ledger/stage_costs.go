package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A batch has a fixed cost, such as opening a file, and a cost for each position. This file extracts the timings from
// which package batching estimates both, for each worker. That cost model sizes the stage's next batches, and also
// predicts how long a batch will take (lease_speed.go).

// stageCosts holds what a stage's batches cost on each worker. It is not logged, so a new leader measures it again.
type stageCosts struct {
	byWorker map[model.WorkerID]*batching.CostModel
	// typical stands in for a worker that has not finished a batch yet. It is the most recent estimate of any worker,
	// except that its speed is an average over all workers.
	typical batching.CostEstimate

	// The remaining fields are moving averages of the times that a CostEstimate leaves out.
	networkSecondsPerPosition float64 // waiting for a network link
	startSecondsPerBatch      float64 // finding the first record, and waiting for the permit of a single call
}

// stageAverageWeight is the weight of the latest batch in the moving averages over all workers.
const stageAverageWeight = 0.3

// costOnWorker returns the cost on a worker. Until that worker has finished a batch, it is the typical cost, adjusted
// for how fast the worker was in other stages.
func (c *stageCosts) costOnWorker(worker *workers.Worker) batching.CostEstimate {
	if costModel := c.byWorker[worker.ID]; costModel != nil {
		return costModel.CostEstimate
	}
	cost := c.typical
	cost.PositionsPerSecond *= worker.RelativeSpeed
	return cost
}

// recordBatchCost records the timing of a successful batch.
func (l *Ledger) recordBatchCost(stage *stage, lease *lease, o *workpb.Outcome) {
	timing := stage.batchTiming(lease, o)
	if stage.isSizedByCallTime() {
		timing.RecordCount = o.Counters.GetRecordsIn()
		stage.callBatchSizer.RecordBatch(timing)
		if timing.RecordCount == 0 {
			return
		}
	}

	costs, worker := &stage.costs, lease.worker
	weight := stageAverageWeight
	if costs.byWorker == nil { // the first measurement replaces any guess
		costs.byWorker = map[model.WorkerID]*batching.CostModel{}
		weight = 1
	}
	costModel := costs.byWorker[worker.ID]
	if costModel == nil {
		costModel = &batching.CostModel{CostEstimate: batching.CostEstimate{FixedSeconds: costs.typical.FixedSeconds}}
		costs.byWorker[worker.ID] = costModel
	}
	if stage.hasRecordBasedPositions() && stage.plan.GetCut().GetRule().IsLate() {
		costModel.RecordBatch(timing, &l.cfg.BatchSizing)
	} else {
		costModel.RecordSpeed(timing)
	}

	average := func(old, latest float64) float64 { return old + weight*(latest-old) }
	meanSpeed := average(costs.typical.PositionsPerSecond, costModel.PositionsPerSecond)
	costs.typical = costModel.CostEstimate
	costs.typical.PositionsPerSecond = meanSpeed
	worker.RelativeSpeed += stageAverageWeight * (costModel.PositionsPerSecond/meanSpeed - worker.RelativeSpeed)

	networkSeconds := networkWaitTime(o.NetworkWait).Seconds() / float64(max(timing.PositionCount, 1))
	costs.networkSecondsPerPosition = average(costs.networkSecondsPerPosition, networkSeconds)
	costs.startSecondsPerBatch = average(costs.startSecondsPerBatch, max(elapsedExcludingOverhead(o)-timing.RunTime, 0).Seconds())
}

// batchTiming returns a successful batch's timing, without the time for loading code and waiting for the network.
func (s *stage) batchTiming(lease *lease, outcome *workpb.Outcome) batching.BatchTiming {
	seeking := outcome.SeekTime.AsDuration()
	// The network wait may overlap the seeking and the loading, so subtract them to avoid counting time twice.
	networkWait := max(networkWaitTime(outcome.NetworkWait)-seeking-outcome.LoadTime.AsDuration(), 0)
	stoppedWithoutFailure := outcome.EarlyStop != nil && outcome.EarlyStop.Failure == nil
	timing := batching.BatchTiming{
		From:                       model.Position(outcome.Range.From),
		PositionCount:              model.Position(outcome.Range.To - outcome.Range.From),
		RunTime:                    elapsedExcludingProcessStart(outcome) - seeking - networkWait,
		SeekTime:                   seeking,
		RateLimitAndRetryTime:      outcome.RetryTime.AsDuration(),
		ReturnedUnprocessedRecords: stoppedWithoutFailure || outcome.ReturnedFrom > 0,
		TimeLimitForNewCalls:       lease.timeLimitForNewCalls,
		PredatesSlowStartReset:     lease.grantedAt < s.recordsReturnedAt,
	}

	if slices.ContainsFunc(s.userSteps, s.callsGrowWithBatch) {
		timing.RateLimitAndRetryTime += outcome.RateWait.AsDuration()
	} else {
		// A single call waits for a single permit, so a smaller batch would wait just as long.
		timing.RunTime -= outcome.RateWait.AsDuration()
	}

	// Steps report their time multiplied by the slots.
	for i, step := range s.plan.GetSteps() {
		if i < len(outcome.StepTimes) && jobspec.HasPerCallTimeout(step) && s.callsGrowWithBatch(step) {
			timing.CallTime = max(timing.CallTime, outcome.StepTimes[i].AsDuration()/time.Duration(max(lease.slots, 1)))
		}
	}
	return timing
}

// callsGrowWithBatch reports whether the number of calls of a program or function grows with the size of the batch.
// Otherwise, one call receives the whole batch.
func (s *stage) callsGrowWithBatch(step *workpb.Step) bool {
	if python := step.GetPython(); python != nil {
		return !python.Options.GetBatches() || jobspec.RecordsPerCall(python.Options) > 0
	}
	return step.GetCommand().GetEach() || !s.plan.GetCut().GetSeen()
}

// timeoutForBatchSizing returns the shortest time limit that a batch could exceed by being too large, or 0 if there is
// none.
func (l *Ledger) timeoutForBatchSizing(stage *stage) time.Duration {
	limit := l.attemptTimeout(&batch{stage: stage, kind: model.KindProcess})
	for _, step := range stage.userSteps {
		stepLimit := stage.job.stepLimits.ForStep(step).GetTimeout().AsDuration()
		if stepLimit > 0 && !stage.callsGrowWithBatch(step) {
			limit = min(cmp.Or(limit, stepLimit), stepLimit)
		}
	}
	return limit
}

// addFixedCostToView adds a stage's fixed cost to the view of its job, if that cost calls for longer batches than the
// target.
func (l *Ledger) addFixedCostToView(view *placement.JobView, stage *stage) {
	cost := stage.costs.typical
	isUrgent := stage.isSizedByCallTime() && stage.callBatchSizer.Urgency != batching.UrgencyNone
	needsLongerBatches := cost.SecondsToAmortizeFixedCost() > l.cfg.BatchSizing.TargetDuration.Seconds()
	if needsLongerBatches && !isUrgent && stage.plan.GetCut().GetMaxFiles() != 1 {
		perBatch := time.Duration(cost.FixedSeconds * float64(time.Second))
		view.FixedBatchCosts = append(view.FixedBatchCosts, placement.FixedBatchCost{Stage: stage.index, PerBatch: perBatch})
	}
}
