package ledger

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// Two options hold back a finite job: --start-after holds back its planning, so that the job reads its input as it is at
// that time, and --delay holds back each batch that reads the input, except the first. Both work by granting no lease
// until a certain time, so a waiting job is in no queue and holds no slot, and workers need not know about either
// option. Retries and speculative attempts pass the same gate, but later stages and commits don't.
//
// Grants are not logged, so a new leader assumes that its predecessor has only just granted a lease.

// batchDelay returns the least time between two leases of the stage, or 0 if there is none.
func (s *stage) batchDelay() model.Duration {
	if !s.readsJobInput {
		return 0
	}
	return s.job.Settings.BatchDelay.AsDuration()
}

// delayEndsAt returns when the job's delay allows the next batch that reads the input, or 0 if it always does.
func (j *job) delayEndsAt() model.Time {
	if j.Settings.BatchDelay == nil || j.lastInputLeaseAt == 0 {
		return 0
	}
	return j.lastInputLeaseAt.Add(j.Settings.BatchDelay.AsDuration())
}

// isDelayRunning reports whether the job's delay forbids another lease of a stage now.
func (l *Ledger) isDelayRunning(stage *stage) bool {
	return stage.readsJobInput && l.now < stage.job.delayEndsAt()
}

// checkStartTime returns why it is too early for another lease of a stage, or placement.OK.
func (l *Ledger) checkStartTime(stage *stage) placement.Reason {
	job := stage.job
	listsInput := stage.role == rolePlan && !job.PlanOnly
	switch {
	case (listsInput || stage.readsSource()) && l.now < job.StartsAt():
		return placement.Reason{Kind: placement.AwaitsStartTime, TimeLeft: job.StartsAt().Sub(l.now)}
	case l.isDelayRunning(stage) && l.hasLeasableBatch(stage):
		return placement.Reason{Kind: placement.AwaitsDelay, TimeLeft: job.delayEndsAt().Sub(l.now)}
	}
	return placement.Reason{}
}

// beginDelay records that a batch that reads the job's input is leased now.
func (l *Ledger) beginDelay(job *job) {
	job.lastInputLeaseAt = l.now
	l.requeueJobAfterDelay(job)
}

// requeueJobAfterDelay sets a timer for the end of the job's current delay.
func (l *Ledger) requeueJobAfterDelay(job *job) {
	if at := job.delayEndsAt(); at > l.now {
		l.setJobTimer(job, at, l.handleDelayEnded)
	}
}

func (l *Ledger) handleDelayEnded(job *job) {
	l.requeueJob(job)
	l.notifyJobChanged(job.ID) // unless a worker takes the next batch, the job now counts as waiting
}

// leasesUsableUnderDelay returns how many leases of a stage its delay can keep busy. That is the duration of a batch
// divided by the delay. Before the duration is known, the number grows by one whenever a batch is due.
func (s *stage) leasesUsableUnderDelay(activity stageActivity, at model.Time) float64 {
	delay := s.batchDelay()
	if delay == 0 {
		return math.Inf(1)
	}

	runningOrDue := len(activity.runningLeases)
	if at >= s.job.delayEndsAt() {
		runningOrDue++
	}
	return max(float64(runningOrDue), float64(s.meanBatchDuration())/float64(delay))
}
