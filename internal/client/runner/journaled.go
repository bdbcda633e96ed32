package runner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxKeptBytes limits the size of a result that a run keeps in the state folder. It also limits the finished
	// batches that an incomplete run copies there.
	maxKeptBytes = 1 << 30
	// maxQueryResult is the largest result, in bytes, that is kept for a job whose batches aren't logged as it
	// runs, such as a plain query. Queries are cheap to repeat, and should not need temporary space for a large
	// result.
	maxQueryResult = 128 << 20
	// minSpareBytes is how much free space the state folder must have for a running job's batches to be logged
	// there.
	minSpareBytes = 256 << 20
	// socketName is the coordinator's socket in the run's temporary folder.
	socketName = "socket"
)

// journaledRun connects a local run with its journal.
type journaledRun struct {
	*run
	local  Local
	header *journalpb.Header
	store  *journal.Store // nil without a writable state folder
	// journal is locked while it is set. It is nil until the job starts, and stays nil if the run keeps no journal.
	journal *journal.Journal
	retry   *pb.RetryJobRequest // nil for a new job
}

// isDurable reports whether the user has explicitly asked for a journal, with --store or --key. Such a run fails if
// it can't keep a journal.
func (l Local) isDurable() bool { return l.Store != "" || l.Key != "" && !l.TemporaryKey }

// runJournaled runs a job with a journal. If the run's key belongs to an incomplete job, it continues that job
// instead of starting a new one.
func (r *run) runJournaled(ctx context.Context, local Local) (err error) {
	if local.TemporaryKey && (local.Keep == 0 || r.readsPipe()) {
		local.Key = ""
	}
	c := &journaledRun{run: r, local: local, header: r.newHeader(local)}
	if err := c.openStore(ctx); err != nil {
		return err
	}
	if c.store != nil {
		defer c.store.Close()
	}
	unlock, err := c.store.LockBookmark(ctx, c.header)
	if err != nil {
		return err
	}
	defer unlock()
	if err := c.continueEarlier(ctx); err != nil {
		return err
	}
	defer c.unlock()
	if c.store != nil && local.Key != "" {
		if isComplete, err := c.findKey(ctx); err != nil || isComplete {
			return err
		}
	}
	return r.runEmbedded(ctx, local, c.runOn)
}

func (r *run) readsPipe() bool { return ReadsStdin(r.spec) || len(pipeInputs(r.spec)) > 0 }

// printsResult reports whether the result goes to standard output.
func (r *run) printsResult(local Local) bool { return r.readsResult() && local.OutputFile == "" }

// newHeader returns the journal header for the job that is about to start.
func (r *run) newHeader(local Local) *journalpb.Header {
	h := &journalpb.Header{
		Job: &pb.Job{
			Id: journal.NewID(), Name: r.spec.GetName(), Title: cmp.Or(r.spec.GetName(), wire.SummarizeSpec(r.spec)),
			Submitted: timestamppb.Now(), Follows: r.spec.GetFollow() != nil,
		},
		Keep: durationpb.New(local.Keep), Key: local.Key, TemporaryKey: local.TemporaryKey, Version: protocol.PlanRequirement(),
		Output: r.Output.Describe(), Code: fingerprintWith(r.spec, nil).Code, Definitions: local.Definitions,
		ExplicitTimeZone: !local.FilledTimeZone,
	}
	h.WorkDir, _ = os.Getwd() // ignore the error: a later retry reports the missing folder
	h.Modules = pythonFiles(r.spec, h.WorkDir)
	spec := proto.CloneOf(r.spec)
	ensureSource(spec).Folder = absolute(h.WorkDir, spec.GetSource().GetFolder())
	if spec.GetFollow() != nil && ReadsStdin(spec) { // mark standard input in the same way as copyPipes does later
		spec.Source.Stdin = true
	}
	if files := spec.GetSink().GetFiles(); files != nil {
		files.Folder = location.Clean(absolute(h.WorkDir, files.GetFolder()))
		h.Folder = files.Folder
	}
	if r.printsResult(local) && slices.Contains([]string{output.Table, output.CSV}, r.Output.Format) {
		// Leave the format out of the job's identity, so that the job is the same whether it prints to a terminal
		// or to a pipe.
		spec.Sink = nil
	}
	h.Identity = jobspec.IdentityOf(&pb.SubmitJobRequest{Spec: spec}, &workpb.ClientOptions{
		UsesLocalTimeZone: local.FilledTimeZone,
		RealPaths:         jobspec.RealPaths(spec),
	})
	h.Output.File = local.OutputFile
	if r.Output.CanReset() {
		jobspec.SetOutputFile(h.Identity, absolute(h.WorkDir, local.OutputFile))
		h.Output.Replaces = FileVersion(local.OutputFile)
	}
	return h
}

