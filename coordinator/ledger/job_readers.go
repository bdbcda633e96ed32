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

func (l *Ledger) readerOpened(e ReaderOpened) {
	if l.state.Job(e.Job) == nil {
		return
	}
	l.readers[e.Job]++
	if l.readers[e.Job] == 1 {
		l.setReading(e.Job, true)
	}
}

func (l *Ledger) readerClosed(e ReaderClosed) {
	// The job has no registered readers if it was forgotten meanwhile.
	if l.readers[e.Job] == 0 {
		return
	}
	l.readers[e.Job]--
	if l.readers[e.Job] == 0 {
		delete(l.readers, e.Job)
		l.setReading(e.Job, false)
	}
}

// closeOldReaders records that the reads that were open under the previous leader have ended.
func (l *Ledger) closeOldReaders() {
	for _, job := range l.state.Jobs {
		if job.HasReaders {
			l.setReading(job.ID, false)
		}
	}
}

func (l *Ledger) setReading(id model.JobID, reading bool) {
	l.record(&facts.ReadingSet{Job: uint64(id), Reading: reading, At: int64(l.now)})
}

// keptEvery is how often the ledger checks whether an ended job must still be kept for its bookmark or for a retry.
const keptEvery = time.Minute

// usualExpiry returns when an ended job is forgotten if it can't be retried.
func (l *Ledger) usualExpiry(job *state.Job) model.Time { return l.expiryAfter(job, 0) }

// expiryAfter returns the expiry of an ended job whose keep time is raised to atLeast. The expiry is postponed again
// and again while the job has a reader, is kept for its bookmark, or is a failed stream.
func (l *Ledger) expiryAfter(job *state.Job, atLeast time.Duration) model.Time {
	keep := l.cfg.KeepFor
	if own := job.Settings.KeepFor.AsDuration(); own > 0 {
		keep = own
	}
	due := job.EndedAt.Add(max(keep, atLeast))
	lastRead := job.ReadersChangedAt
	switch {
	case job.IsRetainedForBookmark(), job.IsStreamAwaitingRetry():
		return max(due, l.now.Add(keptEvery))
	case job.HasReaders:
		lastRead = l.now
	case lastRead == 0:
		return due
	}
	return min(max(due, lastRead.Add(l.cfg.KeepAfterRead)), due.Add(l.cfg.MaxReadDelay))
}
