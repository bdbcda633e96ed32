// Package runner starts a job, watches it and reads its result, in this process or on a cluster. It
// decides when a result is read, what an interruption does, and which error describes the outcome. It
// reports everything as events. The caller prints the events and chooses an exit status.
//
// [Run], [Submit], [Watch] and [Retry] differ only in how they obtain a job. The last event of each
// call is an End event, which describes the error that the call returns. Cancelling the context
// interrupts the call; the error then wraps the context's cause. The error code [api.Invalid] means that
// the request is wrong, and [api.Failed] means that the job failed.
//
// To read the package, begin with local.go or submit.go, which start a job. Both continue in watch.go, which waits for
// the job and delivers its result.
package runner

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Options are common to all ways of running a job.
type Options struct {
	// Emit receives the events, one at a time, and must not change them. The job may stall while
	// Emit blocks.
	Emit func(*pb.Event)
	// Output receives the job's result. Before Run or Submit, call Output.NegotiateFormat with the job's spec.
	// If Output is nil, Watch and Retry don't read the result.
	Output *output.Writer
	// KeepsStreamResults means that a stream's results are only read. Otherwise they are confirmed, and thereby deleted,
	// once they are written to Output.
	KeepsStreamResults bool
	// Stdin is the job's standard input.
	Stdin *os.File
	// PlanOnly makes Run and Submit plan the job without running it.
	PlanOnly bool
	// OnPlan receives the job's plan if PlanOnly is set.
	OnPlan func(*workpb.ExplainJobResponse)
	// OnJobDetail receives the details of a job that is done. It may be nil.
	OnJobDetail func(*pb.JobDetail)
	// StartObserver, if set, is called when a job has started. The observer may use the client until the runner first
	// calls the returned function.
	StartObserver func(client *api.Client, id string) (end func())

	// Each Want field turns on one kind of event. These events are optional, because they need extra
	// calls to the coordinator.
	WantWaiting       bool
	WantProgramOutput bool
	WantDeadLetters   bool
}

// jobRun is the state of one call of Run, Submit, Watch or Retry.
type jobRun struct {
	Options
	client *api.Client
	spec   *pb.JobSpec // nil in Watch and Retry, whose job was submitted earlier
	// inputNamesByCopyPath maps the path of a temporary copy to the input name that the user gave. Pipes are
	// copied to files before the job reads them.
	inputNamesByCopyPath map[string]string
	startedAt            time.Time
	summary              *pb.Summary            // the content of the final event, filled in as the call proceeds
	latestJobStatus      atomic.Pointer[pb.Job] // the job's last known status
	// finishedEarlierJobID is the ID of the interrupted job that a local incremental run has finished first, if any.
	finishedEarlierJobID string
	// isResultUndelivered means that the job is done, but its result didn't reach Output.
	isResultUndelivered bool
	// preRetryLogEntries is the programs' output from before a retry, which is not emitted again.
	preRetryLogEntries map[logEntryKey]bool

	// readsPreRetryResult means that the job's last retry has failed, and this command only fetches the result from
	// before that retry. Another command started the retry, so the retry's failure doesn't fail this command.
	readsPreRetryResult bool

	emittedJobNotices []*pb.Note // the job's notices that were already emitted
	deadLetterCursor  deadLetterCursor

	submitResponse     *pb.SubmitJobResponse // nil until a job is submitted
	submissionRecord   *journalpb.Header     // nil unless this machine has submitted the job to a cluster
	cancelsOnInterrupt bool                  // see Submission.CancelOnInterrupt
	isAlreadyDelivered bool                  // the key belongs to a complete job, whose result is already in the output

	isDryRun          bool   // see LocalConfig.isDryRun
	abortLocalCluster func() // stops a local job if its store can't record the cancellation; may be nil

	observerMu   sync.Mutex // held while StartObserver runs, so that an interruption can't miss stopObserver
	stopObserver func()     // the function that the latest call of StartObserver returned

	emitMu            sync.Mutex
	noticesForJournal []*pb.Note // the first few notices that were emitted, to be saved in the run's journal
	hasEmittedEnd     bool       // the final event was emitted, so later events are dropped
}

func newJobRun(client *api.Client, spec *pb.JobSpec, o Options) *jobRun {
	return &jobRun{Options: o, client: client, spec: spec, inputNamesByCopyPath: map[string]string{}, summary: &pb.Summary{}}
}

// Watch waits for a job that was submitted earlier. An interruption leaves the job running.
func Watch(ctx context.Context, client *api.Client, id string, o Options) error {
	r := newJobRun(client, nil, o)
	job, err := client.Get(ctx, id)
	if err != nil {
		return r.emitEndEvent(ctx, preferInterruptCause(ctx, err))
	}

	r.readsPreRetryResult = job.GetHasEarlierResult() && r.clientReadsResult()
	r.startedAt = job.GetSubmitted().AsTime()
	// The wall time is measured until now. Move its start forward by the time since the job ended, so that only
	// the job's own duration counts.
	if job.GetEnded() != nil {
		r.startedAt = r.startedAt.Add(time.Since(job.GetEnded().AsTime()))
	}
	return r.emitEndEvent(ctx, r.awaitClusterJob(ctx, job))
}

func newRetryOutcome(retry *pb.RetryJobResponse) *pb.RetryOutcome {
	return &pb.RetryOutcome{Records: retry.GetRecords(), Folder: retry.GetFolder(), Whole: retry.GetWhole()}
}

