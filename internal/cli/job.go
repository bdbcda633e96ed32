package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/view"
)

// job is one run of one job.
type job struct {
	app      *app
	spec     *pb.JobSpec
	options  *runOptions
	stored   map[string]string // the names of standard input and pipes, by the paths of their files
	unnamed  bool              // a query reads standard input, which has no name to tell its format by
	form     outputForm
	out      *output
	progress *progress
	client   *api.Client
	lasting  store.Store     // where the job lies that another process can go on with; nil for none
	leave    func(error)     // ends what runs the job, and not the job
	over     bool            // the job has ended, and its result was passed on
	kept     string          // the identifier of the ended job, if it stays in the store for a retry
	leftover *leftover       // describes that job to later runs; may be nil
	retried  bool            // this process has retried the job of an earlier one
	alive    context.Context // ends with what runs the job
	started  time.Time       // when it was submitted
	running  atomic.Bool     // it has begun, and not ended
}

// stopWithin is how long a job that never ends has to end by itself after a signal.
const stopWithin = 3 * time.Second

// follow submits the job, passes its result on, and tells how it ended. A signal
// cancels the job, and what happens then is followed as well.
func (r *job) follow(ctx context.Context) error {
	r.started = time.Now()
	submitted, err := r.submit(ctx)
	if err != nil {
		return r.refused(ctx, err)
	}
	id := submitted.GetId()
	stop := context.AfterFunc(ctx, func() {
		if r.lasting != nil {
			r.leave(errLeft)
			return
		}
		r.progress.cancelling()
		if r.spec.GetFollow() == nil || !r.running.Load() {
			r.cancel(id, context.Cause(ctx).Error())
			return
		}
		time.AfterFunc(stopWithin, func() { r.cancel(id, context.Cause(ctx).Error()) })
	})
	defer stop()

	watched := make(chan watchedJob, 1)
	go func() { watched <- r.watch(id) }()
	var broken error
	if r.streams() {
		if broken = r.out.fill(func() error { return r.pass(id) }); r.out.err != nil {
			r.cancel(id, "the result could not be written")
		}
	}
	last := <-watched
	r.progress.stop()
	if last.err != nil {
		return r.left(ctx, last.err)
	}
	done := last.job.GetState() == pb.JobState_JOB_STATE_DONE
	if done && broken == nil && r.streams() {
		r.out.commit()
	}
	if r.keepForRetry(last.job) {
		r.kept = id
	} else {
		r.over = !done || broken == nil && r.out.err == nil || isClosedPipe(r.out.err)
	}
	return r.ended(ctx, last.job, broken)
}

func (r *job) submit(ctx context.Context) (*pb.Job, error) {
	if r.options.explain {
		return r.client.Plan(ctx, r.spec)
	}
	return r.begin(ctx)
}

// streams says whether the result comes here.
func (r *job) streams() bool {
	return r.spec.GetSink().GetFiles() == nil && r.spec.GetFollow() == nil && !r.options.explain
}

// refused is the error of a job that was not taken.
func (r *job) refused(ctx context.Context, err error) error {
	if status, ok := isInterrupted(ctx); ok {
		return &exitError{status, context.Cause(ctx)}
	}
	if api.CodeOf(err) == api.Invalid {
		return &exitError{statusUsage, err}
	}
	return failed(err)
}

// cancel asks for the job's end. Nobody waits for the answer: the watch tells. A
// job that has ended meanwhile is no harm.
func (r *job) cancel(id, why string) {
	_, err := r.client.Cancel(r.alive, id, why)
	if err != nil && api.CodeOf(err) != api.Conflict {
		fmt.Fprintf(r.progress, "millrace: cancel the job: %v\n", err)
	}
}

// pass reads the result and writes it. What ends a job ends its result too, and
// is told by the job.
func (r *job) pass(id string) error {
	result, err := r.client.Result(r.alive, id)
	if err != nil {
		return err
	}
	defer result.Close()
	r.out.before = r.progress.stop
	return r.form.write(result, r.out)
}

// cancelled says that a job was cancelled, and what for, as its notes have it.
func cancelled(notes []string) string {
	for _, note := range notes {
		if strings.HasPrefix(note, "cancelled") {
			return "the job was " + note
		}
	}
	return "the job was cancelled"
}

// isClosedPipe says that whoever reads our output has gone away.
func isClosedPipe(err error) bool { return errors.Is(err, syscall.EPIPE) }

// ended tells how the job ended, and what to exit with.
func (r *job) ended(ctx context.Context, last *pb.Job, broken error) error {
	switch {
	case isClosedPipe(r.out.err):
		return nil // whoever read has enough
	case r.options.explain && last.GetState() == pb.JobState_JOB_STATE_DONE:
		return r.explain(last)
	}
	if late := last.GetStats().GetCounters().GetCustom()["late"]; late > 0 && r.spec.GetFollow() != nil && !r.spec.GetFollow().GetKeepLate() {
		fmt.Fprintf(r.app.stderr, "millrace: %s dropped; --late keeps windows open longer, and --keep-late sets such records aside\n", view.Count(late, "late record was", "late records were"))
	}
	told := r.tell(last)
	switch {
	case r.out.err != nil:
		return failed(fmt.Errorf("write the result: %w", r.out.err))
	case last.GetState() == pb.JobState_JOB_STATE_CANCELLED:
		if status, ok := isInterrupted(ctx); ok {
			return &exitError{status, context.Cause(ctx)}
		}
		return failed(errors.New(cancelled(last.GetNotes())))
	case last.GetState() == pb.JobState_JOB_STATE_FAILED:
		return &exitError{statusFailed, told}
	case broken != nil:
		return failed(fmt.Errorf("read the result: %w", broken))
	case told != nil:
		return failed(told)
	case r.spec.GetFollow() != nil && ctx.Err() != nil:
		status, _ := isInterrupted(ctx)
		return &exitError{status, context.Cause(ctx)}
	case r.options.hasBad(last):
		return &exitError{status: statusFailed} // which was told
	}
	return nil
}
