package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// A job is created before its client uploads the first file. So every object in the store belongs to a job, and is
// deleted with that job. The job waits as long as uploads keep arriving. After a failover, the timeout for the
// uploads starts over.

func (l *Ledger) fileArriving(e FileArriving) {
	if j := l.jobs[e.Job]; j != nil {
		j.arriving = l.now
	}
}

func (l *Ledger) filesUploaded(e FilesUploaded) AnswerCode {
	if l.state.Job(e.Job) == nil {
		return AnswerNotFound
	}
	if j := l.jobs[e.Job]; j != nil && j.Uploading {
		l.record(&facts.FilesUploaded{Job: uint64(e.Job)})
		l.requeue(j)
		l.notifyJob(e.Job)
	}
	return AnswerOK // a repeated request succeeds too
}

// uploadDue fails a job whose client has uploaded nothing for UploadGone.
func (l *Ledger) uploadDue(j *job) {
	if !j.Uploading {
		return
	}
	if due := j.arriving.Add(l.cfg.UploadGone); due > l.now {
		l.scheduleJob(j, due, l.uploadDue)
		return
	}
	reason := "its client uploaded nothing for " + l.cfg.UploadGone.String() + ", and had not uploaded all files: submit it again"
	l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassInputGone, Reason: reason})
}