// summarizeRetry adds a retry's outcome to r.summary.
func (r *jobRun) summarizeRetry(retry *pb.RetryJobResponse) {
	outcome := newRetryOutcome(retry)
	r.summary.Retry = outcome

	switch last := r.latestJobStatus.Load(); {
	case api.Finished(last.GetState()):
		deadLetteredAgain := deadLetterCount(last) - deadLetterCount(retry.GetJob())
		outcome.Succeeded = max(outcome.Records-deadLetteredAgain, 0)
	case api.Ended(last.GetState()):
		outcome.Folder = ""
		outcome.Whole = false
	}
}

// emit passes an event to Options.Emit. It drops events that arrive after the end event.
func (r *jobRun) emit(event *pb.Event) {
	r.emitMu.Lock()
	defer r.emitMu.Unlock()
	if r.hasEmittedEnd {
		return
	}

	r.hasEmittedEnd = event.GetEnd() != nil
	event.Time = timestamppb.Now()
	if n := event.GetNote(); n.GetSeverity() == note.Notice && len(r.noticesForJournal) < note.MaxAttemptNotes {
		r.noticesForJournal = append(r.noticesForJournal, n)
	}
	r.Emit(event)
}

func (r *jobRun) emitNote(n *pb.Note) { r.emit(&pb.Event{Kind: &pb.Event_Note{Note: n}}) }

// emitAsNotice emits a note with the severity Notice, which --quiet doesn't hide.
func (r *jobRun) emitAsNotice(n *pb.Note) {
	n = proto.CloneOf(n)
	n.Severity = note.Notice
	r.emitNote(n)
}

// emitNoticef emits a note about what the client is doing. For a message with a remedy, define a note.Kind instead.
func (r *jobRun) emitNoticef(format string, args ...any) {
	r.emitNote(note.ClientNotice.New("message", protocol.Truncate(fmt.Sprintf(format, args...), maxEventTextBytes)))
}

// emitHintf is like emitNoticef, but --quiet hides the note.
func (r *jobRun) emitHintf(format string, args ...any) {
	r.emitNote(note.ClientHint.New("message", protocol.Truncate(fmt.Sprintf(format, args...), maxEventTextBytes)))
}

func (r *jobRun) emitActivity(activity *pb.Activity) {
	r.emit(&pb.Event{Kind: &pb.Event_Activity{Activity: activity}})
}

func (r *jobRun) emitProgramOutput(entry *pb.LogEntry) {
	if text := r.withOriginalInputNames(entry.GetText()); text != entry.GetText() {
		entry = proto.CloneOf(entry) // edit a copy, because the worker may still use the entry
		entry.Text = text
	}
	r.emit(&pb.Event{Kind: &pb.Event_ProgramOutput{ProgramOutput: entry}})
}

// activityEventInterval is the time between two progress events of a client-side activity, such as an upload.
const activityEventInterval = 100 * time.Millisecond

// startActivityEvents reports the progress of a client-side activity, such as an upload. It gets the progress
// from the given function, and emits an event every activityEventInterval. Calling the returned function emits
// one last event.
func (r *jobRun) startActivityEvents(current func() *pb.Activity) (stop func()) {
	return runInBackground(context.Background(), func(ctx context.Context) {
		for ticks := time.Tick(activityEventInterval); ; {
			r.emitActivity(current())
			select {
			case <-ticks:
			case <-ctx.Done():
				r.emitActivity(current())
				return
			}
		}
	})
}

// runInBackground runs a task in a goroutine. The returned function cancels the task's context, and waits for
// the task to return.
func runInBackground(ctx context.Context, task func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { task(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

// maxEventTextBytes limits the text of a note or an error in an event.
const maxEventTextBytes = 64 << 10

// emitEndEvent emits the final event, which holds the job's summary and err. It returns err.
func (r *jobRun) emitEndEvent(ctx context.Context, err error) error {
	r.summary.Job = r.latestJobStatus.Load()
	if r.summary.Job != nil && r.finishedEarlierJobID != "" {
		r.summary.Job = proto.CloneOf(r.summary.Job)
		r.summary.Job.EarlierJob = r.finishedEarlierJobID
	}

	if isInterruption := ctx.Err() != nil && errors.Is(err, context.Cause(ctx)); isInterruption {
		SetSummaryError(r.summary, api.Cancelled, err)
	} else if err != nil {
		err = r.addRepeatedCallsWarning(err)
		SetSummaryError(r.summary, api.CodeOf(err), err)
	}

	r.emit(&pb.Event{Kind: &pb.Event_End{End: r.summary}})
	return err
}

// SetSummaryError records an error in a summary.
func SetSummaryError(summary *pb.Summary, code api.Code, err error) {
	summary.Error = protocol.Truncate(err.Error(), maxEventTextBytes)
	summary.ErrorCode = code.String()
	summary.Refusal = api.AsError(err).Note
}

// preferInterruptCause returns context.Cause(ctx) if err is non-nil and ctx has ended. Otherwise it returns err.
func preferInterruptCause(ctx context.Context, err error) error {
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// interruptedError reports that the user interrupted the command, and that the job still exists. Its
// message says how to continue.
type interruptedError struct {
	message string
	cause   error
}

func (e *interruptedError) Error() string { return e.message }
func (e *interruptedError) Unwrap() error { return e.cause }

// invalidRequestf returns an error with the code api.Invalid, which means that the request is wrong.
func invalidRequestf(format string, args ...any) error {
	return rpc.Errorf(api.Invalid, format, args...)
}

func deadLetterCount(job *pb.Job) int64 { return job.GetStats().GetCounters().GetRecordsSkipped() }
