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
	latest   batching.Cost // on the worker that finished a batch most recently
}

// on returns the cost on a worker. Until that worker has finished a batch, another worker's cost is the best guess.
func (c *stageCosts) on(worker *workers.Worker) batching.Cost {
	if model := c.byWorker[worker.Worker]; model != nil {
		return model.Cost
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
		timing.Records = o.Counters.GetRecordsIn()
		stage.callPace.Learn(timing)
		if timing.Records == 0 {
			return
		}
	}

	costs := &stage.costs
	model := costs.byWorker[lease.worker.Worker]
	if model == nil {
		model = &batching.CostModel{Cost: batching.Cost{FixedSeconds: costs.latest.FixedSeconds}}
		costs.byWorker[lease.worker.Worker] = model
	}
	model.Learn(timing, &l.cfg.Sizes)
	costs.latest = model.Cost
}

// timingOf returns a successful batch's timing, without the time for loading code and waiting for a link.
func (s *stage) timingOf(lease *lease, o *workpb.Outcome) batching.Timing {
	seeking := o.Seeking.AsDuration()
	// The wait for the link may overlap the seeking and the loading, so subtract them to avoid counting time twice.
	onLink := max(linkTime(o.LinkWait)-seeking-o.Loading.AsDuration(), 0)
	timing := batching.Timing{
		From: model.Position(o.Range.From), Positions: model.Position(o.Range.To - o.Range.From),
		Running: workTime(o) - seeking - onLink, Seeking: seeking, Paused: o.RetryTime.AsDuration(),
		HandedBack: o.Stop != nil && o.Stop.Failure == nil || o.ReturnedFrom > 0, CallFor: lease.callFor,
		Outdated: lease.granted < s.returnedAt,
	}

	if slices.ContainsFunc(s.steps, s.callsPerRecord) {
		timing.Paused += o.RateWait.AsDuration()
	} else {
		// A single call waits for a single permit, so a smaller batch would wait just as long.
		timing.Running -= o.RateWait.AsDuration()
	}

	// Steps report their time multiplied by the slots.
	for i, step := range s.plan.Steps {
		if i < len(o.StepTimes) && jobspec.TimesItsCalls(step) && s.callsPerRecord(step) {
			timing.InCalls = max(timing.InCalls, o.StepTimes[i].AsDuration()/time.Duration(max(lease.slots, 1)))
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
func (l *Ledger) addFixedCost(v *placement.Job, stage *stage) {
	cost := stage.costs.latest
	isUrgent := stage.sizedByCalls() && stage.callPace.Urgency != batching.NoUrgency
	if cost.AmortizedSeconds() > l.cfg.Sizes.Target.Seconds() && !isUrgent && stage.plan.GetCut().GetMaxFiles() != 1 {
		v.FixedCosts = append(v.FixedCosts, placement.FixedCost{Stage: stage.index, PerBatch: time.Duration(cost.FixedSeconds * 1e9)})
	}
}
