// Package runner starts a job, follows it and reads its result, in this process or on a cluster. It
// decides when a result is read, what an interruption does, and which error describes the outcome.
// It prints nothing and knows no exit status: its callers present its events.
//
// [Run], [Submit], [Follow] and [Retry] differ only in how they obtain a job. Each of them emits
// exactly one end event, as its last, and returns the error that this event describes. Cancelling
// the context interrupts them; the error then wraps the context's cause. An error with the code
// [api.Invalid] means that the request is wrong, and one with [api.Failed] that the job failed.
package runner

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/runner/output"
)

// Options are common to all ways of running a job.
type Options struct {
	// Emit receives the events, one at a time, and must not change them. The job may stall while
	// Emit blocks.
	Emit func(*pb.Event)
	// Output receives the result. For a new job it must have been prepared with the job's spec.
	// If it is nil, Follow and Retry don't read the result.
	Output *output.Writer
	// Stdin is the job's standard input.
	Stdin *os.File
	// Explain makes Run and Submit plan the job without running it.
	Explain bool

	// The following kinds of events cost extra calls, so they are emitted only on request.
	WantWaiting       bool
	WantProgramOutput bool
	WantDeadLetters   bool
}

// run is the state of one call of Run, Submit, Follow or Retry.
type run struct {
	Options
	client  *api.Client
	spec    *pb.JobSpec       // nil for a job that was submitted earlier
	copies  map[string]string // the names of pipes and earlier results, by the paths of their copies
	started time.Time
	summary *pb.Summary            // the end event, filled in step by step
	latest  atomic.Pointer[pb.Job] // the job's last known status
	// undelivered means that the job is done, but its result didn't reach Output.
	undelivered bool

	emitting sync.Mutex
	ended    bool // the end event was emitted
}

func newRun(client *api.Client, spec *pb.JobSpec, o Options) *run {
	return &run{Options: o, client: client, spec: spec, copies: map[string]string{}, summary: &pb.Summary{}}
}

// Follow waits for a job that was submitted earlier. An interruption leaves the job running.
func Follow(ctx context.Context, client *api.Client, id string, o Options) error {
	r := newRun(client, nil, o)
	job, err := client.Get(ctx, id)
	if err != nil {
		return r.end(ctx, orInterrupted(ctx, err))
	}
	r.started = job.GetSubmitted().AsTime()
	if job.GetEnded() != nil { // the time since the job's end doesn't count as its wall time
		r.started = r.started.Add(time.Since(job.GetEnded().AsTime()))
	}
	return r.end(ctx, r.followOnCluster(ctx, job, false))
}

// Retry continues an ended job. With wait, it then follows the job as Follow does.
func Retry(ctx context.Context, client *api.Client, id string, wait bool, o Options) error {
	r := newRun(client, nil, o)
	r.started = time.Now()
	retry, err := client.Retry(ctx, id)
	if err != nil {
		return r.end(ctx, orInterrupted(ctx, err))
	}
	r.latest.Store(retry.GetJob())
	outcome := &pb.RetryOutcome{Records: retry.GetRecords(), Folder: retry.GetFolder(), Whole: retry.GetWhole()}
	r.summary.Retry = outcome
	if !wait {
		return r.end(ctx, nil)
	}
	err = r.followOnCluster(ctx, retry.GetJob(), false)
	switch last := r.latest.Load(); {
	case last.GetFailure() != nil:
		outcome.Folder, outcome.Whole = "", false
		if err == nil { // after a failed retry of its dead letters, a job is done again
			err = failureError("the retry", last)
		}
	case isDone(last):
		setAsideAgain := recordsSetAside(last) - recordsSetAside(retry.GetJob())
		outcome.Succeeded = max(outcome.Records-setAsideAgain, 0)
	}
	return r.end(ctx, err)
}

// emit passes an event to the caller. It drops events that arrive after the end.
func (r *run) emit(event *pb.Event) {
	r.emitting.Lock()
	defer r.emitting.Unlock()
	if !r.ended {
		r.ended = event.GetEnd() != nil
		event.Time = timestamppb.Now()
		r.Emit(event)
	}
}

func (r *run) notef(format string, args ...any) {
	r.emit(&pb.Event{Kind: &pb.Event_Note{Note: &pb.Note{Text: api.Clip(fmt.Sprintf(format, args...), maxTextBytes)}}})
}

func (r *run) emitActivity(activity *pb.Activity) {
	r.emit(&pb.Event{Kind: &pb.Event_Activity{Activity: activity}})
}

func (r *run) emitProgramOutput(entry *pb.LogEntry) {
	r.emit(&pb.Event{Kind: &pb.Event_ProgramOutput{ProgramOutput: entry}})
}

// activityInterval is the time between the events of an activity.
const activityInterval = 100 * time.Millisecond

// startActivity emits the value of current at regular intervals, and a last time when stop is called.
func (r *run) startActivity(current func() *pb.Activity) (stop func()) {
	return background(context.Background(), func(ctx context.Context) {
		for ticks := time.Tick(activityInterval); ; {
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

// background runs task in a goroutine. stop cancels the task's context, and waits for it to return.
func background(ctx context.Context, task func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() { task(ctx) })
	return func() {
		cancel()
		running.Wait()
	}
}

// maxTextBytes limits the text of a note or an error in an event.
const maxTextBytes = 64 << 10

// end emits the end event, and returns err.
func (r *run) end(ctx context.Context, err error) error {
	r.summary.Job = r.latest.Load()
	if ctx.Err() != nil && errors.Is(err, context.Cause(ctx)) {
		SetError(r.summary, api.Cancelled, err)
	} else if err != nil {
		SetError(r.summary, api.CodeOf(err), err)
	}
	r.emit(&pb.Event{Kind: &pb.Event_End{End: r.summary}})
	return err
}

// SetError records an error in a summary.
func SetError(summary *pb.Summary, code api.Code, err error) {
	summary.Error, summary.ErrorCode = api.Clip(err.Error(), maxTextBytes), code.String()
}

// orInterrupted returns the cause of the interruption if ctx has ended, and otherwise err.
func orInterrupted(ctx context.Context, err error) error {
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// interruptedError is an interruption after which the job still exists. Its message says how to
// continue.
type interruptedError struct {
	message string
	cause   error
}

func (e *interruptedError) Error() string { return e.message }
func (e *interruptedError) Unwrap() error { return e.cause }

// invalid returns an error about a wrong request.
func invalid(format string, args ...any) error { return api.Errorf(api.Invalid, format, args...) }

func isDone(job *pb.Job) bool { return job.GetState() == pb.JobState_JOB_STATE_DONE }

func recordsSetAside(job *pb.Job) int64 { return job.GetStats().GetCounters().GetRecordsSkipped() }