// openStore opens the store for the run's journal. Even a run that keeps no journal needs the store, to mark the
// earlier jobs that its output supersedes.
func (c *journaledRun) openStore(ctx context.Context) (err error) {
	switch l := c.local; {
	case l.Key != "" && c.readsPipe():
		return invalid("--key doesn't work with standard input or pipes, which can't be read twice: save the input to a file first")
	case len(l.Key) > jobspec.MaxKeyBytes:
		return invalid("--key has %d bytes; at most %d are allowed", len(l.Key), jobspec.MaxKeyBytes)
	case c.header.Identity.GetBookmarkHash() != 0:
		c.store, err = journal.OpenSynced(ctx, l.Store)
		if err != nil && l.Store == "" {
			return invalid("the job needs a place for its bookmark: %v; add --store FOLDER, or set XDG_STATE_HOME", err)
		}
	case l.isDurable() && l.Keep == 0:
		return invalid("--key and --store need the job's journal, but --keep 0 keeps nothing: leave out one of them")
	case l.isDurable():
		c.store, err = journal.OpenSynced(ctx, l.Store)
		if err != nil && l.Store == "" {
			return invalid("--key needs a place for the job's journal: %v; add --store FOLDER, or set XDG_STATE_HOME", err)
		}
	case l.Keep > 0:
		c.store, _ = journal.Open(ctx, "") // on an error, the job runs without a journal
	case c.header.Identity.GetOutputHash() != 0:
		c.store, _ = journal.Existing(ctx, "")
	}
	return err
}

func (c *journaledRun) unlock() {
	if c.journal != nil {
		c.journal.Unlock()
	}
}

// runOn runs the job on a new embedded cluster, and records its outcome.
func (c *journaledRun) runOn(ctx context.Context, config embedded.Config) error {
	config.Environment = LocalEnvironment(c.header.GetExplicitTimeZone())
	if err := c.begin(ctx, &config); err != nil {
		return orInterrupted(ctx, err)
	}
	cluster, err := c.start(ctx, config)
	if err != nil {
		return errors.Join(err, c.end(ctx, journal.Ending{}))
	}
	c.abandon = func() { c.interrupt(cluster, context.Cause(ctx)) }
	if err = cluster.Wait(ctx); err == nil && c.retry != nil {
		err = c.goOn(ctx, cluster.Alive())
	} else if err == nil {
		err = c.runOnce(ctx, cluster.Alive())
	}
	c.warnOfEditedCode(c.header.Code)
	ending := journal.Ending{Detail: c.inspect(cluster.Alive()), Printed: c.printsResult(c.local)}
	err = cmp.Or(err, c.stopCluster(ctx, cluster))
	// This run's lock has expired and another run has taken over the job, so leave the journal alone.
	if errors.Is(context.Cause(cluster.Alive()), embedded.ErrTakenOver) {
		return embedded.ErrTakenOver
	}
	ending.Stored = cluster.Stored()
	if failed := c.end(ctx, ending); failed != nil {
		c.notef("the journal of job %s is incomplete: %v", c.header.Job.GetId(), failed)
	}
	return err
}

// begin marks the job as running in its journal, and sets the fields of config that say where the job's state is
// stored.
func (c *journaledRun) begin(ctx context.Context, config *embedded.Config) (err error) {
	h := c.header
	config.JobID, config.ReadsEdited = h.Job.GetId(), c.readsEdited(ctx)
	if c.store == nil {
		return nil
	}
	if h.Identity.GetBookmarkHash() != 0 {
		config.Bookmarks = c.store.Objects()
	}
	h.Job.State = pb.JobState_JOB_STATE_RUNNING
	h.Job.Ended = nil
	h.Job.Expires = nil
	h.Job.Failure = nil
	h.Job.Retriable = false
	h.Job.Notes = nil
	h.Resources = c.local.Resources
	h.Socket = filepath.Join(config.Folder, socketName)
	if c.retry != nil {
		err = c.journal.Save(ctx)
	} else {
		config.RetainBytes, err = c.create(ctx)
	}
	if c.journal != nil {
		config.Socket = h.Socket
		config.Outlives = true
		config.Logged = h.HasBatches
		if config.Logged {
			config.Store = c.journal.Objects()
		}
	}
	config.Resumable = h.Durable
	return err
}

