package cli

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/telemetry"
)

// remote is a job of a cluster that somebody waits for.
type remote struct {
	*job
	link *connection
	ask  *submitOptions
	// along are files that go along with the job; nil for none.
	along *uploads
	once  bool // the result is not kept, and so read while the job runs
	kept  bool // the result is read once the job is done
	// finish tells how the job ended, where that is not told as of others.
	finish func(*pb.Job) error
}

// submit submits the job, and waits for it where that was asked for.
func (r *remote) submit(ctx context.Context) error {
	uploads := r.ask.upload || len(resultsOf(r.spec)) > 0
	defer r.showProgress(r.ask.wait || uploads)()
	if !uploads && !reads(r.spec) {
		return r.start(ctx)
	}
	return inTemp(func(folder string) error {
		if err := r.storePipes(ctx, folder); err != nil {
			return err
		}
		local, err := r.storeResults(ctx, folder)
		if r.ask.upload {
			local = r.spec
		}
		if err == nil && uploads {
			r.along, err = collect(ctx, local)
		}
		if err != nil {
			return err
		}
		return r.start(ctx)
	})
}

// start submits the job with its uploads.
func (r *remote) start(ctx context.Context) error {
	r.started = time.Now()
	job, err := r.send(ctx)
	if err == nil && job.GetUploading() {
		err = r.upload(ctx, job)
	}
	if err != nil {
		return r.link.callError(ctx, err)
	}
	if !r.ask.wait && !r.options.explain {
		return r.app.tellSubmitted(job)
	}
	if r.options.explain {
		defer r.client.Remove(ctx, job.GetId()) // after an error the job only stays in the list
	}
	r.once = r.streams() && r.ask.keep != nil && *r.ask.keep == 0
	r.kept = r.streams() && !r.once
	return r.wait(ctx, job.GetId())
}

func (r *remote) send(ctx context.Context) (*pb.Job, error) {
	ctx, span := telemetry.StartSpan(ctx, "submit")
	defer span.End()
	options := append(r.ask.options(), r.out.rereading)
	if r.along != nil {
		options = append(options, api.With(r.along.files))
		// The answer is needed to cancel the job: without its files it is of no use.
		var stop func()
		ctx, stop = outlasting(ctx, cancelWithin)
		defer stop()
	}
	if r.options.explain {
		return r.client.Plan(ctx, r.spec, options...)
	}
	return r.client.Submit(ctx, r.spec, r.ask.key, options...)
}

// outlasting is a context that ends some time after another one.
func outlasting(ctx context.Context, by time.Duration) (context.Context, func()) {
	longer, end := context.WithCancelCause(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(by, func() { end(context.Cause(ctx)) }) })
	return longer, func() { stop(); end(nil) }
}

// wait follows a job to its end, passes its result on, and tells how it ended. A
// signal ends the waiting, or the job where that was asked for.
func (r *remote) wait(ctx context.Context, id string) error {
	alive, leave := context.WithCancelCause(context.Background())
	defer leave(nil)
	r.alive = alive
	defer r.showProgress(true)()
	stop := context.AfterFunc(ctx, func() {
		if !r.ask.cancel {
			leave(context.Cause(ctx))
			return
		}
		r.progress.cancelling()
		r.cancel(id, context.Cause(ctx).Error())
	})
	defer stop()

	watched := make(chan watchedJob, 1)
	go func() { watched <- r.watch(id) }()
	var broken error
	if r.once {
		broken = r.out.fill(func() error { return r.pass(id) })
	}
	if r.out.err != nil {
		r.cancel(id, "the result could not be written")
	}
	last := <-watched
	if last.err != nil {
		r.progress.stop()
		return r.gone(alive, id, last.err)
	}
	if r.kept && last.job.GetState() == pb.JobState_JOB_STATE_DONE {
		broken = r.pass(id)
	}
	r.progress.stop()
	if alive.Err() != nil {
		return r.gone(alive, id, broken)
	}
	if (r.once || r.kept) && broken == nil && last.job.GetState() == pb.JobState_JOB_STATE_DONE {
		r.out.commit()
	}
	if r.finish != nil {
		return r.finish(last.job)
	}
	return r.ended(ctx, last.job, broken)
}

// showProgress begins to show progress, unless that was done or nobody wants it, and
// returns what ends it.
func (r *remote) showProgress(wanted bool) (stop func()) {
	if r.progress == nil {
		r.progress = newProgress(r.app.stderr, wanted && !r.options.quiet && !r.options.explain)
	}
	return r.progress.stop
}

// gone is the end of waiting before that of the job.
func (r *remote) gone(alive context.Context, id string, err error) error {
	status, ok := isInterrupted(alive)
	if !ok {
		return r.link.callError(context.Background(), err)
	}
	fmt.Fprintf(r.app.stderr, "millrace: stopped waiting, but job %s is still running; use millrace watch %s or millrace cancel %s\n", id, id, id)
	return &exitError{status: status}
}

// pass reads the result and writes it.
func (r *remote) pass(id string) error {
	result, err := r.link.Result(r.alive, id)
	if err != nil {
		return err
	}
	defer result.Close()
	r.out.before = r.progress.stop
	form, err := r.form.of(result.Header(), r.out.file)
	if err != nil {
		return err
	}
	return form.write(result, r.out)
}

// of is the form in which a result is written that is as its header says.
func (f outputForm) of(header *pb.ResultHeader, file *outputFile) (outputForm, error) {
	made := header.GetFormat()
	if file != nil && f.format == "" {
		f.format = file.formatFor(made)
	}
	switch {
	case made == pb.Format_FORMAT_CSV && file.delimiter() != 0:
		return f, fmt.Errorf("the job's result is comma-separated: use .csv instead of %s", file.extension())
	case made == pb.Format_FORMAT_ARROW && f.format == "" && f.terminal:
		f.format = formatTable
	case made == pb.Format_FORMAT_ARROW && f.format == "":
		f.format = "csv"
	case made == pb.Format_FORMAT_ARROW, f.format == "":
	case f.format == formatTable && made == pb.Format_FORMAT_CSV:
		f.format = "csv" // its columns' widths are not known
	case f.format != api.ShortName(made):
		return f, fmt.Errorf("the job's result is %s and can't be written as %s: use the job's format, or submit it again with another --output-format",
			cmp.Or(api.ShortName(made), "bytes"), f.format)
	}
	if f.format == "" && made == pb.Format_FORMAT_CSV {
		f.format = "csv" // with its header
	}
	return f, nil
}
