package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file handles the requests with which users control jobs and workers. Each handler first checks the request
// against the state, and returns a ResponseCode if it must be refused. Otherwise it logs a fact, and then updates the
// leader's scheduling state to match. The response is sent only when that fact is durable. A drain is the
// exception: it has no response, and is not logged.

// handleJobSubmitted adds a job and starts it. A submission that repeats an earlier key returns the earlier job.
func (l *Ledger) handleJobSubmitted(e JobSubmitted) *Response {
	if id := l.EarlierJob(&e); id != 0 {
		if l.state.Job(id) == nil {
			return &Response{Code: ResponseJobForgotten, Job: id, AlreadyExisted: true}
		}
		return &Response{Job: id, AlreadyExisted: true}
	}
	if conflictingJob := l.liveJobUsingBookmark(e.Settings); conflictingJob != 0 {
		return &Response{Code: ResponseBookmarkInUse, Job: conflictingJob}
	}
	if code := l.checkSubmissionLimits(&e); code != ResponseOK {
		return &Response{Code: code}
	}

	added := &facts.JobAdded{
		At:             int64(l.now),
		Key:            e.Key,
		IsTemporaryKey: e.IsTemporaryKey,
		Settings:       e.Settings,
		Spec:           e.Spec,
		PlanOnly:       e.PlanOnly,
		Uploads:        e.Uploads,
	}
	// If an unfinished job of the same bookmark can be continued, the new job waits for it; see job_bookmarks.go.
	if e.RetryFirst != nil {
		code := l.handleJobRetried(*e.RetryFirst)
		if code == ResponseOK {
			added.Settings = model.ShallowCopy(e.Settings)
			added.Settings.ContinuedJob = uint64(e.RetryFirst.Job)
		}
	}
	l.logFact(added)
	l.pruneSubmissionKeys()

	job := l.startJob(l.state.Job(l.state.LastJobID))
	job.firstStepResourceNeeds = e.FirstStepNeeds
	job.shape = e.Shape
	l.notifyJobChanged(job.ID)
	return &Response{Job: job.ID}
}

// EarlierJob returns the job, possibly forgotten, that a submission repeats. It returns 0 if the submission is new.
func (l *Ledger) EarlierJob(e *JobSubmitted) model.JobID {
	if k := l.state.SubmissionKey(e.Settings.User, e.Key); e.Key != "" && k != nil {
		return k.Job
	}
	// MaxSubmissionKeys may have dropped the key of a job whose result is still held.
	if held := l.state.HeldResult(e.Settings.User, e.Key); held != nil && held.RequestHash == e.Settings.RequestHash {
		return model.JobID(held.Job)
	}
	return 0
}

func (l *Ledger) handleJobCancelled(e JobCancelled) ResponseCode {
	durableJob, job := l.state.Job(e.Job), l.liveJobs[e.Job]
	switch {
	case durableJob == nil:
		return ResponseJobNotFound
	case durableJob.Phase == state.PhaseCancelled:
		return ResponseOK // a repeated request succeeds too
	case job == nil:
		return ResponseJobEnded
	case job.isMovingOutputIntoPlace():
		return ResponseMovingFiles
	}
	l.endJob(job, state.PhaseCancelled, &facts.JobFailure{Class: model.ClassCancelled, Reason: e.Reason})
	return ResponseOK
}

func (l *Ledger) handleJobPaused(e JobPaused) ResponseCode {
	job := l.liveJobs[e.Job]
	switch {
	case l.state.Job(e.Job) == nil:
		return ResponseJobNotFound
	case job == nil:
		return ResponseJobEnded
	}
	l.logFact(&facts.PauseSet{Job: uint64(e.Job), Paused: e.Paused, At: int64(l.now)})
	if driver := job.oldestOpenStage().driverLease(); driver != nil && e.Paused {
		l.recallLease(driver, "the job is paused") // a running driver then writes its checkpoint early
	}
	job.history.ResetMeanDelay()
	l.requeueJob(job)
	l.notifyJobChanged(e.Job)
	return ResponseOK
}

