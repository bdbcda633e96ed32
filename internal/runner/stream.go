package runner

import (
	"cmp"
	"context"
	"errors"
	"path/filepath"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/open"
)

// storedKey is the idempotency key of a stream's first job, and of an incremental run's jobs. All can use the same
// key, because each has its own folder in the store.
const storedKey = "run"

// runStoredStream starts or continues a stream with --store. An interruption leaves its job in the store.
func (r *run) runStoredStream(ctx context.Context, local Local, config embedded.Config) error {
	if len(r.copies) > 0 {
		return invalid("--store doesn't work with pipes in a stream, which can't be read twice: save the input to a file first")
	}
	name, err := streamName(r.spec, local.Key)
	if err != nil {
		return err
	}
	all, err := open.Store(ctx, local.Store)
	if err != nil {
		return orInterrupted(ctx, err)
	}
	defer all.Close()
	config.Store, config.Logged = store.Under(all, store.RunsPrefix+name), true
	cluster, err := r.start(ctx, config)
	if err != nil {
		return err
	}
	if err = cluster.Wait(ctx); err == nil {
		err = orInterrupted(cluster.Alive(), r.resumeStream(cluster.Alive(), local.Key))
	}
	if err == nil {
		defer context.AfterFunc(ctx, func() { r.interrupt(cluster, context.Cause(ctx)) })()
		err = r.follow(ctx, cluster.Alive())
		r.summary.Local.Resumable = !errors.Is(context.Cause(cluster.Alive()), embedded.ErrTakenOver)
	}
	if err != nil && ctx.Err() != nil {
		err = &interruptedError{"interrupted: run the same command again to continue", context.Cause(ctx)}
	}
	return cmp.Or(err, cluster.Close())
}

// streamName names a stream's folder in the store. Without a key, it depends on the working directory and the
// stream's name, source and sink. So a stream with a changed query replaces the earlier stream.
func streamName(spec *pb.JobSpec, key string) (string, error) {
	if key != "" {
		return hashOf([]byte(key)), nil
	}
	workDir, err := filepath.Abs(".")
	route := &pb.JobSpec{Name: spec.GetName(), Source: spec.GetSource(), Sink: spec.GetSink()}
	return hashOf(append([]byte(workDir+"\n"), encode(route)...)), err
}

// resumeStream starts a streaming job, or continues the one in the store. If the stored job has ended or
// the spec has changed, resumeStream submits a new job, which starts from the stream's last checkpoint.
func (r *run) resumeStream(ctx context.Context, key string) error {
	earlier, err := r.client.List(ctx, 0) // newest first
	if err != nil {
		return err
	}
	keep := api.KeepFor(embedded.KeepFor)
	if len(earlier) == 0 {
		if len(r.spec.GetSource().GetFiles()) > 1 && key == "" {
			r.notef("reading from the start: a later run continues only if it names the same files; quote patterns, or give --key")
		}
		return r.submit(ctx, keyAfter(earlier), keep)
	}
	if !api.Ended(earlier[0].GetState()) {
		// Submit again with the newest job's idempotency key. This succeeds only if the spec is
		// unchanged.
		if err := r.submit(ctx, keyAfter(earlier[1:]), keep); err == nil || api.CodeOf(err) != api.Invalid {
			return err
		}
	}
	// Continue from the newest job that has a checkpoint. A job that failed early may have none.
	hasCheckpoint := func(j *pb.Job) bool { return j.GetStats().GetBatchesDone() > 0 }
	replaced := earlier[max(0, slices.IndexFunc(earlier, hasCheckpoint))]
	if !api.HasResult(replaced) {
		r.notef("continuing from the last checkpoint of job %s", replaced.GetId())
	}
	err = r.submit(ctx, keyAfter(earlier), keep, api.Replacing(replaced.GetId()))
	// Remove the older jobs that have ended. Keep the replaced job. Also keep earlier[0], because the new
	// job's key contains the ID of earlier[0].
	for _, old := range earlier[1:] {
		if err == nil && old != replaced && api.Ended(old.GetState()) {
			err = r.client.Remove(ctx, old.GetId())
		}
	}
	return err
}

// keyAfter returns the idempotency key for a stream's next job. The caller passes the stream's previous
// jobs, newest first.
func keyAfter(earlier []*pb.Job) string {
	if len(earlier) == 0 {
		return storedKey
	}
	return storedKey + "-after-" + earlier[0].GetId()
}
