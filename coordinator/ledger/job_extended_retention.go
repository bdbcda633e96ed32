package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// A job is kept for ExtendedJobRetention if it can be retried, because its finished calls may have been costly, or if
// nobody has read its result. After its default expiry, such a job is overdue, and is kept only while memory and the
// store have spare capacity. The longer retention therefore never blocks new jobs for long.
//
// A stream's unconfirmed results are different, because their input may be gone, so that no job can compute them again.
// For such a stream, ExtendedJobRetention is the default retention, and the stream is never overdue.

// pastRetentionMemoryDivisor limits the memory of all overdue jobs to a quarter of MaxJobMemoryBytes. One user may fill
// half of MaxJobMemoryBytes, so every user has room left for new jobs.
const pastRetentionMemoryDivisor = 4

// hasExtendedRetention reports whether ExtendedJobRetention applies to an ended job. A job's own retention has
// precedence, and a job that a bookmark or a stream waits for doesn't expire at all.
func hasExtendedRetention(job *state.Job) bool {
	hasOwnRule := job.Settings.Retention.AsDuration() > 0 || job.RetainsIncrementalDeadLetters() || job.IsStreamAwaitingRetry()
	mayBeRetried := job.CanBeRetried() && job.SupersededBy == 0
	return (mayBeRetried || job.HasUnreadResult()) && !hasOwnRule
}

// jobExpiresAt returns when an ended job will be forgotten, unless it is read again or is evicted.
func (l *Ledger) jobExpiresAt(job *state.Job) model.Time {
	if hasExtendedRetention(job) {
		return l.jobExpiryWithMinRetention(job, l.cfg.ExtendedJobRetention)
	}
	return l.defaultJobExpiry(job)
}

// markStoreFull makes the next check of the overdue jobs free space in the store.
func (l *Ledger) markStoreFull() { l.storeFullUntil = l.now.Add(retentionCheckInterval) }

// evictJobsPastRetention forgets the largest overdue jobs until the others fit in their memory. If the store is full,
// it also forgets the job with the largest outputs. It forgets only one such job, because the store frees the space
// later.
func (l *Ledger) evictJobsPastRetention(overdue []*state.Job) {
	overdue = slices.DeleteFunc(overdue, func(job *state.Job) bool { return job.HasReadingClients })

	if len(overdue) > 0 && l.now <= l.storeFullUntil {
		l.storeFullUntil = 0
		largest := slices.MaxFunc(overdue, func(a, b *state.Job) int { return cmp.Compare(a.StoredBytes(), b.StoredBytes()) })
		l.forgetJob(largest)
		overdue = slices.DeleteFunc(overdue, func(job *state.Job) bool { return job == largest })
	}

	slices.SortStableFunc(overdue, func(a, b *state.Job) int { return cmp.Compare(jobMemoryBytes(a), jobMemoryBytes(b)) })
	bytesLeft := l.cfg.MaxJobMemoryBytes / pastRetentionMemoryDivisor
	for _, job := range overdue {
		bytesLeft -= jobMemoryBytes(job)
		if bytesLeft < 0 {
			l.forgetJob(job)
		}
	}
}

// jobMemoryBytes returns the memory of a job's definition and plan.
func jobMemoryBytes(job *state.Job) int64 {
	return submissionBytes(job.Settings, job.EncodedSpec, job.EncodedUploads) + job.PlanMemoryBytes()
}
