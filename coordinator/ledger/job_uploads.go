package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A job is created before its client uploads the first file. So every object in the store belongs to a job, and is
// deleted with that job. The job waits as long as uploads keep arriving. After a failover, the timeout for the
// uploads starts over.

func (l *Ledger) fileArriving(e FileArriving) {
	if job := l.jobs[e.Job]; job != nil {
		job.arriving = l.now
	}
}

func (l *Ledger) filesUploaded(e FilesUploaded) AnswerCode {
	if l.state.Job(e.Job) == nil {
		return AnswerNotFound
	}
	if job := l.jobs[e.Job]; job != nil && job.AwaitsUploads {
		l.record(&facts.FilesUploaded{Job: uint64(e.Job)})
		l.requeue(job)
		l.notifyJob(e.Job)
	}
	return AnswerOK // a repeated request succeeds too
}

// uploadDue fails a job whose client has uploaded nothing for UploadGone.
func (l *Ledger) uploadDue(job *job) {
	if !job.AwaitsUploads {
		return
	}
	if due := job.arriving.Add(l.cfg.UploadGone); due > l.now {
		l.scheduleJob(job, due, l.uploadDue)
		return
	}
	reason := "its client uploaded nothing for " + l.cfg.UploadGone.String() + ", and had not uploaded all files: submit it again"
	l.endJob(job, state.PhaseFailed, &facts.Fault{Class: model.ClassInputMissing, Reason: reason})
}
