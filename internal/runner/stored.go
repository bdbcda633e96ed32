package runner

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/open"
	framing "github.com/millrace/millrace/internal/store/output"
	"github.com/millrace/millrace/internal/view"
)

const (
	// storedKey is the idempotency key with which a local run submits its job. All jobs can use the same
	// key, because each job has its own folder in the store.
	storedKey = "run"
	// storedKeepFor is how long the store keeps an ended job. Ten years means in practice that the job
	// stays until a run removes it.
	storedKeepFor = 10 * 365 * 24 * time.Hour
	// cleanupTimeout limits how long an ending run may take to remove its job or release its claim.
	cleanupTimeout = time.Minute
)

var deterministic = proto.MarshalOptions{Deterministic: true}

// storedRun is a local run with --store. Its job stays in the store until the job is finished, so that
// the next run of the same command can continue it.
type storedRun struct {
	*run
	local     Local
	all       store.Store
	name      string               // of the job's folder
	folder    store.Store          // this job's part of the store
	claim     *claim               // reserves the job's --key or output folder; may be nil
	retry     *pb.RetryJobResponse // nil unless this run found an ended job in the store, and retried it
	committed bool                 // an earlier run has put the job's good records into the output
	cleanup   cleanup
}

// cleanup says what happens to a job in the store when its run ends.
type cleanup int

const (
	// touchNothing leaves the store as it is, because this run never started the job, or another run has
	// taken the job over.
	touchNothing cleanup = iota
	// keepJob leaves the job in the store for the next run, and records that no process runs the job
	// now.
	keepJob
	// removeJob deletes the job from the store, and frees its --key or output folder for other jobs.
	removeJob
)

// openStored opens the job's folder in the store. If an earlier, different job uses the same --key or
// output folder, openStored first removes that job.
func (r *run) openStored(ctx context.Context, local Local) (*storedRun, error) {
	if len(r.copies) > 0 {
		return nil, invalid("--store doesn't work with standard input or pipes, which can't be read twice: save the input to a file first")
	}
	if overwritesStore(r.spec, local.Store) {
		return nil, invalid("--overwrite would remove the --store, which is in the output folder: keep the store elsewhere")
	}
	identity := []byte(local.Key)
	if local.Key == "" {
		var err error
		if identity, err = jobIdentity(r.spec, local.Version); err != nil {
			return nil, err
		}
	}
	all, err := open.Store(ctx, local.Store)
	if err != nil {
		return nil, err
	}
	folder := fmt.Sprintf("%s%x", store.RunsPrefix, sha256.Sum256(identity))
	claim, err := r.makeClaim(ctx, all, folder, local.Key)
	if err != nil {
		return nil, errors.Join(err, all.Close())
	}
	s := &storedRun{run: r, local: local, all: all, name: folder, folder: store.Under(all, folder), claim: claim}
	if r.spec.GetFollow() == nil {
		if err := s.compare(ctx); err != nil {
			return nil, errors.Join(err, all.Close())
		}
	}
	return s, nil
}

// jobIdentity returns bytes that are equal for two runs of the same command. A stream's
// identity consists of the working directory and the stream's name, source and sink. So a stream with a
// changed query replaces the earlier stream.
func jobIdentity(spec *pb.JobSpec, version string) ([]byte, error) {
	workDir, err := filepath.Abs(".")
	if err != nil {
		return nil, err
	}
	if spec.GetFollow() != nil {
		route := &pb.JobSpec{Name: spec.GetName(), Source: spec.GetSource(), Sink: spec.GetSink()}
		return deterministic.MarshalAppend([]byte(workDir+"\n"), route)
	}
	return deterministic.MarshalAppend([]byte(version+"\n"+workDir+"\n"), withoutCode(spec))
}

// fingerprintSuffix turns the name of a job's folder into that of its fingerprint.
const fingerprintSuffix = ".fingerprint"

// maxFingerprintBytes limits the size of a stored fingerprint.
const maxFingerprintBytes = 16 << 20

// compare applies checkChanges to the job in the store, and then stores the current fingerprint.
func (s *storedRun) compare(ctx context.Context) error {
	name, now := s.name+fingerprintSuffix, fingerprintOf(ctx, s.spec)
	var before fingerprint
	text, err := framing.ReadSingle(ctx, s.all, name, maxFingerprintBytes)
	if errors.Is(err, store.ErrMissing) {
		before = now
	} else if err = cmp.Or(err, json.Unmarshal(text, &before)); err != nil {
		return fmt.Errorf("%w; use another --store", err)
	}
	ifChanged := s.local.IfChanged
	if s.local.Key != "" {
		ifChanged = cmp.Or(ifChanged, Keep)
	}
	restart, err := s.checkChanges(before, now, ifChanged)
	if err != nil && s.appends() {
		err = invalid("%v; a restart appends all records, also those that the earlier run has appended", err)
	}
	if restart {
		err = s.discard(ctx)
	}
	if s.editedInput { // the plan still has the first run's files
		now.Input = before.Input
	}
	current, _ := json.Marshal(now) // it has only strings
	if err != nil || bytes.Equal(current, text) {
		return err
	}
	err = cmp.Or(s.all.Delete(ctx, name), s.all.Create(ctx, name, bytes.NewReader(framing.Single(current))))
	if errors.Is(err, store.ErrExists) { // a concurrent run was first
		return nil
	}
	return err
}

