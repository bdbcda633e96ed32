package sim

import (
	"cmp"
	"encoding/binary"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file simulates a client, which takes one job through these steps:
//
//  1. submitJob repeats the submission until it is accepted. The submission key makes that idempotent.
//  2. handleSubmitResponse schedules the job's uploads, and any cancellation or pause.
//  3. pollJob reads the result as it becomes durable, until the job has ended (see process_client_reads.go).
//  4. handleJobEnd may retry the job, which leads back to step 3, or remove or resubmit it.

// client submits one job, and repeats every request that gets no response.
type client struct {
	w                  *world
	def                *jobDef
	jobID              model.JobID // 0 until the job is accepted
	isFinished         bool
	hasResubmitted     bool
	jobRetryCount      int
	hasPendingRequest  bool // a request to retry, remove or resubmit the job awaits its response
	resultReadPosition model.Position
	result             []outputChunk
	resultVersion      uint64 // the job's FactCountAtLastReset when the client got its header
	hasResultHeader    bool
	openRead           *resultRead // nil unless a call is open
}

// jobDefForSpec returns the job for an encoded spec.
func (w *world) jobDefForSpec(spec []byte) *jobDef {
	return w.clients[binary.BigEndian.Uint32(spec)].def
}

func (c *client) encodedSpec() []byte {
	return binary.BigEndian.AppendUint32(nil, uint32(c.def.clientIndex))
}

// requestWithRetries sends a request to the leader until a response arrives, and then calls done exactly once.
func (c *client) requestWithRetries(e ledger.Event, done func(ledger.Response)) {
	w := c.w
	answered := false
	if leader := w.activeLeader(); leader != nil && !w.faultOccurs(0.1) {
		leader.scheduleInProcess(w.randDuration(0, w.params.maxNetworkLatency), func() {
			leader.handleClientRequest(e, func(a ledger.Response) {
				if w.faultOccurs(0.1) {
					return // the response is lost
				}
				w.scheduleAfter(w.randDuration(0, w.params.maxNetworkLatency), func() {
					if !answered {
						answered = true
						done(a)
					}
				})
			})
		})
	}

	w.scheduleAfter(w.randDuration(3*time.Second, 10*time.Second), func() {
		if !answered {
			answered = true
			c.requestWithRetries(e, done)
		}
	})
}

func (c *client) submitJob() {
	e := ledger.JobSubmitted{
		Key: c.def.submissionKey, Settings: model.ShallowCopy(c.def.settings), Spec: c.encodedSpec(), PlanOnly: c.def.planOnly,
		WaitsForJob: c.waitsForJob(),
	}
	if c.hasUploads() {
		e.Uploads = c.encodedSpec()
	}
	if old := c.w.checker.durableState.Job(c.jobToReplace()); old != nil {
		e.Settings.ReplacedJob = uint64(old.ID)
		e.Settings.WriterJob = cmp.Or(old.Settings.WriterJob, uint64(old.ID))
	}
	e.Shape = c.def.shape
	c.requestWithRetries(e, c.handleSubmitResponse)
}

// jobToReplace returns the job that this client's job replaces, or 0. Only a serial job (a stream) replaces another:
// it takes over from the newest serial job of another client.
func (c *client) jobToReplace() (old model.JobID) {
	for _, o := range c.w.clients {
		if o != c && o.def.plan.Stages[0].Cut.GetSerial() && c.def.plan.Stages[0].Cut.GetSerial() {
			old = max(old, o.jobID)
		}
	}
	return old
}

// hasUploads reports whether the job waits for uploads.
func (c *client) hasUploads() bool { return c.def.clientIndex%4 == 3 }

// completeUploads reports that the job's uploads are complete, which starts the job. If the spec is too large for the
// log, it first writes the spec to the store, as the coordinator does.
func (c *client) completeUploads() {
	if c.def.settings.SpecOverflow != nil {
		c.w.store.outputs[storedSpecObjectName(c.jobID, c.def)] = c.encodedSpec()
	}
	c.requestWithRetries(ledger.FilesUploaded{Job: c.jobID}, c.checkJobFound)
}

func (c *client) handleSubmitResponse(response ledger.Response) {
	switch response.Code {
	case ledger.ResponseOK:
	case ledger.ResponseTooManyPinnedJobs:
		c.def.settings.Retention = nil
		c.def.settings.AwaitsReader = false
		fallthrough
	case ledger.ResponseLimitReached, ledger.ResponseBookmarkInUse, ledger.ResponseHeldResultsFull:
		c.w.scheduleAfter(c.w.randDuration(time.Second, 5*time.Second), c.submitJob)
		return
	case ledger.ResponseJobForgotten:
		if j := c.w.checker.jobs[response.Job]; j == nil || j.def != c.def || !j.hasEnded {
			c.w.checker.reportViolation("%s is forgotten before its end", c.def.submissionKey)
		}
		c.isFinished = true
		return
	default:
		c.w.checker.reportViolation("the submission of %s is answered with code %d", c.def.submissionKey, response.Code)
	}

	if c.jobID != 0 && c.jobID != response.Job {
		c.w.checker.reportViolation("key %s: got job %d, want job %d", c.def.submissionKey, response.Job, c.jobID)
	}
	c.jobID = response.Job
	if c.hasResubmitted {
		c.isFinished = true
		return
	}

	if c.waitsForJob() && c.w.chance(0.7) { // wait again, or act as if the response had been lost
		c.w.scheduleAfter(c.w.randDuration(0, 3*time.Second), c.submitJob)
		return
	}

	c.w.trace("client %d has job %d", c.def.clientIndex, c.jobID)
	if c.hasUploads() || c.def.settings.SpecOverflow != nil {
		c.w.scheduleAfter(c.w.randDuration(0, 10*time.Second), c.completeUploads)
	}
	if at := c.def.cancelAt; at > 0 {
		c.w.scheduleAfter(at, func() {
			c.requestWithRetries(ledger.JobCancelled{Job: c.jobID, Reason: "enough"}, c.checkJobFound)
		})
	}

	if at := c.def.pauseAt; at > 0 {
		c.w.scheduleAfter(at, func() { c.setJobPaused(true) })
	}
	if c.def.queues != nil {
		c.def.queues.startClients()
		return
	}
	c.pollJob()
}

func (c *client) checkJobFound(response ledger.Response) {
	if response.Code == ledger.ResponseJobNotFound && !c.w.checker.jobs[c.jobID].hasEnded {
		c.w.checker.reportViolation("live job %d is not found", c.jobID)
	}
}

func (c *client) setJobPaused(on bool) {
	c.requestWithRetries(ledger.JobPaused{Job: c.jobID, Paused: on}, func(a ledger.Response) {
		c.checkJobFound(a)
		if on {
			c.w.scheduleAfter(c.w.randDuration(0, 10*time.Second), func() { c.setJobPaused(false) })
		}
	})
}

// handleJobEnd sometimes retries the job, removes it, or submits it again. A repeated submission must change nothing.
// The client doesn't poll until the response arrives, so it makes only one of these requests at a time.
func (c *client) handleJobEnd() {
	c.hasPendingRequest = true
	switch j := c.w.checker.durableState.Job(c.jobID); {
	// A job is retried once, again if it has failed while sending its result, and a second time after a failed retry.
	case j != nil && j.CanBeRetried() &&
		(c.jobRetryCount == 0 || j.IsSendingResult() || j.FailedRetryProgress != nil && c.jobRetryCount == 1) && c.w.chance(0.7):
		c.jobRetryCount++
		c.discardResult()
		if c.w.chance(0.7) {
			c.def.poisonRecords = nil
			c.def.areFailuresFixed = true
		}
		c.retryJob(j)
	case c.w.chance(0.2):
		c.w.checker.jobs[c.jobID].isRemovalRequested = true
		c.requestWithRetries(ledger.JobRemoved{Job: c.jobID}, func(ledger.Response) { c.isFinished = true })
	case c.w.chance(0.3):
		c.hasResubmitted = true
		c.submitJob()
	case c.def.clientIndex%2 == 0:
		// The client counts as finished, so the simulation may end during the slow read.
		c.isFinished = true
		c.holdResultReaderOpen(c.w.now+slowResultReadDuration, nil)
	default:
		c.isFinished = true
	}
}

// retryJob retries the job, often with other limits or new uploads. It sometimes cancels a first retry.
func (c *client) retryJob(j *state.Job) {
	w := c.w
	e := ledger.JobRetried{Job: c.jobID, DiscardFailedRetry: c.w.chance(0.2)}
	if w.chance(0.5) {
		s := proto.CloneOf(j.Settings)
		s.Priority = int32(w.randInt(-1, 1)) * preemptingPriorityGap / 2
		s.Limits.Concurrency = uint32(w.randInt(0, 4))
		s.Limits.Deadline = nil
		s.Limits.RetryBudget = 0
		if w.chance(0.5) && c.def.itemKind != unstoppableBatch {
			s.MaxBad = &facts.BadRecordLimit{MaxRecords: uint64(c.def.recordCount)}
		}
		e.Revision = &facts.JobRevision{
			Settings:      s,
			Spec:          j.EncodedSpec,
			Uploads:       j.EncodedUploads,
			AwaitsUploads: j.AwaitsUploads || w.chance(0.3),
			Retries:       new(cmp.Or(s.MaxAttempts, 4) - 1),
		}
		// A program's default is no retries, so keep the number in the plan.
		if c.def.itemKind != 0 {
			e.Revision.Retries = new(c.def.plan.Stages[0].Calls.GetRetries())
		}
	}

	cancels := c.jobRetryCount == 1 && j.Phase == state.PhaseDone && w.chance(0.4)
	c.requestWithRetries(e, func(ledger.Response) {
		c.hasPendingRequest = false
		w.scheduleAfter(w.randDuration(0, time.Second), c.completeUploads)
		if cancels {
			c.def.cancelAt = w.randDuration(1, 3*time.Second)
			w.scheduleAfter(c.def.cancelAt, func() { c.requestWithRetries(ledger.JobCancelled{Job: c.jobID}, c.checkJobFound) })
		}
	})
}

// slowResultReadDuration is how long a slow client takes to read a result. It exceeds the short retention periods that
// some jobs have.
const slowResultReadDuration = 70 * time.Second

// holdResultReaderOpen keeps a reader of the job's result open until the given time. It reopens the reader at each new
// leader. The parameter open is the leader at which the reader is open now, or nil.
func (c *client) holdResultReaderOpen(until simTime, open *leader) {
	model := c.w.checker.jobs[c.jobID]
	at := c.w.activeLeader()
	if c.w.now >= until {
		model.hasOpenResultReader = false
		if at != nil && at.leader == open {
			at.stepIfLeader(ledger.ReaderClosed{Job: c.jobID})
		}
		return
	}

	if at != nil && at.leader != open {
		open = at.leader
		open.dispatcher.HandleEvent(ledger.ReaderOpened{Job: c.jobID})
		at.whenDurable(func() { model.hasOpenResultReader = c.w.now < until })
	}
	c.w.scheduleAfter(5*time.Second, func() { c.holdResultReaderOpen(until, open) })
}