func (l *Ledger) handleJobRemoved(e JobRemoved) ResponseCode {
	job := l.state.Job(e.Job)
	switch {
	case job == nil:
		return ResponseJobNotFound
	case !job.Phase.HasEnded():
		return ResponseJobRunning
	}
	if l.hasHeldResult(job) {
		l.logFact(&facts.HeldResultsDropped{Job: uint64(job.ID)})
	}
	l.forgetJob(job)
	return ResponseOK
}

// handleJobRetried makes an ended job live again, with the changes of the request's revision, if it has one.
func (l *Ledger) handleJobRetried(e JobRetried) ResponseCode {
	job := l.state.Job(e.Job)
	switch {
	case job == nil:
		return ResponseJobNotFound
	case !job.Phase.HasEnded():
		return ResponseJobRunning
	case !job.CanBeRetried():
		return ResponseNothingToRetry
	case job.SupersededBy != 0:
		return ResponseJobSuperseded
	case l.liveJobUsingBookmark(job.Settings) != 0:
		return ResponseBookmarkInUse
	case e.Revision != nil && !l.hasMemoryForRevisedJob(job, e.Revision):
		return ResponseMemoryFull
	case !l.hasLiveJobCapacity(job.Settings.User):
		return ResponseLimitReached
	}

	// Reopening can pin the job and replace its stages, so look at these before the fact is applied.
	l.adjustPrunableJobCount(job, -1)
	oldStages := job.Stages
	l.logFact(&facts.JobReopened{
		At: int64(l.now), Job: uint64(e.Job), Revision: e.Revision, DiscardFailedRetry: e.DiscardFailedRetry,
		RequestId: e.RequestID, RequestHash: e.RequestHash,
	})
	if job.Phase == state.PhasePlanning { // the job starts from the beginning
		l.dropOutputsOfStages(oldStages)
	}

	delete(l.bottlenecksByJob, job.ID)
	l.startJob(job)
	l.notifyJobChanged(e.Job)
	return ResponseOK
}

// MaxGroupCordons limits the number of cordons on hosts and labels, which are all checked whenever a worker attaches.
const MaxGroupCordons = 1_000

func (l *Ledger) handleWorkersCordoned(e WorkersCordoned) ResponseCode {
	newGroups := slices.DeleteFunc(slices.Clone(e.Groups), l.state.HasGroupCordon)
	hasTooManyNames := len(l.state.CordonedWorkers)+len(e.Workers) > l.cfg.MaxCordonedWorkers
	hasTooManyGroups := len(l.state.GroupCordons)+len(newGroups) > MaxGroupCordons
	if e.Cordoned && (hasTooManyNames || hasTooManyGroups) {
		return ResponseLimitReached
	}

	set := &facts.CordonSet{Groups: e.Groups, Cordoned: e.Cordoned}
	for _, id := range e.Workers {
		set.Workers = append(set.Workers, string(id))
	}
	l.logFact(set)

	for _, worker := range l.fleet.All() {
		if isCordoned := l.state.IsCordoned(worker.ID, worker.Host, worker.Labels); isCordoned != worker.IsCordoned {
			l.fleet.SetCordoned(worker, isCordoned)
			l.notifyWorkerChanged(worker)
			l.markWorkerForLeaseOffer(worker)
		}
	}
	l.recheckAllEligibility()
	return ResponseOK
}

func (l *Ledger) handleWorkerDrainRequested(e WorkerDrainRequested) {
	for _, id := range e.Workers {
		worker := l.fleet.Get(id)
		if worker == nil || !worker.IsAttached {
			continue
		}
		// A later request can only shorten a drain, as on the worker.
		if deadline := l.now.Add(e.Timeout); worker.DrainDeadline == 0 || deadline < worker.DrainDeadline {
			worker.DrainDeadline = deadline
		}
		l.drainWorker(worker)
	}
}

// PauseAllFacts returns one fact for each unfinished job, which pauses the job at the given wall-clock time. It is
// meant for the state of a restored backup, which has no leader yet.
func PauseAllFacts(s *state.State, wall model.Time) (pauses []state.Fact) {
	at := termStartTime(s, wall)
	for _, job := range s.Jobs {
		if !job.Phase.HasEnded() {
			pauses = append(pauses, &facts.PauseSet{Job: uint64(job.ID), Paused: true, At: int64(at)})
		}
	}
	return pauses
}
