package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// An ended job is kept so that clients can read its result or retry it. It is forgotten, and its outputs are deleted,
// in one of two ways:
//
//   - forgetExpiredJobs runs on a timer, and forgets the jobs whose retention has passed. Open readers, a possible
//     retry and unread results (job_extended_retention.go) extend the retention.
//   - pruneEndedJobs runs whenever a job ends, and forgets jobs early if there are more than MaxEndedJobs.
//
// A pinned job is never pruned. A job is pinned if it has set its own retention, or until a client has read its outcome.
// The ledger bounds the pinned jobs by refusing new ones instead (job_admission.go).

// minJobScanInterval is the shortest interval between two searches for expired jobs.
const minJobScanInterval = 100 * time.Millisecond

// retentionCheckInterval is how often the ledger checks whether an ended job must still be kept for its bookmark or for
// a retry.
const retentionCheckInterval = time.Minute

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
	var overdue []*state.Job // past their default expiry, but kept for a retry or a reader
	for _, job := range slices.Clone(l.endedJobs) {
		switch defaultExpiry, expiresAt := l.defaultJobExpiry(job), l.jobExpiresAt(job); {
		case defaultExpiry > l.now:
			next = min(next, max(defaultExpiry, l.now.Add(minJobScanInterval)))
		case expiresAt > l.now:
			// The job's default retention has passed, and it stays only while there is room. Unpin it, so that
			// it no longer counts toward the limit that refuses new jobs.
			if job.AwaitsReader() {
				l.stopAwaitingReader(job, &facts.HasReadersSet{
					HasReadingClients: job.HasReadingClients, At: int64(job.ReadingClientsChangedAt), WasLeftUnread: job.HasUnreadResult(),
				})
			}
			overdue = append(overdue, job)
			next = min(next, l.now.Add(retentionCheckInterval))
		default:
			l.forgetJob(job)
		}
	}

	l.evictJobsPastRetention(overdue)
	l.pruneEndedJobs()
	l.scheduleJobExpiry(min(next, l.expireSubmissionKeys()))
}

// defaultJobExpiry returns when an ended job is forgotten if its retention is not extended.
func (l *Ledger) defaultJobExpiry(job *state.Job) model.Time {
	return l.jobExpiryWithMinRetention(job, 0)
}

// jobExpiryWithMinRetention returns the expiry of an ended job whose retention is raised to minRetention. The expiry is
// postponed indefinitely while the job is kept for its bookmark or is a failed stream. Readers postpone it by at most
// MaxRetentionExtension.
func (l *Ledger) jobExpiryWithMinRetention(job *state.Job, minRetention time.Duration) model.Time {
	retention := l.cfg.JobRetention
	if job.StreamResults.Len() > 0 {
		retention = max(retention, l.cfg.ExtendedJobRetention)
	}
	if own := job.Settings.Retention.AsDuration(); own > 0 {
		retention = own
	}
	expiresAt := job.EndedAt.Add(max(retention, minRetention))
	if job.RetainsIncrementalDeadLetters() || job.IsStreamAwaitingRetry() {
		return max(expiresAt, l.now.Add(retentionCheckInterval))
	}

	lastReadAt := job.ReadingClientsChangedAt
	if job.HasReadingClients {
		lastReadAt = l.now
	} else if lastReadAt == 0 { // never read
		return expiresAt
	}
	extendedTo := max(expiresAt, lastReadAt.Add(l.cfg.RetentionAfterRead))
	return min(extendedTo, expiresAt.Add(l.cfg.MaxRetentionExtension))
}

