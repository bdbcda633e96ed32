package sim

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file simulates submissions that wait for their jobs, and checks the results that are held for them. A wait may
// last longer than its client's patience, so a job often has several waiting calls, whose responses are all lost but
// for the last.

// maxSubmissionWait is the longest time for which a submission waits.
const maxSubmissionWait = 12 * time.Second

// submissionWait is a call that waits at one leader.
type submissionWait struct {
	submission ledger.JobSubmitted
	reply      func()
	// wasLeaderDeposed means that the log already had a later term when the call arrived.
	wasLeaderDeposed bool
}

// waitsForJob reports whether the client's submissions wait. As in the real coordinator, they do so only for a job that
// can end without another call.
func (c *client) waitsForJob() bool {
	s := c.def.settings
	return c.def.prefersToWait() && !c.hasUploads() && s.SpecOverflow == nil && !s.ReadOnce && !s.IsStream
}

// prefersToWait selects the jobs whose submissions wait if they can.
func (d *jobDef) prefersToWait() bool { return d.settings.AwaitsReader && d.clientIndex%3 != 0 }

// hasOnlyInlineOutputs reports whether a job's small outputs never go to the store, so that its result can be held.
func (d *jobDef) hasOnlyInlineOutputs() bool { return d.prefersToWait() && d.recordCount%4 != 0 }

// beginSubmissionWait makes an accepted submission wait. It doesn't wait for the log first.
func (l *leader) beginSubmissionWait(e ledger.JobSubmitted, response ledger.Response, reply func(ledger.Response)) {
	id := response.Job
	wait := &submissionWait{
		submission:       e,
		wasLeaderDeposed: l.term < l.w.checker.durableState.CurrentTerm(),
		reply: func() {
			l.w.checker.checkAcceptedJobIsDurable(response)
			reply(response)
		},
	}
	l.submissionWaitsByJob[id] = append(l.submissionWaitsByJob[id], wait)
	l.stepIfLeader(ledger.SubmissionWaitBegan{Job: id, User: e.Settings.User, Key: e.Key})

	l.scheduleInProcess(l.w.randDuration(0, maxSubmissionWait), func() {
		if l.leader != l || !slices.Contains(l.submissionWaitsByJob[id], wait) {
			return
		}
		if job := l.ledger.State().Job(id); job == nil || job.Phase.HasEnded() {
			l.w.checker.reportViolation("a submission still waits for job %d, which has ended", id)
		}
		l.stepIfLeader(ledger.SubmissionWaitAbandoned{Job: id}) // a timer of this step may still answer the call
		if i := slices.Index(l.submissionWaitsByJob[id], wait); l.leader == l && i >= 0 {
			l.submissionWaitsByJob[id] = slices.Delete(l.submissionWaitsByJob[id], i, i+1)
			l.whenDurable(wait.reply)
		}
	})
}

// answerWaitingSubmissions carries out the ledger's order of that name.
func (l *leader) answerWaitingSubmissions(o ledger.AnswerWaitingSubmissions) {
	ck, waits := l.w.checker, l.submissionWaitsByJob[o.Job]
	delete(l.submissionWaitsByJob, o.Job)
	if len(waits) == 0 {
		ck.reportViolation("%s answers a submission of job %d, but none waits", l.name, o.Job)
		return
	}

	e := waits[0].submission
	if held := l.ledger.State().HeldResult(e.Settings.User, e.Key); held.GetJob() == uint64(o.Job) && o.Result != held {
		ck.reportViolation("a submission of job %d does not get the result that is held for it", o.Job)
	}
	if o.Result != nil && l.ledger.State().Job(o.Job) == nil {
		l.w.recordEvent("held result of a forgotten job")
	}

	l.dispatcher.WhenDurable(func() {
		if j := ck.jobs[o.Job]; o.Result != nil && (j == nil || !j.wasResultHeld) {
			ck.reportViolation("the result of job %d is sent before it is held in the log", o.Job)
		}
		for _, wait := range waits {
			if wait.wasLeaderDeposed {
				ck.reportViolation("%s answers a new submission, although it was deposed", l.name)
			}
			wait.reply()
		}
	})
}

// checkResultHeld checks that a durable copy is the whole result of a job that has succeeded.
func (ck *checker) checkResultHeld(f *facts.ResultHeld) {
	id := model.JobID(f.Job)
	job, j := ck.durableState.Job(id), ck.jobs[id]
	j.wasResultHeld = true
	j.hasOutcomeBeenRead = true
	if !j.hasSucceeded || job.HasBadRecords() || job.Failure != nil {
		ck.reportViolation("job %d has not succeeded, but its submission gets a result", id)
		return
	}

	t := &j.stages[job.ResultStageIndex()-1]
	if got, want := decodeChunks(f.Frames), t.outputsInRange(0, t.positionCount); !slices.Equal(got, want) {
		ck.reportViolation("the held result of job %d is %v, want %v", id, got, want)
	}
}

// checkHeldResultExpiry checks that a step has dropped only results whose time is over, or whose job it has removed, and
// that it has kept none for much longer. The argument before lists the results that were held before the step.
func (ck *checker) checkHeldResultExpiry(l *leader, before []*facts.ResultHeld, e ledger.Event) {
	const maxExpiryDelay = time.Second
	for _, result := range before {
		heldFor := l.ledger.Now().Sub(max(model.Time(result.At), l.termStartedAt))
		isHeld := slices.Contains(l.ledger.State().HeldResults, result)
		removal, isRemoval := e.(ledger.JobRemoved)
		switch holdTime := ck.w.params.ledger.ResultHoldTime; {
		case isRemoval && uint64(removal.Job) == result.Job:
		case !isHeld && heldFor < holdTime:
			ck.reportViolation("the result of job %d is held for only %v", result.Job, heldFor)
		case isHeld && heldFor > holdTime+maxExpiryDelay:
			ck.reportViolation("the result of job %d is still held after %v", result.Job, heldFor)
		}
	}
}
