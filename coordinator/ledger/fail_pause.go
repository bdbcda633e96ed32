package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// stagePause holds a stage back during an outage (fail_breaker.go) or while a disk is full (fail_full_disk.go). After a
// backoff, one batch runs as a trial, and its failure costs no attempt. Any success resets the pause to its zero value.
type stagePause struct {
	trigger        placement.Reason
	nextTrialAt    model.Time
	trialOverdueAt model.Time // the other batches don't wait longer for a running trial, because it may hang
	deadline       model.Time // when the job fails unless a batch has succeeded, or Never
}

// pauseStage starts a pause, or replaces the current one.
func (l *Ledger) pauseStage(stage *stage, trigger placement.Reason, backoff time.Duration, deadline model.Time) {
	stage.pause.trigger = trigger
	stage.pause.nextTrialAt = l.now.Add(backoff)
	stage.pause.deadline = deadline
	l.setJobTimer(stage.job, stage.pause.nextTrialAt, l.failOrRequeueJob)
}

// awaitTrial makes a paused stage's other batches wait for a trial that starts at the given time.
func (l *Ledger) awaitTrial(stage *stage, startsAt model.Time) {
	stage.pause.trialOverdueAt = startsAt.Add(l.cfg.NoProgressTimeout)
	l.setJobTimer(stage.job, stage.pause.trialOverdueAt, l.failOrRequeueJob)
}

// checkPause returns the pause's trigger if the stage must get no lease now, and placement.OK otherwise.
func (l *Ledger) checkPause(stage *stage) placement.Reason {
	pause := &stage.pause
	trialRuns := l.now < pause.trialOverdueAt && stage.leasedBatchCount() > 0
	if l.now >= pause.nextTrialAt && !trialRuns {
		return placement.Reason{}
	}

	reason := pause.trigger
	if reason.Kind == placement.BreakerOpen {
		reason.TimeLeft = max(pause.nextTrialAt.Sub(l.now), 0)
	} else if pause.deadline != model.Never {
		reason.TimeLeft = max(pause.deadline.Sub(l.now), time.Second)
	}
	return reason
}