// create adds the journal of a new job, and returns the maximum number of result bytes to keep.
func (c *journaledRun) create(ctx context.Context) (retainBytes int64, err error) {
	h := c.header
	if h.Folder != "" && !sharesFolder(c.spec) && sink.HasStaging(ctx, h.Folder) {
		for _, id := range c.store.ClearOutput(ctx, h, c.failsAnyway(ctx)) {
			c.hintf("starting over: the unfinished job %s had the same output folder, and can't be retried any more", id)
		}
	}
	h.Durable = c.local.isDurable()
	isCostly := h.Key != "" || slices.ContainsFunc(jobspec.Stages(c.spec), jobspec.RunsUsersCode)
	switch spare := c.store.Spare(); {
	case c.local.Keep == 0:
		return 0, nil
	case len(c.copies) > 0, c.spec.GetSource().GetStdin():
		h.Obstacle = "its input was a pipe or standard input (next time, save the input to a file)"
	// A stream needs no log. If it fails, it saves its checkpoint at the end. If it is killed, its bookmark has a
	// checkpoint.
	case h.Job.Follows:
		retainBytes = maxQueryResult
	case c.local.Store != "":
		h.HasBatches = true
		retainBytes = math.MaxInt64
	case h.Durable, isCostly && spare > minSpareBytes:
		h.HasBatches = true
		retainBytes = min(maxKeptBytes, spare/2)
	default:
		retainBytes = maxQueryResult
	}
	c.journal, err = c.store.Create(ctx, h)
	if err != nil && !h.Durable {
		return 0, nil
	}
	return retainBytes, err
}

// failsAnyway reports whether the new job is certain to fail, because its input is missing or its output folder
// has files that it may not replace.
func (c *journaledRun) failsAnyway(ctx context.Context) bool {
	all := source.Options{Uncommitted: true}
	if src := c.spec.GetSource(); len(src.GetFiles()) > 0 && c.spec.GetFollow() == nil && endpoint.OfSource(src) == nil {
		if _, err := source.List(ctx, c.spec.GetSource(), all); err != nil {
			return true
		}
	}
	// Ignore errors, because List fails for an empty folder.
	files, _ := source.List(ctx, &pb.Source{Files: []string{c.header.Folder + "/"}}, all)
	return len(files) > 0 && !c.header.Identity.GetOverwritesOutput()
}

// sharesFolder reports whether other jobs may write to the job's output folder, too.
func sharesFolder(spec *pb.JobSpec) bool {
	mode := spec.GetSink().GetFiles().GetIfExists()
	if spec.GetIncremental() {
		return mode != pb.IfExists_IF_EXISTS_OVERWRITE
	}
	return mode != pb.IfExists_IF_EXISTS_UNSPECIFIED && mode != pb.IfExists_IF_EXISTS_OVERWRITE
}

// inspect returns the job's detail for its journal, or nil.
func (c *journaledRun) inspect(calls context.Context) *pb.JobDetail {
	if c.journal == nil || c.summary.GetWallTime() == nil {
		return nil
	}
	// Ignore errors, because most of the detail can also be read from the job's log.
	seen, _ := c.client.Inspect(calls, &pb.InspectRequest{Jobs: []string{c.header.Job.GetId()}})
	return cmp.Or(seen.GetJobs()...)
}

