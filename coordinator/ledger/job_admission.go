package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// The coordinator keeps every job in memory, so it limits the number of jobs and the size of their definitions. Each
// limit is shared fairly (see model.FairShareAllows), so that one user can't use it up and lock the others out.

// checkSubmissionLimits checks whether a new job would exceed the limit on the number of jobs, or the limit on their
// memory.
func (l *Ledger) checkSubmissionLimits(e *JobSubmitted) ResponseCode {
	user := e.Settings.User
	if !l.hasLiveJobCapacity(user) {
		return ResponseLimitReached
	}
	usage := &l.jobMemory
	if l.isPinned(&state.Job{Settings: e.Settings}) &&
		!model.FairShareAllows(usage.pinnedJobsByUser[user], usage.totalPinnedJobs, 1, int64(l.cfg.MaxLiveJobs)) {
		return ResponseTooManyPinnedJobs
	}
	if !l.hasMemoryCapacity(user, submissionBytes(e.Settings, e.Spec, e.Uploads)) {
		return ResponseMemoryFull
	}
	if e.WaitsForJob && !l.canHoldResult(user, maxHeldResultMemoryBytes) {
		return ResponseHeldResultsFull
	}
	return ResponseOK
}

// hasLiveJobCapacity reports whether a user may have one more live job.
func (l *Ledger) hasLiveJobCapacity(user string) bool {
	own := 0
	if u := l.usersByName[user]; u != nil {
		own = u.liveJobCount
	}
	return model.FairShareAllows(int64(own), int64(len(l.liveJobs)), 1, int64(l.cfg.MaxLiveJobs))
}

// hasMemoryCapacity reports whether a user's job definitions may grow by the given number of bytes.
func (l *Ledger) hasMemoryCapacity(user string, addedBytes int64) bool {
	usage, limit := &l.jobMemory, l.cfg.MaxJobMemoryBytes
	totalBytes := usage.totalSubmissionBytes + min(usage.totalPlanBytes, limit/2)
	return model.FairShareAllows(usage.submissionBytesByUser[user], totalBytes, addedBytes, limit)
}

// hasMemoryForRevisedJob reports whether the job's user has enough memory left for the changes that a retry makes.
func (l *Ledger) hasMemoryForRevisedJob(job *state.Job, r *facts.JobRevision) bool {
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

// jobMemoryUsage estimates the memory that jobs use, per user and in total. All plans together count for at most half
// of MaxJobMemoryBytes, because users can't control the size of a plan.
//
// The totals are updated after each fact, so that admitting a job never has to visit the other jobs.
type jobMemoryUsage struct {
	chargesByJob                         map[model.JobID]jobMemoryCharge
	submissionBytesByUser                map[string]int64
	totalSubmissionBytes, totalPlanBytes int64

	// These fields count the jobs that have their own retention or an unread result, per user and in total.
	pinnedJobsByUser map[string]int64
	totalPinnedJobs  int64
}

// jobMemoryCharge is what one job contributes to a jobMemoryUsage.
type jobMemoryCharge struct {
	user                       string
	submissionBytes, planBytes int64
	isPinned                   bool
}

func newJobMemoryUsage() jobMemoryUsage {
	return jobMemoryUsage{
		chargesByJob:          map[model.JobID]jobMemoryCharge{},
		submissionBytesByUser: map[string]int64{},
		pinnedJobsByUser:      map[string]int64{},
	}
}

// recountJob replaces a job's charge by its current one. A job that doesn't exist has none.
func (u *jobMemoryUsage) recountJob(s *state.State, id model.JobID) {
	previous := u.chargesByJob[id]
	job := s.Job(id)
	if job == nil {
		delete(u.chargesByJob, id)
		u.adjustTotals(previous, -1)
		return
	}

	current := jobMemoryCharge{
		user:            job.Settings.User,
		submissionBytes: submissionBytes(job.Settings, job.EncodedSpec, job.EncodedUploads) + job.StreamMemoryBytes(),
		planBytes:       job.PlanMemoryBytes(),
		isPinned:        hasRetentionOrUnreadResult(job),
	}
	if last := s.LastCommit(job); last != nil {
		current.submissionBytes += int64(len(last.Head) + len(last.Base))
	}
	if current != previous {
		u.chargesByJob[id] = current
		u.adjustTotals(previous, -1)
		u.adjustTotals(current, 1)
	}
}

// adjustTotals adds a charge to the totals if sign is 1, and subtracts it if sign is -1.
func (u *jobMemoryUsage) adjustTotals(c jobMemoryCharge, sign int64) {
	u.totalSubmissionBytes += sign * c.submissionBytes
	u.totalPlanBytes += sign * c.planBytes
	addToUserTotal(u.submissionBytesByUser, c.user, sign*c.submissionBytes)
	if c.isPinned {
		u.totalPinnedJobs += sign
		addToUserTotal(u.pinnedJobsByUser, c.user, sign)
	}
}

// addToUserTotal changes a user's total, and keeps no entry for 0.
func addToUserTotal(totals map[string]int64, user string, delta int64) {
	if total := totals[user] + delta; total != 0 {
		totals[user] = total
	} else {
		delete(totals, user)
	}
}
