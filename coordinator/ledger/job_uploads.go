package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A job is created before its client uploads the first file. So every object in the store belongs to a job, and is
// deleted with that job. The job waits as long as uploads keep arriving. After a failover, the timeout for the
// uploads starts over.

func (l *Ledger) handleUploadProgressed(e UploadProgressed) {
	if job := l.liveJobs[e.Job]; job != nil {
		job.lastUploadAt = l.now
	}
}

func (l *Ledger) handleFilesUploaded(e FilesUploaded) ResponseCode {
	if l.state.Job(e.Job) == nil {
		return ResponseJobNotFound
	}
	if job := l.liveJobs[e.Job]; job != nil && job.AwaitsUploads {
		l.logFact(&facts.FilesUploaded{Job: uint64(e.Job)})
		l.requeueJob(job)
		l.notifyJobChanged(e.Job)
	}
	return ResponseOK // a repeated request succeeds too
}

// failJobIfUploadStalled fails a job whose client has uploaded nothing for UploadIdleTimeout.
func (l *Ledger) failJobIfUploadStalled(job *job) {
	if !job.AwaitsUploads {
		return
	}
	if due := job.lastUploadAt.Add(l.cfg.UploadIdleTimeout); due > l.now {
		l.setJobTimer(job, due, l.failJobIfUploadStalled)
		return
	}
	reason := "its client uploaded nothing for " + l.cfg.UploadIdleTimeout.String() + ", and had not uploaded all files: submit it again"
	l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassInputMissing, Reason: reason})
}
