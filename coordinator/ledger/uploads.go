package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// A job whose client uploads files is there before the first of them: so whatever lies
// in the store belongs to a job, and goes with it. The job waits for as long as its
// client is heard of, which is a lease on it. A new leader grants a new one.

func (l *Ledger) fileArriving(e FileArriving) {
	if j := l.jobs[e.Job]; j != nil {
		j.arriving = l.now
	}
}

func (l *Ledger) filesUploaded(e FilesUploaded) {
	if l.state.Job(e.Job) == nil {
		l.answer(e.Request, AnswerNotFound, e.Job)
		return
	}
	if j := l.jobs[e.Job]; j != nil && j.Uploading {
		l.fact(&state.FilesUploaded{Job: e.Job})
		l.touch(j)
		l.change(e.Job)
	}
	l.answer(e.Request, AnswerOK, e.Job) // also when the client asks again
}

// uploadDue ends a job whose client was not heard of for too long.
func (l *Ledger) uploadDue(id plan.JobID) {
	j := l.jobs[id]
	if j == nil || !j.Uploading {
		return
	}
	if due := j.arriving.Add(l.cfg.UploadGone); due > l.now {
		l.at(due, uploadDue{id})
		return
	}
	reason := "its client uploaded nothing for " + l.cfg.UploadGone.String() + ", and had not uploaded all files: submit it again"
	l.endJob(j, state.PhaseFailed, state.Fault{Class: plan.ClassInputGone, Reason: reason})
}