// end records the outcome, after the cluster has stopped.
func (c *journaledRun) end(ctx context.Context, e journal.Ending) error {
	h := c.header
	job := c.latest.Load()
	interrupted := ctx.Err() != nil
	ctx = context.WithoutCancel(ctx)
	if interrupted && job.GetStats().GetBatchesDone() > 0 && !api.Finished(job.GetState()) && c.sendsAtEnd() {
		c.notef("%s may have a part of the result, and a new job sends all records again", jobspec.Destination(c.spec.GetSink()))
	}
	delivered := api.Finished(job.GetState()) && c.summary.GetWallTime() != nil && !c.undelivered
	if delivered && c.store != nil {
		h.Committed = timestamppb.Now()
		defer c.store.Supersede(ctx, h)
	}
	switch {
	case c.journal == nil:
		return nil
	case e.Stored == nil && c.retry == nil && job == nil: // the job was refused, so there is nothing to record
		return c.journal.Erase(ctx)
	case e.Stored == nil || job == nil: // the outcome is unknown, so leave the journal as a killed run would
		return nil
	}
	if c.local.Store == "" && note.StoreFull.Caused(job.GetFailure()) {
		c.notef("the state folder has no room for this job's batches: run it with --store FOLDER on a larger disk, or with --keep 0")
	}
	lacksRecords := job.GetRetriable() || e.Stored.IsResultConsumed() && recordsDeadLettered(job) > 0
	h.Complete = delivered && !lacksRecords
	if !h.Complete {
		h.Obstacle = cmp.Or(h.Obstacle, c.obstacle(job, e.Stored, interrupted))
	}
	if c.Output.Saved() != nil {
		h.Output.Replaces = FileVersion(h.Output.File)
	}
	h.Job = c.forHeader(cmp.Or(e.Detail.GetJob(), job))
	h.Job.Retriable = !h.Complete && h.Obstacle == ""
	err := c.journal.End(ctx, e)

	job = proto.CloneOf(job)
	job.Retriable = h.Job.Retriable
	job.Expires = h.Job.Expires
	c.latest.Store(job)
	c.summary.Local.Journal = job.GetId()
	c.summary.Local.Resumable = job.Retriable && h.Key != ""
	if losesWork := !h.Complete && !job.Retriable && job.GetStats().GetBatchesDone() > 0; losesWork && !job.GetFollows() &&
		!c.pipeIsClosed() {
		c.hintf("this run can't be retried, because %s", h.Obstacle)
	}
	return err
}

func (r *run) sendsAtEnd() bool {
	return jobspec.SendsMessages(r.spec.GetSink()) && r.spec.GetFollow() == nil && !r.spec.GetIncremental()
}
func (r *run) pipeIsClosed() bool { return errors.Is(r.Output.Err(), syscall.EPIPE) }

const resultNotKept = "its result was too large to keep (a job with --store or -o FOLDER/ has no such limit)"

// obstacle returns why an incomplete job can't be retried, or "".
func (c *journaledRun) obstacle(job *pb.Job, stored *coordinator.StoredJob, interrupted bool) string {
	switch {
	case stored.IsResultConsumed():
		return resultNotKept
	case note.BookmarkMovedOn.Caused(job.GetFailure()) && !job.GetHasEarlierResult():
		return "another job has changed its bookmark"
	case note.AlertRefused.Caused(job.GetFailure()) && !job.GetHasEarlierResult():
		return "the next run takes its place"
	case api.Ended(job.GetState()) && !job.GetRetriable() && !api.HasResult(job):
		return "it ended while its result was committed to the output"
	case c.header.HasBatches:
	// After Ctrl-C, a closed pipe is no obstacle, because Ctrl-C also ends the pipe's reader.
	case c.pipeIsClosed() && !interrupted:
		return "the reader of its output had read enough"
	case stored.SizeBytes() > maxKeptBytes:
		return fmt.Sprintf("its finished batches exceed %d GiB (a job with --store has no such limit)", maxKeptBytes>>30)
	}
	return ""
}

// maxStatusBytes limits the size of the job's status in a header.
const maxStatusBytes = 32 << 10

// forHeader returns the job's status as it is saved in the journal's header: with the client's notes added, and
// secrets removed.
func (r *run) forHeader(job *pb.Job) *pb.Job {
	job = proto.CloneOf(job)
	r.restoreNames(job)
	r.emitting.Lock()
	defer r.emitting.Unlock()
	job.Notes = note.Add(job.Notes, r.notices...)
	if job.Failure != nil {
		job.Failure.Call = nil
	}
	job, _ = mask.Excerpt(mask.Of(r.spec), job, maxStatusBytes)
	return job
}