// discard removes the earlier run's job, so that this run starts again.
func (s *storedRun) discard(ctx context.Context) error {
	switch c := s.claim; {
	case c == nil:
		return deleteStored(ctx, s.all, s.name)
	case c.contested:
		return invalid("another process may still be running this job: let that command finish")
	}
	return s.claim.removeJob(ctx)
}

// deleteStored deletes a job's folder in a store, and then its fingerprint.
func deleteStored(ctx context.Context, all store.Store, folder string) error {
	if err := store.DeleteAll(ctx, all, folder+"/"); err != nil {
		return err
	}
	return all.Delete(ctx, folder+fingerprintSuffix)
}

// follow starts or continues the job, and waits for it to end. An interruption stops the embedded
// cluster, and leaves the job in the store.
func (s *storedRun) follow(ctx context.Context, cluster *embedded.Cluster) error {
	err := cluster.Wait(ctx)
	if err == nil {
		// Finish the submission even after an interruption, because the claim needs the job's ID.
		err = orInterrupted(cluster.Alive(), s.resume(cluster.Alive()))
	}
	if err == nil {
		defer context.AfterFunc(ctx, func() { s.interrupt(cluster, context.Cause(ctx)) })()
		err = s.run.follow(ctx, cluster.Alive())
		if s.committed {
			s.summary.Output = nil // it counts the earlier run's files
		}
		if s.committed && s.retry != nil {
			s.summarizeRetry(s.retry)
			if err == nil {
				s.notef("%s", view.RetrySummary(s.summary))
			}
		}
		if s.isFinished(s.latest.Load()) {
			s.cleanup = removeJob
		}
		if s.cleanup == removeJob && s.retry != nil && s.latest.Load().GetHasEarlierResult() {
			s.hintf("the next run of this command starts the job anew")
		}
	}
	if errors.Is(context.Cause(cluster.Alive()), embedded.ErrTakenOver) {
		s.cleanup = touchNothing
	}
	s.summary.Local.Resumable = s.cleanup == keepJob && s.latest.Load() != nil
	if err != nil && ctx.Err() != nil && s.cleanup != removeJob {
		return &interruptedError{"interrupted: run the same command again to continue", context.Cause(ctx)}
	}
	return err
}

// resume submits the job, or finds the job of an earlier run and retries its unfinished work.
func (s *storedRun) resume(ctx context.Context) error {
	// Store the claim before the job, so that a killed process never leaves an unclaimed job.
	if err := s.claim.hold(ctx, ""); err != nil {
		return err
	}
	s.cleanup = keepJob
	if s.spec.GetFollow() != nil {
		return s.resumeStream(ctx)
	}
	if err := s.submit(ctx, storedKey, api.KeepFor(storedKeepFor)); err != nil {
		// The submission differs from the earlier one if the Python code has changed.
		earlier, _ := s.client.List(ctx, 1)
		if len(earlier) == 0 || api.CodeOf(err) != api.Invalid || earlier[0].GetUploading() {
			return err
		}
		s.latest.Store(earlier[0])
	}
	job := s.latest.Load()
	if err := s.claim.hold(ctx, job.GetId()); err != nil {
		return err
	}
	if s.committed = !s.readsResult() && api.HasResult(job); s.committed && s.appends() {
		s.notef("an earlier run has appended the good records, so they are not added again")
	}
	s.takesEarlierResult = job.GetHasEarlierResult() && !s.hasWorkLeft(job)
	if s.hasWorkLeft(job) {
		retry, err := s.client.Retry(ctx, job.GetId())
		if err != nil && api.CodeOf(err) == api.Conflict && s.committed {
			s.hintf("--allow-bad ends the job without these records, and --dead-letters FILE saves them")
		}
		if err != nil {
			return err
		}
		job, s.retry = retry.GetJob(), retry
		s.latest.Store(job)
		if n := retry.GetRecords(); n > 0 {
			unit := "failed record"
			if jobspec.HasRuns(s.spec, jobspec.RunsPerRecord) || jobspec.HasRuns(s.spec, jobspec.RunsPerFile) {
				unit = "failed run"
			}
			s.notef("continuing an earlier run: %s tried again", view.Count(n, unit+" is", unit+"s are"))
			return nil
		}
	}
	if done := job.GetStats().GetBatchesDone(); done > 0 {
		s.notef("continuing an earlier run: %s done", view.Count(done, "batch is", "batches are"))
	}
	return nil
}

