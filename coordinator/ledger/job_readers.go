package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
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
