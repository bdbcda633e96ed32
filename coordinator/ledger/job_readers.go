package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A job doesn't expire while a client reads its result, dead letters or logs. The leader counts the open readers
// in memory. The log records only whether a job has any readers, so that the next leader keeps the job until those
// readers have reconnected.

func (l *Ledger) handleReaderOpened(e ReaderOpened) {
	if l.state.Job(e.Job) == nil {
		return
	}
	l.readerCountByJob[e.Job]++
	if l.readerCountByJob[e.Job] == 1 {
		l.logReadingState(e.Job, true)
	}
}

func (l *Ledger) handleReaderClosed(e ReaderClosed) {
	// The job has no registered readers if it was forgotten meanwhile.
	if l.readerCountByJob[e.Job] == 0 {
		return
	}
	l.readerCountByJob[e.Job]--
	if l.readerCountByJob[e.Job] == 0 {
		delete(l.readerCountByJob, e.Job)
		l.logReadingState(e.Job, false)
	}
}

// closeInheritedReaders records that the reads that were open under the previous leader have ended.
func (l *Ledger) closeInheritedReaders() {
	for _, job := range l.state.Jobs {
		if job.HasReaders {
			l.logReadingState(job.ID, false)
		}
	}
}

func (l *Ledger) logReadingState(id model.JobID, hasReaders bool) {
	l.logFact(&facts.HasReadersSet{Job: uint64(id), HasReaders: hasReaders, At: int64(l.now)})
}

// retentionCheckInterval is how often the ledger checks whether an ended job must still be kept for its bookmark or for
// a retry.
const retentionCheckInterval = time.Minute

// defaultJobExpiry returns when an ended job is forgotten if it can't be retried.
func (l *Ledger) defaultJobExpiry(job *state.Job) model.Time {
	return l.jobExpiryWithMinRetention(job, 0)
}

// jobExpiryWithMinRetention returns the expiry of an ended job whose retention is raised to minRetention. The expiry is
// postponed again and again while the job has a reader, is kept for its bookmark, or is a failed stream.
func (l *Ledger) jobExpiryWithMinRetention(job *state.Job, minRetention time.Duration) model.Time {
	retention := l.cfg.JobRetention
	if own := job.Settings.Retention.AsDuration(); own > 0 {
		retention = own
	}
	expiresAt := job.EndedAt.Add(max(retention, minRetention))
	if job.IsRetainedForBookmark() || job.IsStreamAwaitingRetry() {
		return max(expiresAt, l.now.Add(retentionCheckInterval))
	}

	lastReadAt := job.ReadersChangedAt
	if job.HasReaders {
		lastReadAt = l.now
	} else if lastReadAt == 0 { // never read
		return expiresAt
	}
	extendedTo := max(expiresAt, lastReadAt.Add(l.cfg.RetentionAfterRead))
	return min(extendedTo, expiresAt.Add(l.cfg.MaxRetentionExtension))
}
