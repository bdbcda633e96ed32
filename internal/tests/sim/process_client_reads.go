package sim

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// This file simulates a client's ReadResult calls. A call stays with the leader at which it was opened, even if that
// leader is deposed meanwhile. Its first step proves leadership, and the later steps wait only for their facts. If the
// call breaks, the client opens a new one, which skips the outputs that the client has.

// resultRead is one open call.
type resultRead struct {
	leader *leader
	cursor *state.ResultCursor // nil until the result can be sent
	// wasLeaderDeposed means that the log already had a later term when the call was opened.
	wasLeaderDeposed bool
	isProven         bool    // the first step has been answered
	awaitsStepSince  simTime // when the unanswered step began; 0 if there is none
}

// readStepTimeout is how long a client waits for a step before it gives up the call.
const readStepTimeout = 5 * time.Second

// followsJob reports whether the client reads a kept result while the job runs.
func (c *client) followsJob() bool { return c.def.clientIndex%3 != 1 }

// pollJob advances the client's read until the job has ended.
func (c *client) pollJob() {
	if r := c.openRead; r != nil {
		hasEnded := !r.leader.isAlive || r.leader.coordinator.leader != r.leader
		hasTimedOut := r.awaitsStepSince > 0 && c.w.now > r.awaitsStepSince+readStepTimeout
		if hasEnded || hasTimedOut || r.leader.isFrozen || c.w.faultOccurs(0.1) {
			c.openRead = nil
		}
	}
	if c.openRead == nil && !c.hasPendingRequest {
		c.openResultRead()
	}
	if r := c.openRead; r != nil && r.awaitsStepSince == 0 {
		c.takeNextSegment(r)
	}

	if !c.isFinished {
		c.w.scheduleAfter(c.w.randDuration(100*time.Millisecond, 3*time.Second), c.pollJob)
	}
}

// openResultRead opens a call at the first coordinator that believes that it leads.
func (c *client) openResultRead() {
	for _, at := range c.w.coordinators {
		if at.isAlive && !at.isFrozen && at.leader != nil {
			c.openRead = &resultRead{leader: at.leader, wasLeaderDeposed: at.leader.term < c.w.checker.durableState.CurrentTerm()}
			return
		}
	}
}

// awaitStep calls reply when a step of a call may be answered, unless the client has given up the call by then.
func (c *client) awaitStep(r *resultRead, reply func()) {
	wait := r.leader.dispatcher.WhenDurable
	if r.isProven {
		wait = r.leader.dispatcher.WhenFactsDurable
	}

	r.awaitsStepSince = c.w.now
	wait(r.leader.pace.trackReply(func() {
		if r.wasLeaderDeposed {
			c.w.checker.reportViolation("%s answers a new call, although it was deposed", r.leader.name)
		}
		r.isProven = true
		r.awaitsStepSince = 0
		// The reply is a new event, because a deferred order must not call the dispatcher.
		c.w.scheduleAfter(0, func() {
			if c.openRead == r && !c.isFinished {
				reply()
			}
		})
	}))
	r.leader.flushToLog()
}

// takeNextSegment takes the parts of the result that are ready, and receives them once the step is answered.
func (c *client) takeNextSegment(r *resultRead) {
	j := r.leader.ledger.State().Job(c.jobID)
	if j == nil {
		c.awaitStep(r, func() { c.w.checker.checkForgottenJobEnded(c) })
		return
	}
	version := j.FactCountAtLastReset
	if c.hasResultHeader && version != c.resultVersion {
		c.awaitStep(r, c.handleResultChanged)
		return
	}
	if j.Settings.ReadOnce && j.ResultReadPosition < c.resultReadPosition {
		// Repeat the report of how far the client has read, because an earlier leader may have lost it.
		r.leader.stepIfLeader(ledger.ResultConsumed{Job: c.jobID, To: c.resultReadPosition})
	}

	var parts []state.ResultPart
	canSend := j.CanSendResult(c.followsJob())
	if canSend {
		if r.cursor == nil {
			r.cursor = new(j.NewResultCursor(int64(len(c.result))))
		}
		parts = r.cursor.TakeParts(j.ResultStage(), len(j.ResultStage().DoneRanges.List))
	}

	hasEnded := j.Phase.HasEnded()
	stage := j.ResultStageIndex()
	c.awaitStep(r, func() {
		if canSend {
			c.hasResultHeader = true
			c.resultVersion = version
			if !c.receiveParts(parts, stage, hasEnded) {
				c.openRead = nil // another leader has deleted an object, so read again
				return
			}
		}
		if hasEnded {
			c.finishRead(r, version)
		}
	})
}

// receiveParts adds the new outputs of parts to the client's result. It returns false if an object is missing.
func (c *client) receiveParts(parts []state.ResultPart, stage int, hasEnded bool) bool {
	for _, part := range parts {
		chunks, exists := c.w.store.readChunks(part.Output)
		if !exists {
			return false
		}
		c.result = append(c.result, chunks[part.OutputsToSkip:]...)
		c.resultReadPosition = max(c.resultReadPosition, part.To)
	}
	if len(parts) == 0 {
		return true
	}

	if !hasEnded {
		c.w.recordEvent("read during job")
		if c.w.checker.jobs[c.jobID].needsWorkerLocalOutputs() {
			c.w.checker.reportViolation("a client gets rows of job %d, which still needs its shuffle servers", c.jobID)
		}
	}
	c.w.checker.checkReceivedOutputs(c, stage)
	return true
}

// finishRead checks the whole result, and tells the leader that the job's outcome was read.
func (c *client) finishRead(r *resultRead, version uint64) {
	c.openRead = nil
	if j := c.w.checker.durableState.Job(c.jobID); j != nil && j.FactCountAtLastReset != version {
		return // another client has retried the job meanwhile
	}
	c.w.checker.checkClientResult(c)
	c.w.checker.jobs[c.jobID].hasOutcomeBeenRead = true
	if r.leader.isAlive && !r.leader.isFrozen {
		r.leader.stepIfLeader(ledger.ReaderOpened{Job: c.jobID})
		r.leader.stepIfLeader(ledger.ReaderClosed{Job: c.jobID, HasReadOutcome: true})
	}
	c.handleJobEnd()
}

// handleResultChanged starts the read again. Only a retry may change a result whose header was sent, for example the
// retry with which a later job of the same bookmark continues this one.
func (c *client) handleResultChanged() {
	if j := c.w.checker.durableState.Job(c.jobID); j != nil && j.LastRetriedAt == 0 {
		c.w.checker.reportViolation("the result of job %d has changed under its reader, without a retry", c.jobID)
	}
	c.discardResult()
}

func (c *client) discardResult() {
	c.openRead = nil
	c.hasResultHeader = false
	c.resultReadPosition = 0
	c.result = nil
}
