package runner

import (
	"context"
	"maps"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
)

// A job on a cluster is continued in two ways: explicitly with Retry, or by a submission that repeats the job's key
// (attachToExistingJob). In both cases the coordinator decides which work runs again. The client sends the current
// code, and avoids emitting program output from before the retry.

// ClusterRetry configures the retry of a job on a cluster.
type ClusterRetry struct {
	// Job is the job's current status.
	Job *pb.Job
	// Request has the user's changes.
	Request *pb.RetryJobRequest
	// SubmissionRecord is the journal that this machine saved when it submitted the job. It lists the job's code files.
	// If it is nil, the retry reads no local file.
	SubmissionRecord *journalpb.Header
	// Wait makes Retry wait for the job, as Watch does.
	Wait bool
}

// IsDoneButUndelivered reports whether the job is done, but its result has never reached the client that waited
// for it.
func (c ClusterRetry) IsDoneButUndelivered() bool {
	isUndelivered := c.SubmissionRecord.GetOutput() != nil && !c.SubmissionRecord.GetComplete()
	return c.Wait && c.Job.GetState() == pb.JobState_JOB_STATE_DONE && isUndelivered
}

// Retry runs the failed or unfinished work of an ended job again.
func Retry(ctx context.Context, client *api.Client, c ClusterRetry, o Options) error {
	r := newJobRun(client, nil, o)
	r.startedAt = time.Now()
	r.submissionRecord = c.SubmissionRecord
	if c.Wait && r.WantProgramOutput {
		r.preRetryLogEntries = fetchLogEntryKeys(ctx, client, c.Job.GetId())
	}

	retry, err := r.sendRetryRequest(ctx, c)
	if err != nil || !c.Wait {
		return r.emitEndEvent(ctx, preferInterruptCause(ctx, err))
	}

	// The retry of an incremental job's failed records adds to the earlier output. Any other retry prints everything.
	if onlyAdds := r.clientCommitsBookmark() && retry.GetRecords() > 0; !onlyAdds {
		r.notifyStdoutReplay()
	}
	err = r.awaitClusterJob(ctx, retry.GetJob())
	r.summarizeRetry(retry)
	r.saveSubmissionRecord(ctx, err == nil)
	return r.emitEndEvent(ctx, err)
}

// sendRetryRequest sends a retry request that includes the current version of the job's code.
func (r *jobRun) sendRetryRequest(ctx context.Context, c ClusterRetry) (*pb.RetryJobResponse, error) {
	if c.IsDoneButUndelivered() {
		return &pb.RetryJobResponse{Job: c.Job}, nil
	}
	if obstacle := c.SubmissionRecord.GetObstacle(); obstacle != "" {
		return nil, rpc.Errorf(api.Conflict, "job %s %s", c.Request.GetId(), obstacle)
	}

	if err := r.addCurrentCodeToRetry(c.Request, c.SubmissionRecord); err != nil {
		return nil, err
	}
	retry, err := r.client.RetryWith(ctx, c.Request)
	if err != nil {
		r.warnIfStartUnconfirmed(ctx)
		return nil, err
	}

	r.latestJobStatus.Store(retry.GetJob())
	r.summary.Retry = newRetryOutcome(retry)
	r.notifyCodeChanged(append(retry.GetChangedCode(), refreshScriptVersions(c.SubmissionRecord)...))
	return retry, r.uploadOrCancel(ctx, c.Request.GetPrograms())
}

func (r *jobRun) notifyStdoutReplay() {
	if out := r.submissionRecord.GetOutput(); out != nil && out.GetFile() == "" {
		r.emitNoticef("standard output is printed again from its start")
	}
}

// onlyReprintsResult reports whether a submission with a repeated key merely prints the result again: the job is done,
// and the submission names no output file. The earlier submission record is then kept, because it may name an output
// file.
func (r *jobRun) onlyReprintsResult(s Submission) bool {
	return r.latestJobStatus.Load().GetState() == pb.JobState_JOB_STATE_DONE && s.Record.GetOutput().GetFile() == ""
}

// attachToExistingJob handles a submission whose key matches an existing job on the cluster.
func (r *jobRun) attachToExistingJob(ctx context.Context, s Submission, response *pb.SubmitJobResponse) error {
	job := response.GetJob()
	switch {
	case response.GetRetry() != nil:
		r.emitNoticef("job %s has this key and is incomplete, so it continues", job.GetId())
		r.notifyCodeChanged(response.GetRetry().GetChangedCode())
		if s.Wait && r.WantProgramOutput {
			r.preRetryLogEntries = fetchLogEntryKeys(ctx, r.client, job.GetId())
			maps.DeleteFunc(r.preRetryLogEntries, func(entry logEntryKey, _ bool) bool { return entry.unixNanos > r.startedAt.UnixNano() })
		}

	case response.GetChangesIgnored() && !api.Ended(job.GetState()):
		r.emitNoticef("job %s has this key and still runs, with its earlier limits and code: to change them, run millrace cancel %[1]s, and repeat this command", job.GetId())

	case FollowsStdin(r.spec) && response.GetForgotten():
		return inputEndedError(job.GetId())

	case FollowsStdin(r.spec): // appendStdinAndAwait prints the remaining results, and fails if the job refuses its input

	case job.GetState() == pb.JobState_JOB_STATE_DONE:
		r.emitNote(note.AlreadyComplete.New("job", job.GetId(), "key", s.IdempotencyKey,
			"detail", "; if its code or input has changed since, choose another --key to run it again"))
		r.WantProgramOutput = false
		r.isAlreadyDelivered = !s.Wait || !r.clientReadsResult() || s.DeliveredJobID == job.GetId()
		if !r.isAlreadyDelivered && (response.GetForgotten() || !job.GetKept()) {
			return rpc.Errorf(api.Conflict, "the result of job %s is not kept any more: to run the job again, choose another --key", job.GetId())
		}
	}
	return nil
}