// resumeStream starts a streaming job, or continues the one in the store. If the stored job has ended or
// the spec has changed, resumeStream submits a new job, which starts from the stream's last checkpoint.
func (s *storedRun) resumeStream(ctx context.Context) error {
	earlier, err := s.client.List(ctx, 0) // newest first
	if err != nil {
		return err
	}
	keep := api.KeepFor(storedKeepFor)
	if len(earlier) == 0 {
		if len(s.spec.GetSource().GetFiles()) > 1 && s.local.Key == "" {
			s.notef("reading from the start: a later run continues only if it names the same files; quote patterns, or give --key")
		}
		return s.submit(ctx, keyAfter(earlier), keep)
	}
	if !api.Ended(earlier[0].GetState()) {
		// Submit again with the newest job's idempotency key. This succeeds only if the spec is
		// unchanged.
		if err := s.submit(ctx, keyAfter(earlier[1:]), keep); err == nil || api.CodeOf(err) != api.Invalid {
			return err
		}
	}
	// Continue from the newest job that has a checkpoint. A job that failed early may have none.
	hasCheckpoint := func(j *pb.Job) bool { return j.GetStats().GetBatchesDone() > 0 }
	replaced := earlier[max(0, slices.IndexFunc(earlier, hasCheckpoint))]
	if !api.HasResult(replaced) {
		s.notef("continuing from the last checkpoint of job %s", replaced.GetId())
	}
	err = s.submit(ctx, keyAfter(earlier), keep, api.Replacing(replaced.GetId()))
	// Remove the older jobs that have ended. Keep the replaced job. Also keep earlier[0], because the new
	// job's key contains the ID of earlier[0].
	for _, old := range earlier[1:] {
		if err == nil && old != replaced && api.Ended(old.GetState()) {
			err = s.client.Remove(ctx, old.GetId())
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

// hasWorkLeft reports whether an ended job has work that a run should retry. If the job is done, that
// work is its bad records. These aren't retried if the user passed --allow-bad.
func (s *storedRun) hasWorkLeft(job *pb.Job) bool {
	return job.GetRetriable() && !(api.HasResult(job) && s.local.AllowBad)
}

// appends reports whether the job adds to a folder or a table, or sends messages.
func (s *storedRun) appends() bool {
	return jobspec.IfExistsOf(s.spec.GetSink()) == pb.IfExists_IF_EXISTS_APPEND || jobspec.SendsMessages(s.spec.GetSink())
}

// isFinished reports whether the job can be removed from the store, because no later run needs it.
func (s *storedRun) isFinished(job *pb.Job) bool {
	if s.spec.GetFollow() != nil || !api.Ended(job.GetState()) { // the next run of a stream needs its checkpoint
		return false
	}
	if api.HasResult(job) && s.appends() { // bad records fail the command, and its repetition must not add the good ones again
		return s.local.AllowBad || recordsSetAside(job) == 0
	}
	hopeless := s.retry != nil && isHopeless(job) // removing the job lets the next run start over
	if s.committed {                              // only a retry can complete the output, so a denied request must not end the job
		hopeless = hopeless && job.GetFailureClass() == pb.OutcomeClass_OUTCOME_CLASS_INPUT_GONE
	}
	if s.hasWorkLeft(job) && job.GetStats().GetBatchesDone() > 0 && !hopeless {
		return false
	}
	// A reader that has closed the pipe, such as head, doesn't want the rest of the result.
	return !s.undelivered || errors.Is(s.Output.Err(), syscall.EPIPE)
}

// isHopeless reports whether a job that was continued has failed on missing or changed input, or on a stage
// that the worker can't run.
func isHopeless(job *pb.Job) bool {
	class := job.GetFailureClass()
	return class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_GONE || class == pb.OutcomeClass_OUTCOME_CLASS_UNABLE
}

// close keeps or removes the job as s.cleanup says, and closes the store. The embedded cluster must have
// stopped.
func (s *storedRun) close() (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	switch s.cleanup {
	case keepJob:
		err = s.claim.release(ctx)
	case removeJob:
		if err = deleteStored(ctx, s.all, s.name); err == nil {
			err = s.claim.delete(ctx)
		}
	}
	return cmp.Or(err, s.recordWritten(ctx), s.folder.Close())
}
