package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file handles the requests with which users control jobs and workers. Each handler first checks the request
// against the state, and returns a ResponseCode if it must be refused. Otherwise it logs a fact, and then updates the
// leader's scheduling state to match. The response is sent only when that fact is durable.

// handleJobSubmitted adds a job and starts it. A submission that repeats an earlier key returns the earlier job.
func (l *Ledger) handleJobSubmitted(e JobSubmitted) *Response {
	if k := l.state.SubmissionKey(e.Settings.User, e.Key); e.Key != "" && k != nil {
		if l.state.Job(k.Job) == nil {
			return &Response{Code: ResponseJobForgotten, Job: k.Job, AlreadyExisted: true}
		}
		return &Response{Job: k.Job, AlreadyExisted: true}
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
	job.firstStepNeeds = e.FirstStepNeeds
	l.jobMemory.adjustForJob(job.Job, 1)
	l.notifyJobChanged(job.ID)
	return &Response{Job: job.ID}
}

// checkSubmissionLimits checks whether a new job would exceed the limit on the number of jobs, or the limit on their
// memory.
func (l *Ledger) checkSubmissionLimits(e *JobSubmitted) ResponseCode {
	user := e.Settings.User
	if !l.hasLiveJobCapacity(user) {
		return ResponseLimitReached
	}

	l.recountJobMemoryIfDue()
	usage := &l.jobMemory
	if l.isPinned(e.Settings) && !model.FairShareAllows(usage.pinnedJobsByUser[user], usage.totalPinnedJobs, 1, int64(l.cfg.MaxLiveJobs)) {
		return ResponseTooManyPinnedJobs
	}
	if !l.hasMemoryCapacity(user, submissionBytes(e.Settings, e.Spec, e.Uploads)) {
		return ResponseMemoryFull
	}
	return ResponseOK
}

// hasMemoryCapacity reports whether a user's job definitions may grow by the given number of bytes.
func (l *Ledger) hasMemoryCapacity(user string, addedBytes int64) bool {
	usage, limit := &l.jobMemory, l.cfg.MaxJobMemoryBytes
	totalBytes := usage.totalSubmissionBytes + min(usage.totalPlanBytes, limit/2)
	return model.FairShareAllows(usage.submissionBytesByUser[user], totalBytes, addedBytes, limit)
}

// hasMemoryForRevision reports whether the job's user has enough memory left for the changes that a retry makes.
func (l *Ledger) hasMemoryForRevision(job *state.Job, r *facts.JobRevision) bool {
	addedBytes := submissionBytes(r.Settings, r.Spec, r.Uploads) - submissionBytes(job.Settings, job.EncodedSpec, job.EncodedUploads)
	return addedBytes <= 0 || l.hasMemoryCapacity(job.Settings.User, addedBytes)
}

// submissionBytes returns the memory that a user is charged for a submission.
func submissionBytes(s *facts.JobSettings, spec, uploads []byte) int64 {
	n := int64(len(spec) + len(uploads))
	if s.SpecOverflow != nil {
		n += s.SpecOverflow.StageBytes
	}
	for _, secret := range s.FormerSecrets {
		n += int64(len(secret))
	}
	return n
}

// hasLiveJobCapacity reports whether a user may have one more live job.
func (l *Ledger) hasLiveJobCapacity(user string) bool {
	own := 0
	if u := l.usersByName[user]; u != nil {
		own = u.liveJobCount
	}
	return model.FairShareAllows(int64(own), int64(len(l.liveJobs)), 1, int64(l.cfg.MaxLiveJobs))
}

// jobMemoryUsage estimates the memory that jobs use, per user and in total. All plans together count for at most half
// of MaxJobMemoryBytes, because users can't control the size of a plan.
type jobMemoryUsage struct {
	submissionBytesByUser                map[string]int64
	totalSubmissionBytes, totalPlanBytes int64
	nextRecountAt                        model.Time

	// These fields count the jobs that set their own retention, per user and in total.
	pinnedJobsByUser map[string]int64
	totalPinnedJobs  int64
}

func newJobMemoryUsage(nextRecountAt model.Time) jobMemoryUsage {
	return jobMemoryUsage{submissionBytesByUser: map[string]int64{}, pinnedJobsByUser: map[string]int64{}, nextRecountAt: nextRecountAt}
}

// minJobScanInterval is the shortest interval between two scans of all jobs. Such a scan recounts the jobs' memory, or
// expires jobs.
const minJobScanInterval = 100 * time.Millisecond

func (l *Ledger) recountJobMemoryIfDue() {
	if l.now < l.jobMemory.nextRecountAt {
		return
	}
	l.jobMemory = newJobMemoryUsage(l.now.Add(minJobScanInterval))
	for _, job := range l.state.Jobs {
		l.jobMemory.adjustForJob(job, 1)
	}
}

// adjustForJob adds a job's memory to the totals if sign is 1, and subtracts it if sign is -1.
func (u *jobMemoryUsage) adjustForJob(job *state.Job, sign int64) {
	submitted := sign * submissionBytes(job.Settings, job.EncodedSpec, job.EncodedUploads)
	u.submissionBytesByUser[job.Settings.User] += submitted
	u.totalSubmissionBytes += submitted
	u.totalPlanBytes += sign * job.PlanMemoryBytes()
	if job.Settings.Retention.AsDuration() > 0 {
		u.pinnedJobsByUser[job.Settings.User] += sign
		u.totalPinnedJobs += sign
	}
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
	case job.isMovingFiles():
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
	l.requeueJob(job)
	l.notifyJobChanged(e.Job)
	return ResponseOK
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

func (l *Ledger) handleJobRemoved(e JobRemoved) ResponseCode {
	job := l.state.Job(e.Job)
	switch {
	case job == nil:
		return ResponseJobNotFound
	case !job.Phase.HasEnded():
		return ResponseJobRunning
	}

	l.forgetJob(job)
	return ResponseOK
}

// handleJobRetried makes an ended job live again, with the changes of the request's revision, if it has one.
func (l *Ledger) handleJobRetried(e JobRetried) ResponseCode {
	l.recountJobMemoryIfDue()
	job := l.state.Job(e.Job)
	switch {
	case job == nil:
		return ResponseJobNotFound
	case !job.Phase.HasEnded():
		return ResponseJobRunning
	case !job.CanReopen():
		return ResponseNothingToRetry
	case job.SupersededBy != 0:
		return ResponseJobSuperseded
	case l.liveJobUsingBookmark(job.Settings) != 0:
		return ResponseBookmarkInUse
	case e.Revision != nil && !l.hasMemoryForRevision(job, e.Revision):
		return ResponseMemoryFull
	case !l.hasLiveJobCapacity(job.Settings.User):
		return ResponseLimitReached
	}

	// Reopening can change the job's size and replace its stages, so look at both before the fact is applied.
	l.jobMemory.adjustForJob(job, -1)
	oldStages := job.Stages
	l.logFact(&facts.JobReopened{
		At:                 int64(l.now),
		Job:                uint64(e.Job),
		Revision:           e.Revision,
		DiscardFailedRetry: e.DiscardFailedRetry,
		RequestId:          e.RequestID,
		RequestHash:        e.RequestHash,
	})
	if job.Phase == state.PhasePlanning { // the job starts from the beginning
		l.dropOutputsOfStages(oldStages)
	}
	l.jobMemory.adjustForJob(job, 1)

	l.adjustPrunableCount(job, -1)
	delete(l.bottlenecksByJob, job.ID)
	l.startJob(job)
	l.notifyJobChanged(e.Job)
	return ResponseOK
}

// forgetJob removes an ended job from the state. This is announced once it is durable.
func (l *Ledger) forgetJob(job *state.Job) {
	l.jobMemory.adjustForJob(job, -1)
	l.adjustPrunableCount(job, -1)
	delete(l.readerCountByJob, job.ID)
	delete(l.bottlenecksByJob, job.ID)
	l.dropJobHistory(job.ID)
	l.logFact(&facts.JobForgotten{At: int64(l.now), Job: uint64(job.ID)})
	l.emitWhenDurable(AnnounceJobForgotten{job.ID})
}

// scheduleJobExpiry schedules a call to forgetExpiredJobs at the given time, unless an earlier call is already
// scheduled.
func (l *Ledger) scheduleJobExpiry(when model.Time) {
	if when < l.nextJobExpiryAt {
		l.nextJobExpiryAt = when
		l.setTimer(when, l.forgetExpiredJobs)
	}
}

// forgetExpiredJobs forgets expired jobs and keys.
func (l *Ledger) forgetExpiredJobs() {
	if l.now < l.nextJobExpiryAt {
		return
	}
	l.nextJobExpiryAt = model.Never

	next := model.Never
	var overdue []*state.Job // past their default expiry, but kept for a retry
	for _, job := range slices.Clone(l.state.Jobs) {
		if !job.Phase.HasEnded() {
			continue
		}
		switch defaultExpiry, expiresAt := l.defaultJobExpiry(job), l.jobExpiresAt(job); {
		case defaultExpiry > l.now:
			next = min(next, max(defaultExpiry, l.now.Add(minJobScanInterval)))
		case expiresAt > l.now:
			overdue = append(overdue, job)
			next = min(next, l.now.Add(retentionCheckInterval))
		default:
			l.forgetJob(job)
		}
	}

	l.evictOverdueJobs(overdue)
	l.scheduleJobExpiry(min(next, l.expireSubmissionKeys()))
}

// isPinned reports whether a job has set its own retention, which exempts it from the limit MaxEndedJobs. In a local
// run (InProcessWorker), no job is pinned, because its store needs only the latest job.
func (l *Ledger) isPinned(s *facts.JobSettings) bool {
	return s.Retention.AsDuration() > 0 && !l.cfg.InProcessWorker
}

// adjustPrunableCount counts an ended job toward MaxEndedJobs if delta is 1, and subtracts it if delta is -1.
func (l *Ledger) adjustPrunableCount(job *state.Job, delta int) {
	if !l.isPinned(job.Settings) {
		l.prunableJobCount += delta
	}
}

// pruneEndedJobs forgets ended jobs when there are more than MaxEndedJobs. It starts with the user who has the most
// ended jobs, so that one user can't push out another user's results. Among a user's jobs, it picks the job that was
// least recently run or read.
//
// Jobs that are being read are neither counted nor pruned; the shell limits their number. Failed streams and jobs
// that are kept for bookmarks are counted as if they belonged to a separate user. So their user's later jobs don't
// push them out. The other jobs that can be retried are a third such user.
func (l *Ledger) pruneEndedJobs() {
	if l.prunableJobCount <= l.cfg.MaxEndedJobs {
		return
	}

	type retentionBucket struct {
		user                   string
		isAwaited, isRetriable bool
	}
	jobsByBucket := map[retentionBucket][]*state.Job{}
	var buckets []retentionBucket // in a deterministic order, unlike the map's keys
	jobCount := 0
	for _, job := range l.state.Jobs {
		if !job.Phase.HasEnded() || l.isPinned(job.Settings) || job.HasReaders {
			continue
		}
		bucket := retentionBucket{
			user:        job.Settings.User,
			isAwaited:   job.IsRetainedForBookmark() || job.IsStreamAwaitingRetry(),
			isRetriable: isKeptForRetry(job),
		}
		if len(jobsByBucket[bucket]) == 0 {
			buckets = append(buckets, bucket)
		}
		jobsByBucket[bucket] = append(jobsByBucket[bucket], job)
		jobCount++
	}

	byLastUse := func(a, b *state.Job) int {
		return cmp.Compare(max(a.EndedAt, a.ReadersChangedAt), max(b.EndedAt, b.ReadersChangedAt))
	}
	for _, jobs := range jobsByBucket {
		slices.SortStableFunc(jobs, byLastUse)
	}

	bySize := func(a, b retentionBucket) int { return cmp.Compare(len(jobsByBucket[a]), len(jobsByBucket[b])) }
	keepCount := l.cfg.MaxEndedJobs - l.cfg.MaxEndedJobs/pruneHeadroomDivisor
	for range jobCount - keepCount {
		largest := slices.MaxFunc(buckets, bySize)
		l.forgetJob(jobsByBucket[largest][0])
		jobsByBucket[largest] = jobsByBucket[largest][1:]
	}
}

// pruneHeadroomDivisor makes pruneEndedJobs and pruneSubmissionKeys remove enough to get a twentieth below their limit,
// so that they rarely have to run.
const pruneHeadroomDivisor = 20

func (l *Ledger) handleWorkersCordoned(e WorkersCordoned) ResponseCode {
	if e.Cordoned && len(l.state.CordonedWorkers)+len(e.Workers) > l.cfg.MaxCordonedWorkers {
		return ResponseLimitReached
	}

	set := &facts.CordonSet{Cordoned: e.Cordoned}
	for _, id := range e.Workers {
		set.Workers = append(set.Workers, string(id))
	}
	l.logFact(set)

	for _, id := range e.Workers {
		if worker := l.fleet.Get(id); worker != nil {
			l.fleet.SetCordoned(worker, e.Cordoned)
			l.notifyWorkerChanged(worker)
			l.wakeWorker(worker)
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
