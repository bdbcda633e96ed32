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

// ClusterRetry configures the retry of a job on a cluster.
type ClusterRetry struct {
	// Job is the job's current status.
	Job *pb.Job
	// Request has the user's changes.
	Request *pb.RetryJobRequest
	// Receipt is the journal that this machine saved when it submitted the job. It lists the job's code files. If
	// it is nil, the retry reads no local file.
	Receipt *journalpb.Header
	// Wait makes Retry wait for the job, as Follow does.
	Wait bool
}

// LacksOnlyOutput reports whether the job is done, but its result has never reached the client that waited
// for it.
func (c ClusterRetry) LacksOnlyOutput() bool {
	return c.Wait && c.Job.GetState() == pb.JobState_JOB_STATE_DONE && c.Receipt.GetOutput() != nil && !c.Receipt.GetComplete()
}

// Retry runs the failed or unfinished work of an ended job again.
func Retry(ctx context.Context, client *api.Client, c ClusterRetry, o Options) error {
	r := newRun(client, nil, o)
	r.started = time.Now()
	r.receipt = c.Receipt
	if c.Wait && r.WantProgramOutput {
		r.earlierOutput = logEntries(ctx, client, c.Job.GetId())
	}
	retry, err := r.reopen(ctx, c)
	if err != nil || !c.Wait {
		return r.end(ctx, orInterrupted(ctx, err))
	}
	if onlyAdds := r.confirmsResult() && retry.GetRecords() > 0; !onlyAdds {
		r.notePrintedAgain()
	}
	err = r.followOnCluster(ctx, retry.GetJob(), false)
	r.summarizeRetry(retry)
	r.saveReceipt(ctx, err == nil)
	return r.end(ctx, err)
}

// reopen sends a retry request that includes the current version of the job's code.
func (r *run) reopen(ctx context.Context, c ClusterRetry) (*pb.RetryJobResponse, error) {
	if c.LacksOnlyOutput() {
		return &pb.RetryJobResponse{Job: c.Job}, nil
	}
	if obstacle := c.Receipt.GetObstacle(); obstacle != "" {
		return nil, rpc.Errorf(api.Conflict, "job %s %s", c.Request.GetId(), obstacle)
	}
	if err := r.addCode(c.Request, c.Receipt); err != nil {
		return nil, err
	}
	retry, err := r.client.RetryWith(ctx, c.Request)
	if err != nil {
		r.warnIfInterrupted(ctx)
		return nil, err
	}
	r.latest.Store(retry.GetJob())
	r.summary.Retry = outcomeOf(retry)
	r.noteNewCode(append(retry.GetChangedCode(), editedScripts(c.Receipt)...))
	return retry, r.uploadOrCancel(ctx, c.Request.GetPrograms())
}

func (r *run) notePrintedAgain() {
	if out := r.receipt.GetOutput(); out != nil && out.GetFile() == "" {
		r.notef("standard output is printed again from its start")
	}
}

// onlyPrintsAgain reports whether a submission with a repeated key merely prints the result again: the job is
// done, and the submission names no output file. The earlier receipt is then kept, because it may name an output
// file.
func (r *run) onlyPrintsAgain(s Submission) bool {
	return r.latest.Load().GetState() == pb.JobState_JOB_STATE_DONE && s.Receipt.GetOutput().GetFile() == ""
}

// joinExisting handles a submission whose key matches an existing job on the cluster.
func (r *run) joinExisting(ctx context.Context, s Submission, answer *pb.SubmitJobResponse) error {
	job := answer.GetJob()
	switch {
	case answer.GetRetry() != nil:
		r.notef("job %s has this key and is incomplete, so it continues", job.GetId())
		r.noteNewCode(answer.GetRetry().GetChangedCode())
		if s.Wait && r.WantProgramOutput {
			r.earlierOutput = logEntries(ctx, r.client, job.GetId())
			maps.DeleteFunc(r.earlierOutput, func(entry logKey, _ bool) bool { return entry.unixNanos > r.started.UnixNano() })
		}
	case answer.GetChangesIgnored() && !api.Ended(job.GetState()):
		r.notef("job %s has this key and still runs, with its earlier limits and code: to change them, run millrace cancel %[1]s, and repeat this command", job.GetId())
	case job.GetState() == pb.JobState_JOB_STATE_DONE:
		r.note(note.AlreadyComplete.New("job", job.GetId(), "key", s.Key,
			"detail", "; if its code or input has changed since, choose another --key to run it again"))
		r.WantProgramOutput = false
		r.nothingToDo = !s.Wait || !r.readsResult() || s.Delivered == job.GetId()
		if !r.nothingToDo && (answer.GetForgotten() || !job.GetKept()) {
			return rpc.Errorf(api.Conflict, "the result of job %s is not kept any more: to run the job again, choose another --key", job.GetId())
		}
	}
	return nil
}
