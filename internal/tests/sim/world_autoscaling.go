package sim

import (
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/worker/session"
)

// This file covers workers that come and go: those that must exit at a known time, as when a Slurm allocation ends, and
// the demand that the ledger reports to an autoscaler.

// drawExitDeadline draws the time at which a new process's allocation ends; 0 means never. Allocations end only in
// clusters with drains, and only while faults are still injected.
func (k *worker) drawExitDeadline() session.Time {
	if k.w.params.drainInterval == 0 || k.w.inProcessWorker != nil || !k.w.faultOccurs(0.5) {
		return 0
	}
	life := session.FinalDrainLeadTime + k.w.randDuration(0, 15*time.Second)
	if k.w.now+life > k.w.params.faultsEndAt {
		return 0
	}
	return k.clock().Add(life)
}

// checkBatchFitsBeforeShutdown checks that a granted batch fits into the time that its worker has left, judging by the
// expected duration of batches. A worker that has only just started is exempt.
func (ck *checker) checkBatchFitsBeforeShutdown(l *leader, g ledger.Grant) {
	// A worker counts as fresh while it has 90% of its lifetime left.
	w, _ := l.ledger.WorkerView(g.Worker, 0)
	r := model.RangeFromProto(g.Lease.Range)
	left := w.ScheduledShutdownAt.Sub(l.ledger.Now())
	fresh := w.ScheduledLifetime > 0 && left >= w.ScheduledLifetime/10*9
	stream := l.ledger.State().Job(r.Job).StagePlan(r.Stage).GetCut().GetSerial()
	if w.ScheduledShutdownAt == 0 || fresh || stream {
		return
	}

	for _, x := range l.ledger.JobLeaseViews(r.Job, math.MaxInt, 0) {
		if x.Fence == model.FenceFromProto(g.Lease.Fence) && x.Kind == model.KindProcess && x.ExpectedDuration > left {
			ck.reportViolation("%s has %v left, and gets a batch of %v", g.Worker, left, x.ExpectedDuration)
		}
	}
}

// checkAutoscalingDemand checks the ledger's demand for autoscaling. The ledger must want workers if and only if it
// wants slots. It may want slots only while a job is live.
func (ck *checker) checkAutoscalingDemand(l *leader) {
	slots, workers := l.ledger.WantedSlotsAndWorkers(nil, 0)
	live := slices.ContainsFunc(l.ledger.State().Jobs, func(j *state.Job) bool { return !j.Phase.HasEnded() })
	if (slots > 0) != (workers > 0) || slots != 0 && !live {
		ck.reportViolation("%s wants %d slots on %d workers; live jobs: %v", l.name, slots, workers, live)
	}
}