// pruneEndedJobs forgets ended jobs when there are more than MaxEndedJobs. It starts with the user who has the most
// ended jobs, so that one user can't push out another user's results. Among a user's jobs, it picks the job that was
// least recently run or read.
//
// Jobs that are being read are neither counted nor pruned; the shell limits their number. Failed streams and jobs
// that are kept for bookmarks are counted as if they belonged to a separate user. So their user's later jobs don't
// push them out. The jobs with an extended retention are a third such user, and those with a held result are a fourth.
// A flood of waiting submissions thus doesn't push out a job whose client may still resume ReadResult.
func (l *Ledger) pruneEndedJobs() {
	if l.prunableJobCount <= l.cfg.MaxEndedJobs {
		return
	}

	type retentionBucket struct {
		user                          string
		isAwaited, isExtended, isHeld bool
	}
	jobsByBucket := map[retentionBucket][]*state.Job{}
	var buckets []retentionBucket // in a deterministic order, unlike the map's keys
	jobCount := 0
	for _, job := range l.endedJobs {
		if l.isPinned(job) || job.HasReadingClients {
			continue
		}
		bucket := retentionBucket{
			user:       job.Settings.User,
			isAwaited:  job.RetainsIncrementalDeadLetters() || job.IsStreamAwaitingRetry(),
			isExtended: hasExtendedRetention(job),
			isHeld:     l.hasHeldResult(job),
		}
		if len(jobsByBucket[bucket]) == 0 {
			buckets = append(buckets, bucket)
		}
		jobsByBucket[bucket] = append(jobsByBucket[bucket], job)
		jobCount++
	}

	byLastUse := func(a, b *state.Job) int {
		return cmp.Compare(max(a.EndedAt, a.ReadingClientsChangedAt), max(b.EndedAt, b.ReadingClientsChangedAt))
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

// isPinned reports whether a job is exempt from the limit MaxEndedJobs. In a local run (InProcessWorker), no job is
// exempt, because its store needs only the latest job.
func (l *Ledger) isPinned(job *state.Job) bool {
	return hasRetentionOrUnreadResult(job) && !l.cfg.InProcessWorker
}

func hasRetentionOrUnreadResult(job *state.Job) bool {
	return job.Settings.Retention.AsDuration() > 0 || job.AwaitsReader()
}

// adjustPrunableJobCount counts an ended job toward MaxEndedJobs if delta is 1, and subtracts it if delta is -1.
func (l *Ledger) adjustPrunableJobCount(job *state.Job, delta int) {
	if !l.isPinned(job) {
		l.prunableJobCount += delta
	}
}

// forgetJob removes an ended job from the state. This is announced once it is durable.
func (l *Ledger) forgetJob(job *state.Job) {
	l.adjustPrunableJobCount(job, -1)
	delete(l.readerCountByJob, job.ID)
	delete(l.bottlenecksByJob, job.ID)
	l.dropJobHistory(job.ID)
	l.endedJobs.remove(job.ID)
	l.logFact(&facts.JobForgotten{At: int64(l.now), Job: uint64(job.ID)})
	l.forgottenKeys.add(l.state.SubmissionKeys[job.ID])
	l.emitWhenDurable(AnnounceJobForgotten{job.ID})
}

// A job doesn't expire while a client reads its result, dead letters or logs. The leader counts the open readers
// in memory. The log records only whether a job has any readers, so that the next leader keeps the job until those
// readers have reconnected.

func (l *Ledger) handleReaderOpened(e ReaderOpened) {
	if l.state.Job(e.Job) == nil {
		return
	}
	l.readerCountByJob[e.Job]++
	if l.readerCountByJob[e.Job] == 1 {
		l.logJobHasReaders(e.Job, true)
	}
}

func (l *Ledger) handleReaderClosed(e ReaderClosed) {
	// The job has no registered readers if it was forgotten meanwhile.
	if l.readerCountByJob[e.Job] == 0 {
		return
	}
	l.readerCountByJob[e.Job]--
	hasReaders := l.readerCountByJob[e.Job] > 0
	if !hasReaders {
		delete(l.readerCountByJob, e.Job)
	}

	if job := l.state.Job(e.Job); e.HasReadOutcome && job.Phase.HasEnded() && job.AwaitsReader() {
		l.stopAwaitingReader(job, &facts.HasReadersSet{HasReadingClients: hasReaders, At: int64(l.now)})
		l.pruneEndedJobs()
	} else if !hasReaders {
		l.logJobHasReaders(e.Job, false)
	}
}

// stopAwaitingReader records that an ended job no longer waits for a reader. It completes and logs a fact that says
// whether the job has open readers, and since when.
func (l *Ledger) stopAwaitingReader(job *state.Job, readers *facts.HasReadersSet) {
	readers.Job = uint64(job.ID)
	readers.EndsReaderWait = true
	l.logUnpinningFact(job, readers)
}

// logUnpinningFact logs a fact that may unpin an ended job, and updates the count of prunable jobs.
func (l *Ledger) logUnpinningFact(job *state.Job, f state.Fact) {
	l.adjustPrunableJobCount(job, -1)
	l.logFact(f)
	l.adjustPrunableJobCount(job, 1)
}

// closeReadersFromPreviousTerm records that the reads that were open under the previous leader have ended.
func (l *Ledger) closeReadersFromPreviousTerm() {
	for _, job := range l.state.Jobs {
		if job.HasReadingClients {
			l.logJobHasReaders(job.ID, false)
		}
	}
}

func (l *Ledger) logJobHasReaders(id model.JobID, hasReaders bool) {
	l.logFact(&facts.HasReadersSet{Job: uint64(id), HasReadingClients: hasReaders, At: int64(l.now)})
}
