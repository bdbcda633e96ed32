package cli

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/view"
)

const retryLong = `Continue a job that failed, was cancelled, or set records aside. Only failed,
set-aside and unfinished work runs again. The job keeps its ID, and you can
retry it as long as it is kept (submit --keep).

The retry uses the original queries, Python modules and uploaded files, but the
programs that are on the workers now. Unread input files must be unchanged.

If the job already wrote its output folder, retried records go to a new folder:
FOLDER-retry-1, then FOLDER-retry-2. If the job combines batches, as a group or
a sort does, that folder gets the whole result. If the job was submitted with
-o FILE, save the new result with millrace result ID -o FILE.

The command waits for the job. The exit status is 1 if the job fails or sets
records aside again.`

// retriedJSON is what came of a retry, as JSON.
type retriedJSON struct {
	ID        string       `json:"id"`
	State     string       `json:"state"`
	Records   int64        `json:"records"`   // that were tried again
	Succeeded int64        `json:"succeeded"` // of them, once it is done
	Folder    string       `json:"folder,omitempty"`
	Whole     bool         `json:"whole,omitempty"` // the folder has the whole result
	Failure   *failureJSON `json:"failure,omitempty"`
}

func (a *app) retryCommand() *cobra.Command {
	leave := false
	cmd := &cobra.Command{
		Use: "retry ID", Short: "Continue a job that failed, was cancelled or set records aside", Long: retryLong,
		Example: "  millrace retry k3x9a-7 && millrace result k3x9a-7\n  millrace retry --no-wait k3x9a-7",
		Args:    exactlyOne(whichJob),
	}
	o := &submitOptions{}
	cmd.Flags().BoolVar(&leave, "no-wait", false, "do not wait for the job")
	cmd.Flags().BoolVarP(&o.run.quiet, "quiet", "q", false, "hide progress and the summary")
	return a.connected(cmd, func(ctx context.Context, conn *connection, args []string) error {
		begun, err := conn.Retry(ctx, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		if leave {
			return a.tellRetrying(begun)
		}
		return a.awaitRetry(ctx, conn, begun, o)
	})
}

// tellRetrying prints the answer of `retry --no-wait`.
func (a *app) tellRetrying(begun *pb.RetryJobResponse) error {
	job := begun.GetJob()
	if a.json {
		return a.printJSONLine(retriedJSON{ID: job.GetId(), State: api.ShortName(job.GetState()), Records: begun.GetRecords(), Folder: begun.GetFolder(), Whole: begun.GetWhole()})
	}
	if begun.GetRecords() == 0 {
		return a.print("%s continues: millrace watch %[1]s\n", job.GetId())
	}
	return a.print("%s is retrying %s: millrace watch %s\n", job.GetId(), view.Count(begun.GetRecords(), "record", "records"), job.GetId())
}

func (a *app) awaitRetry(ctx context.Context, conn *connection, begun *pb.RetryJobResponse, o *submitOptions) error {
	r := &remote{job: a.jobOnCluster(conn, &o.run), link: conn, ask: o}
	r.started = time.Now()
	if begun.GetRecords() > 0 || a.json {
		r.finish = func(last *pb.Job) error { return a.tellRetried(begun, last) }
	}
	job := begun.GetJob()
	err := r.wait(ctx, job.GetId())
	if err == nil && r.finish == nil && job.GetKept() && !o.run.quiet {
		fmt.Fprintf(a.stderr, "for the result, run: millrace result %s [-o FILE]\n", job.GetId())
	}
	return err
}

// tellRetried tells what came of a retry.
func (a *app) tellRetried(begun *pb.RetryJobResponse, last *pb.Job) error {
	id, skipped := last.GetId(), func(j *pb.Job) int64 { return j.GetStats().GetCounters().GetRecordsSkipped() }
	v := retriedJSON{ID: id, State: api.ShortName(last.GetState()), Records: begun.GetRecords(), Folder: begun.GetFolder(), Whole: begun.GetWhole()}
	again := skipped(last) - skipped(begun.GetJob())
	if last.GetFailure() != nil {
		again, v.Failure, v.Folder, v.Whole = v.Records, viewFailure(last), "", false
	}
	v.Succeeded = max(v.Records-again, 0)
	var err error
	switch {
	case a.json:
		err = a.printJSONLine(v)
	case v.Failure != nil:
		view.WriteFailure(a.stderr, "the retry", last.GetFailure(), jobflags.WithFlagNames)
		fmt.Fprintf(a.stderr, "millrace: job %s is unchanged and still has its bad records\n", id)
	default:
		err = a.print("%s\n", v)
	}
	if again > 0 && !a.json && v.Failure == nil {
		view.WriteSetAside(a.stderr, last.GetStats(), view.LettersHint(last))
	}
	if err == nil && (again > 0 || last.GetState() != pb.JobState_JOB_STATE_DONE) {
		return &exitError{status: statusFailed}
	}
	return err
}

// String tells people how many records have succeeded, and where the result is.
func (v retriedJSON) String() string {
	text := fmt.Sprintf("%s retried: %s succeeded, %s set aside again", view.Count(v.Records, "record was", "records were"), view.Grouped(v.Succeeded), view.Grouped(v.Records-v.Succeeded))
	switch {
	case v.Succeeded == 0:
		return text
	case v.Whole:
		return text + "; the whole result is in " + view.Plain(v.Folder) + ": use it in place of the earlier output"
	case v.Folder != "":
		return text + "; their output is in " + view.Plain(v.Folder)
	}
	return text + "; for the full result, run: millrace result " + v.ID
}

// suggestRetry prints the command that continues a failed job of a cluster. The job doesn't know
// the file of -o, so saving it takes a second command. The file may be nil. A fatal error, such as one
// in a query, usually needs a changed job, so it gets no suggestion.
func suggestRetry(to io.Writer, job *pb.Job, file *outputFile) {
	if !job.GetRetriable() || job.GetFailureClass() == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		return
	}
	command := "millrace retry " + job.GetId()
	if file != nil {
		command += fmt.Sprintf(" && millrace result %s -o %q", job.GetId(), file.path)
	}
	fmt.Fprintln(to, "  fix the cause, then continue with:", command)
}

// retryStored continues a job of `run --store` that has ended with work left.
func (r *job) retryStored(ctx context.Context, job *pb.Job) (*pb.Job, error) {
	if !r.hasWorkLeft(job) {
		return job, nil
	}
	r.retried = true
	begun, err := r.client.Retry(ctx, job.GetId())
	return begun.GetJob(), err
}

// hasWorkLeft says whether `run --store` retries an ended job. Committed files are final, and so
// is a result whose bad records the user accepts.
func (r *job) hasWorkLeft(job *pb.Job) bool {
	return job.GetRetriable() && (job.GetState() != pb.JobState_JOB_STATE_DONE || r.streams() && !r.options.allowBad)
}

// keepForRetry says whether an ended job stays in the store of `run --store`. A job whose files
// are still missing or changed at its retry is given up, so that the next run starts over.
func (r *job) keepForRetry(job *pb.Job) bool {
	if r.lasting == nil || !r.hasWorkLeft(job) || job.GetStats().GetBatchesDone() == 0 {
		return false
	}
	class := job.GetFailureClass()
	return !r.retried || class != pb.OutcomeClass_OUTCOME_CLASS_INPUT_GONE && class != pb.OutcomeClass_OUTCOME_CLASS_UNABLE
}
