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

// stageCosts holds what a stage's batches cost on each worker. It is not logged, so a new leader measures it again.
type stageCosts struct {
	byWorker map[model.WorkerID]*batching.CostModel
	latest   batching.CostEstimate // on the worker that finished a batch most recently
}

// on returns the cost on a worker. Until that worker has finished a batch, another worker's cost is the best guess.
func (c *stageCosts) on(worker *workers.Worker) batching.CostEstimate {
	if model := c.byWorker[worker.ID]; model != nil {
		return model.CostEstimate
	}
	return c.latest
}

// learnCost records the timing of a successful batch, if the sizes of the stage's batches follow measurements.
func (l *Ledger) learnCost(stage *stage, lease *lease, o *workpb.Outcome) {
	if !stage.hasRecords() || !stage.plan.GetCut().GetRule().IsLate() {
		return
	}

	timing := stage.timingOf(lease, o)
	if stage.sizedByCalls() {
		timing.RecordCount = o.Counters.GetRecordsIn()
		stage.callPace.RecordBatch(timing)
		if timing.RecordCount == 0 {
			return
		}
	}

	costs := &stage.costs
	model := costs.byWorker[lease.worker.ID]
	if model == nil {
		model = &batching.CostModel{CostEstimate: batching.CostEstimate{FixedSeconds: costs.latest.FixedSeconds}}
		costs.byWorker[lease.worker.ID] = model
	}
	model.RecordBatch(timing, &l.cfg.Sizes)
	costs.latest = model.CostEstimate
}

// timingOf returns a successful batch's timing, without the time for loading code and waiting for a link.
func (s *stage) timingOf(lease *lease, o *workpb.Outcome) batching.BatchTiming {
	seeking := o.Seeking.AsDuration()
	// The wait for the link may overlap the seeking and the loading, so subtract them to avoid counting time twice.
	onLink := max(linkTime(o.LinkWait)-seeking-o.Loading.AsDuration(), 0)
	timing := batching.BatchTiming{
		From: model.Position(o.Range.From), PositionCount: model.Position(o.Range.To - o.Range.From),
		RunTime: workTime(o) - seeking - onLink, SeekTime: seeking, CallWaitTime: o.RetryTime.AsDuration(),
		HandedBackRecords: o.Stop != nil && o.Stop.Failure == nil || o.ReturnedFrom > 0, CallStartWindow: lease.callFor,
		PredatesReset: lease.granted < s.returnedAt,
	}

	if slices.ContainsFunc(s.steps, s.callsPerRecord) {
		timing.CallWaitTime += o.RateWait.AsDuration()
	} else {
		// A single call waits for a single permit, so a smaller batch would wait just as long.
		timing.RunTime -= o.RateWait.AsDuration()
	}

	// Steps report their time multiplied by the slots.
	for i, step := range s.plan.Steps {
		if i < len(o.StepTimes) && jobspec.TimesItsCalls(step) && s.callsPerRecord(step) {
			timing.CallTime = max(timing.CallTime, o.StepTimes[i].AsDuration()/time.Duration(max(lease.slots, 1)))
		}
	}
	return timing
}

// callsPerRecord reports whether the number of calls of a program or function grows with the size of the batch.
// Otherwise, one call receives the whole batch.
func (s *stage) callsPerRecord(step *workpb.Step) bool {
	if python := step.GetPython(); python != nil {
		return !python.Options.GetBatches() || jobspec.CallRecords(python.Options) > 0
	}
	return step.GetCommand().GetEach() || !s.plan.GetCut().GetSeen()
}

// sizingTimeLimit returns the shortest time limit that a batch could exceed by being too large, or 0 if there is none.
func (l *Ledger) sizingTimeLimit(stage *stage) time.Duration {
	limit := l.timeout(&batch{stage: stage, kind: model.KindProcess})
	for _, step := range stage.steps {
		if own := stage.job.limits.OfStep(step).GetTimeout().AsDuration(); own > 0 && !stage.callsPerRecord(step) {
			limit = min(cmp.Or(limit, own), own)
		}
	}
	return limit
}

// addFixedCost adds a stage's fixed cost to the view of its job, if that cost calls for longer batches than the target.
func (l *Ledger) addFixedCost(v *placement.JobView, stage *stage) {
	cost := stage.costs.latest
	isUrgent := stage.sizedByCalls() && stage.callPace.Urgency != batching.UrgencyNone
	if cost.AmortizedSeconds() > l.cfg.Sizes.TargetDuration.Seconds() && !isUrgent && stage.plan.GetCut().GetMaxFiles() != 1 {
		v.FixedCosts = append(v.FixedCosts, placement.FixedCost{Stage: stage.index, PerBatch: time.Duration(cost.FixedSeconds * 1e9)})
	}
}
