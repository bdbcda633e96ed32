// Package retries decides what a retry, a repeated key or the next incremental run does with an earlier job, and
// words the refusals. Local runs and clusters use the same function. The callers find the job, supply the facts
// about it, and carry out the decision.
package retries

import (
	"cmp"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// RetentionPeriod is how long a job that can be retried keeps its finished work, locally and on a cluster.
const RetentionPeriod = 7 * 24 * time.Hour

// Trigger is the way in which a command has reached an earlier job.
type Trigger int

// The triggers.
const (
	ByUserRetry     Trigger = iota // the user has asked for a retry
	ByJobKey                       // a submission has the job's key
	ByResentRequest                // like ByJobKey, but the key only guards against a second submission, and continues nothing
	ByBookmark                     // the job is an unfinished earlier run of an incremental job; see jobspec.ShouldResumeEarlierRun
)

// Action is what the caller must do with the earlier job.
type Action int

// The actions.
const (
	Refuse            Action = iota // the request fails
	Resume                          // the job's missing work runs
	WaitForRunningJob               // the job is still running
	ReturnExistingJob               // nothing runs, and the request gets the job as it is
	StartNewJob                     // a new job runs in the job's place
)

// EarlierJob holds the facts on which Decide bases its decision.
type EarlierJob struct {
	// Status is the job as clients see it. An expired job needs only its ID.
	Status   *pb.Job
	Identity *workpb.JobIdentity
	// Key is the key that the user has given to the job. StoreLocation is the --store of a local run.
	Key, StoreLocation string
	// HasCommitted means that the job has delivered a result. IsComplete means that this result lacks no record that
	// could succeed in another attempt.
	HasCommitted, IsComplete bool
	// IsExpired means that only the job's key is left. WasNeverSubmitted means that a run was killed before it
	// submitted the job.
	IsExpired, WasNeverSubmitted bool
	// SupersededBy is the job whose commit has made a retry stale: see jobspec.Supersedes. RunningSupersedingJob is a
	// running job whose commit will do so.
	SupersededBy, RunningSupersedingJob string
	// IsTakenOverByLaterRun means that the job's bookmark no longer waits for its records.
	IsTakenOverByLaterRun bool
	// NotRetriableReason says why the job's finished work can't be used. It completes "can't be retried, because".
	NotRetriableReason string
}

// maxDifferingFieldsBytes limits the list of the fields in which two jobs with one key differ.
const maxDifferingFieldsBytes = 1_000

// Decide returns what to do with an earlier job. The error explains a refusal, and is nil for all other actions.
// submitted identifies the new submission for ByJobKey and ByResentRequest, and is otherwise ignored.
func Decide(trigger Trigger, submitted *workpb.JobIdentity, job EarlierJob) (Action, error) {
	id := job.Status.GetId()
	hasKey := trigger == ByJobKey || trigger == ByResentRequest

	// First handle the cases in which resuming is not an option: the key belongs to a different job, there is nothing
	// to do, or the job is still running.
	switch fields := strings.Join(jobspec.DifferingOptions(job.Identity, submitted), ", "); {
	case hasKey && fields != "":
		return Refuse, rpc.InvalidFieldFromNote("key",
			note.KeyTaken.New("key", job.Key, "job", id, "fields", protocol.Truncate(fields, maxDifferingFieldsBytes)))
	case hasKey && job.IsComplete, trigger == ByResentRequest && !job.IsExpired:
		return ReturnExistingJob, nil
	case !job.IsExpired && !api.Ended(job.Status.GetState()):
		return WaitForRunningJob, nil
	}

	// The job has ended. Resume it if possible.
	switch refusal := job.checkResumable(); {
	case refusal != nil && trigger == ByBookmark: // the new job reads the earlier job's input too
		return StartNewJob, nil
	case refusal != nil:
		return Refuse, refusal
	case job.WasNeverSubmitted && trigger == ByUserRetry:
		return Refuse, conflictErrorf("job %s was killed before it began: run its command again", id)
	case job.WasNeverSubmitted:
		return StartNewJob, nil
	// With --retries 0, only the user may start an invocation twice. A command may be repeated just because its container
	// was restarted.
	case trigger != ByUserRetry && note.StartedOnce.Caused(job.Status.GetFailure()):
		return Refuse, rpc.ErrorFromNote(api.Conflict, note.StartedOnce.New("job", id, "store", job.StoreLocation))
	}
	return Resume, nil
}

// checkResumable says why an ended job can't be continued. It returns nil if the job can be continued.
func (job EarlierJob) checkResumable() error {
	id := job.Status.GetId()
	isKept := job.Status.GetRetriable() && job.NotRetriableReason == ""

	switch {
	case job.Status.GetFollows() && !isKept:
		return conflictErrorf("job %s is a stream that a retry can't continue. To process more input, submit it again; "+
			"a stream over files or Kafka then continues from its bookmark, if it has one. "+
			"To get its dead letters, run millrace dead export %[1]s", id)
	case job.SupersededBy != "":
		return rpc.ErrorFromNote(api.Conflict, note.StaleRetry.New("job", id, "later", job.SupersededBy))
	case job.IsTakenOverByLaterRun:
		return conflictErrorf("a later run has taken over from job %s: repeat its command, which runs all input that has not succeeded", id)
	case job.IsComplete:
		return nothingToRetryError(job.Status)
	case job.RunningSupersedingJob != "":
		return conflictErrorf("job %s is writing the output of job %s now: let it finish, or cancel it", job.RunningSupersedingJob, id)
	case job.IsExpired:
		return rpc.ErrorFromNote(api.Conflict, note.KeyExpired.New("key", job.Key, "job", id))
	case !isKept:
		return conflictErrorf("job %s can't be retried, because %s: %s", id,
			cmp.Or(job.NotRetriableReason, "its finished batches were not kept"), job.recoveryAdvice())
	}
	return nil
}

// nothingToRetryError says why a retry has nothing to do for a complete job.
func nothingToRetryError(job *pb.Job) error {
	id := job.GetId()
	switch {
	case note.RetryCannotAdd.FindIn(job.GetNotes()) != nil:
		return rpc.ErrorFromNote(api.Conflict, note.RetryCannotAdd.New())
	// The bookmark keeps a job only for records that could succeed. A retry can add all of those except totals.
	case job.GetBookmark().GetKeepsJob() && !job.GetDeadLettersDropped():
		return conflictErrorf("job %s has sent rows of its totals to the dead letters, and a retry can't add them: the next run with new input tries all totals again",
			id)
	case job.GetState() == pb.JobState_JOB_STATE_DONE:
		return conflictErrorf("job %s is complete: there is nothing to retry", id)
	case job.GetStats().GetCounters().GetRecordsSkipped() == 0:
		return conflictErrorf("job %s has no dead letters: millrace get %[1]s says which input it lacks, and how to add that", id)
	case job.GetDeadLettersDropped():
		return conflictErrorf("the dead letters of job %s were dropped: there is nothing to retry", id)
	}
	return conflictErrorf("the bad records of job %s would fail in the same way again: "+
		"save them with millrace dead export %[1]s, correct them, and run them as new input", id)
}

// recoveryAdvice says how to get the missing work of a job that can't be retried.
func (job EarlierJob) recoveryAdvice() string {
	switch isIncremental := job.Identity.GetIncremental(); {
	case job.HasCommitted && (isIncremental || job.Identity.GetOutputHash() != 0):
		return "its output lacks only the records that millrace dead export " + job.Status.GetId() + " saves; run those as a new job"
	case isIncremental:
		return "repeat its command, which reads all input that is still new"
	case job.Key != "":
		return "start a new job with another --key"
	}
	return "start a new job"
}

func conflictErrorf(format string, args ...any) error {
	return rpc.Errorf(api.Conflict, format, args...)
}
