package cli

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	sources "github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/open"
	"github.com/millrace/millrace/internal/view"
)

// A job of `run` with --store lies in a folder of that store until it has ended,
// and whoever runs it again goes on with it.

const (
	// runsFolder is where such jobs lie, each in a folder of its own.
	runsFolder = store.RunsPrefix
	// lastingKey is the job's key: there is one in a folder.
	lastingKey = "run"
	// lastingResult is how long the result is there for who begins again.
	lastingResult = 10 * 365 * 24 * time.Hour
	// cleanWithin is how long it may take to remove a job that has ended.
	cleanWithin = time.Minute
)

var deterministic = proto.MarshalOptions{Deterministic: true}

// openStore opens the place of this job, nil where none was asked for.
func (r *job) openStore(ctx context.Context) (store.Store, error) {
	if r.options.store == "" || r.options.explain {
		return nil, nil
	}
	if len(r.stored) > 0 {
		return nil, usage("--store doesn't work with standard input or pipes, which can't be read twice: save the input to a file first")
	}
	name := []byte(r.options.key)
	if len(name) == 0 {
		var err error
		if name, err = r.identity(ctx); err != nil {
			return nil, failed(err)
		}
	}
	all, err := open.Store(ctx, r.options.store)
	if err != nil {
		return nil, failed(err)
	}
	run := fmt.Sprintf("%s%x", runsFolder, sha256.Sum256(name))
	if r.leftover, err = r.newLeftover(all, run); r.leftover != nil {
		var removed bool
		if removed, err = r.leftover.replace(ctx); removed {
			fmt.Fprintln(r.progress, "millrace: starting anew: the job or its input has changed since the run that failed")
		}
	}
	if err != nil {
		return nil, failed(errors.Join(err, all.Close()))
	}
	return store.Under(all, run), nil
}

// identity is the same for two jobs that do the same with the same files. Where the input
// never ends it is the same for all that bring it to the same place: who does so with another
// query takes the place of the one before.
func (r *job) identity(ctx context.Context) ([]byte, error) {
	here, err := filepath.Abs(".")
	if err != nil {
		return nil, err
	}
	all := fmt.Appendf(nil, "%s\n%s\n", Version, here)
	same := []proto.Message{r.spec}
	if r.spec.GetFollow() != nil {
		all = fmt.Appendf(nil, "%s\n", here)
		same = []proto.Message{&pb.JobSpec{Name: r.spec.GetName(), Source: r.spec.GetSource(), Sink: r.spec.GetSink()}}
	} else if api.HasInput(r.spec) {
		list, err := sources.List(ctx, r.spec.GetSource(), sources.Options{})
		if err != nil {
			return nil, err
		}
		same = append(same, &pb.Plan{Fragments: list})
	}
	for _, t := range api.Tables(r.spec) {
		// The job reports a table that it can't find, and a stream reloads its tables.
		if list, err := sources.List(ctx, t.GetSource(), sources.Options{}); err == nil && r.spec.GetFollow() == nil {
			same = append(same, &pb.Plan{Fragments: list})
		}
	}
	for _, m := range same {
		if all, err = deterministic.MarshalAppend(all, m); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// begin submits the job, or finds the one that an earlier process began.
func (r *job) begin(ctx context.Context) (*pb.Job, error) {
	if r.lasting == nil {
		return r.client.Submit(ctx, r.spec, "", api.ReadOnce(), r.out.rereading)
	}
	if r.spec.GetFollow() != nil {
		return r.goOn(ctx)
	}
	job, err := r.client.Submit(ctx, r.spec, lastingKey, api.KeepFor(lastingResult))
	if err == nil {
		job, err = r.retryStored(ctx, job)
	}
	if done := job.GetStats().GetBatchesDone(); done > 0 {
		fmt.Fprintf(r.progress, "millrace: continuing an earlier run: %s done\n", view.Count(done, "batch is", "batches are"))
		if r.options.key != "" {
			fmt.Fprintln(r.progress, "millrace: with --key, the input is that of the first run: new files and changes to finished files are ignored; another --key starts anew")
		}
	}
	return job, err
}

// goOn finds the job that an earlier process began of an input that never ends. Where that has
// failed, or was another one of the same --key, this one takes its place.
func (r *job) goOn(ctx context.Context) (*pb.Job, error) {
	key := func(before []*pb.Job) string { // that of the job behind them
		if len(before) == 0 {
			return lastingKey
		}
		return lastingKey + "-after-" + before[0].GetId()
	}
	before, err := r.client.List(ctx, 0)
	if err != nil {
		return nil, err
	}
	options := []api.SubmitOption{api.KeepFor(lastingResult)}
	if len(before) == 0 {
		if len(r.spec.GetSource().GetFiles()) > 1 && r.options.key == "" {
			fmt.Fprintln(r.progress, "millrace: reading from the start: a later run continues only if it names the same files; quote patterns, or give --key")
		}
		return r.client.Submit(ctx, r.spec, key(before), options...)
	}
	if !api.Ended(before[0].GetState()) {
		if same, err := r.client.Submit(ctx, r.spec, key(before[1:]), options...); err == nil || api.CodeOf(err) != api.Invalid {
			return same, err
		}
	}
	// A run that failed before its first checkpoint doesn't know the position.
	last := before[max(0, slices.IndexFunc(before, func(j *pb.Job) bool { return j.GetStats().GetBatchesDone() > 0 }))]
	if last.GetState() != pb.JobState_JOB_STATE_DONE {
		fmt.Fprintf(r.progress, "millrace: continuing from the last checkpoint of job %s\n", last.GetId())
	}
	next, err := r.client.Submit(ctx, r.spec, key(before), append(options, api.Replacing(last.GetId()))...)
	for _, old := range before[1:] { // before[0] stays, because the new job's key names it
		if err == nil && old != last && api.Ended(old.GetState()) {
			err = r.client.Remove(ctx, old.GetId())
		}
	}
	return next, err
}

// errLeft ends a cluster whose job another process may go on with.
var errLeft = errors.New("left for another run")

// left is the end of what runs a job before that of the job.
func (r *job) left(ctx context.Context, err error) error {
	status, ok := isInterrupted(ctx)
	if !ok || r.lasting == nil {
		return failed(cmp.Or(context.Cause(r.alive), err))
	}
	return &exitError{status, errors.New("interrupted: run the same command again to continue")}
}

// close lets go of the place of this job, and clears it when the job is over. What
// a fault leaves there is in the way of the same job only.
func (r *job) close() (err error) {
	if r.lasting == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), cleanWithin)
	defer cancel()
	if r.over && r.spec.GetFollow() == nil { // the next run of a stream continues from its checkpoint
		err = store.DeleteAll(ctx, r.lasting, "")
	} else if r.kept != "" && r.leftover != nil {
		err = r.leftover.save(ctx, r.kept)
	}
	return errors.Join(err, r.lasting.Close())
}
