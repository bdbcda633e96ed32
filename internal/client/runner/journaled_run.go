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
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A local run keeps a journal, so that a later process can resume the job or retry its failed records. The journal
// consists of a header, which describes the job and its outcome, and of the job's stored batches. A run has these
// steps:
//
//  1. runJournaled opens the store of journals, locks the job's bookmark, and looks for an earlier job to resume.
//  2. recordStartInJournal marks the job as running. If its batches are expensive to repeat, the coordinator logs them
//     in the journal as they finish, so that they survive even kill -9.
//  3. runOnNewCluster runs the job, and stops the cluster.
//  4. recordEndInJournal saves the outcome, and either what a retry needs or why no retry is possible (Header.Obstacle).
//
// Unless the user passes --key or --store, or the job has a bookmark, the journal is optional: a job runs without one
// if the state folder isn't writable.

const (
	// maxJournalResultBytes limits the size of a result that a run keeps in the state folder. It also limits the
	// finished batches that an incomplete run copies there.
	maxJournalResultBytes = 1 << 30
	// maxUnloggedResultBytes is the largest result, in bytes, that is kept for a job whose batches aren't logged as it
	// runs, such as a plain query. Queries are cheap to repeat, and should not need temporary space for a large
	// result.
	maxUnloggedResultBytes = 128 << 20
	// minFreeDiskBytesForLog is how much free space the state folder must have for a running job's batches to be logged
	// there.
	minFreeDiskBytesForLog = 256 << 20
	// coordinatorSocketName is the coordinator's socket in the run's temporary folder.
	coordinatorSocketName = "socket"
)

// journaledRun connects a local run with its journal.
type journaledRun struct {
	*jobRun
	localConfig   LocalConfig
	journalHeader *journalpb.Header
	journalStore  *journal.Store // nil without a writable state folder
	// journal is locked while it is set. It is nil until the job starts, and stays nil if the run keeps no journal.
	journal      *journal.Journal
	retryRequest *pb.RetryJobRequest // nil for a new job
}

// requiresJournal reports whether the user has explicitly asked for a journal, with --store or --key. Such a run fails
// if it can't keep a journal.
func (l LocalConfig) requiresJournal() bool {
	return l.StoreURL != "" || l.IdempotencyKey != "" && !l.IsKeyTemporary
}

// runJournaled runs a job with a journal. If the run's key belongs to an incomplete job, it continues that job
// instead of starting a new one.
func (r *jobRun) runJournaled(ctx context.Context, local LocalConfig) (err error) {
	if local.IsKeyTemporary && (local.JournalRetention == 0 || r.readsPipe()) {
		local.IdempotencyKey = "" // the job could never be resumed
	}

	run := &journaledRun{jobRun: r, localConfig: local, journalHeader: r.newJournalHeader(local)}
	if err := run.openJournalStore(ctx); err != nil {
		return err
	}
	if run.journalStore != nil {
		defer run.journalStore.Close()
	}

	unlock, err := run.journalStore.LockBookmark(ctx, run.journalHeader)
	if err != nil {
		return err
	}
	defer unlock()

	if err := run.finishEarlierIncrementalRun(ctx); err != nil {
		return err
	}

	defer run.unlockJournal()
	if run.journalStore != nil && local.IdempotencyKey != "" {
		if isComplete, err := run.resolveJobWithSameKey(ctx); err != nil || isComplete {
			return err
		}
	}

	return r.runEmbedded(ctx, local, run.runOnNewCluster)
}

func (r *jobRun) readsPipe() bool { return ReadsStdin(r.spec) || len(pipeInputs(r.spec)) > 0 }

// writesResultToStdout reports whether the result goes to standard output.
func (r *jobRun) writesResultToStdout(local LocalConfig) bool {
	return r.clientReadsResult() && local.OutputFile == ""
}

// newJournalHeader returns the journal header for the job that is about to start.
func (r *jobRun) newJournalHeader(local LocalConfig) *journalpb.Header {
	h := &journalpb.Header{
		Job: &pb.Job{
			Id: journal.NewRunID(), Name: r.spec.GetName(), Title: cmp.Or(r.spec.GetName(), wire.SummarizeSpec(r.spec)),
			Submitted: timestamppb.Now(), Follows: r.spec.GetFollow() != nil,
		},
		Keep: durationpb.New(local.JournalRetention), Key: local.IdempotencyKey, TemporaryKey: local.IsKeyTemporary,
		Version: protocol.PlanVersionRequirement(),
		Output:  r.Output.Settings(), Code: computeFingerprint(r.spec, nil).CodeVersionsByPath, Definitions: local.DefinitionFiles,
		ExplicitTimeZone: !local.UsesLocalTimeZone,
	}
	h.WorkDir, _ = os.Getwd() // ignore the error: a later retry reports the missing folder
	h.Modules = pythonPathsByStage(r.spec, h.WorkDir)

	// The identity lets a later run recognize the same job. Compute it from a normalized copy of the spec.
	spec := proto.CloneOf(r.spec)
	ensureSource(spec).Folder = absolutePath(h.WorkDir, spec.GetSource().GetFolder())
	if spec.GetFollow() != nil && ReadsStdin(spec) { // mark standard input in the same way as replacePipesWithFiles does later
		spec.Source.Stdin = true
	}
	if files := spec.GetSink().GetFiles(); files != nil {
		files.Folder = location.Clean(absolutePath(h.WorkDir, files.GetFolder()))
		h.Folder = files.Folder
	}
	if r.writesResultToStdout(local) && slices.Contains([]string{output.Table, output.CSV}, r.Output.Format) {
		// Leave the format out of the job's identity, so that the job is the same whether it prints to a terminal
		// or to a pipe.
		spec.Sink = nil
	}
	h.Identity = jobspec.ComputeIdentity(&pb.SubmitJobRequest{Spec: spec}, &workpb.ClientOptions{
		UsesLocalTimeZone: local.UsesLocalTimeZone,
		RealPaths:         jobspec.ResolveSymlinkedPaths(spec),
	})

	h.Output.File = local.OutputFile
	if r.Output.CanReset() {
		jobspec.SetIdentityOutputFile(h.Identity, absolutePath(h.WorkDir, local.OutputFile))
		h.Output.Replaces = FileStatVersion(local.OutputFile)
	}
	return h
}

// openJournalStore opens the store for the run's journal. Even a run that keeps no journal needs the store, to mark the
// earlier jobs that its output supersedes.
func (r *journaledRun) openJournalStore(ctx context.Context) (err error) {
	hasBookmark := r.journalHeader.Identity.GetBookmarkHash() != 0
	hasNamedOutput := r.journalHeader.Identity.GetOutputHash() != 0

	switch l := r.localConfig; {
	case l.IdempotencyKey != "" && r.readsPipe():
		return invalidRequestf("--key doesn't work with standard input or pipes, which can't be read twice: save the input to a file first")
	case len(l.IdempotencyKey) > jobspec.MaxKeyBytes:
		return invalidRequestf("--key has %d bytes; at most %d are allowed", len(l.IdempotencyKey), jobspec.MaxKeyBytes)
	case hasBookmark:
		r.journalStore, err = journal.OpenSynced(ctx, l.StoreURL)
		if err != nil && l.StoreURL == "" {
			return invalidRequestf("the job needs a place for its bookmark: %v; add --store FOLDER, or set XDG_STATE_HOME", err)
		}
	case l.requiresJournal() && l.JournalRetention == 0:
		return invalidRequestf("--key and --store need the job's journal, but --keep 0 keeps nothing: leave out one of them")
	case l.requiresJournal():
		r.journalStore, err = journal.OpenSynced(ctx, l.StoreURL)
		if err != nil && l.StoreURL == "" {
			return invalidRequestf("--key needs a place for the job's journal: %v; add --store FOLDER, or set XDG_STATE_HOME", err)
		}
	case l.JournalRetention > 0:
		r.journalStore, _ = journal.Open(ctx, "") // on an error, the job runs without a journal
	case hasNamedOutput:
		r.journalStore, _ = journal.OpenExisting(ctx, "")
	}
	return err
}

func (r *journaledRun) unlockJournal() {
	if r.journal != nil {
		r.journal.Unlock()
	}
}

// runOnNewCluster runs the job on a new embedded cluster, and records its outcome.
func (r *journaledRun) runOnNewCluster(ctx context.Context, config embedded.Config) error {
	config.Environment = LocalEnvironment(r.journalHeader.GetExplicitTimeZone())
	if err := r.recordStartInJournal(ctx, &config); err != nil {
		return preferInterruptCause(ctx, err)
	}

	cluster, err := r.startCluster(ctx, config)
	if err != nil {
		return errors.Join(err, r.recordEndInJournal(ctx, journal.RunOutcome{}))
	}
	r.abortLocalCluster = func() { r.abortCluster(cluster, context.Cause(ctx)) }

	jobErr := r.startAndAwaitJob(ctx, cluster)
	r.warnOfEditedCode(r.journalHeader.Code)

	// The job's detail is only available while the cluster runs, and the stored job only after it has stopped.
	outcome := journal.RunOutcome{Detail: r.fetchJobDetail(cluster.Context()), WroteToStdout: r.writesResultToStdout(r.localConfig)}
	stopErr := r.stopCluster(ctx, cluster)
	if errors.Is(context.Cause(cluster.Context()), embedded.ErrJobTakenOver) {
		// This run's lock has expired and another run has taken over the job, so leave the journal alone.
		return embedded.ErrJobTakenOver
	}
	outcome.StoredJob = cluster.StoredJob()

	if err := r.recordEndInJournal(ctx, outcome); err != nil {
		r.emitNoticef("the journal of job %s is incomplete: %v", r.journalHeader.Job.GetId(), err)
	}
	return cmp.Or(jobErr, stopErr)
}

// startAndAwaitJob submits the job, or resumes the one that the cluster has loaded, and waits for it to end.
func (r *journaledRun) startAndAwaitJob(ctx context.Context, cluster *embedded.Cluster) error {
	if err := cluster.WaitUntilReady(ctx); err != nil {
		return err
	}
	if r.retryRequest != nil {
		return r.resumeAndAwait(ctx, cluster.Context())
	}
	return r.submitAndAwait(ctx, cluster.Context())
}

// recordStartInJournal marks the job as running in its journal, and sets the fields of config that say where the job's
// state is stored.
func (r *journaledRun) recordStartInJournal(ctx context.Context, config *embedded.Config) (err error) {
	h := r.journalHeader
	config.JobID = h.Job.GetId()
	config.AcceptsEditedFiles = r.acceptsEditedFiles(ctx)
	if r.journalStore == nil {
		return nil
	}
	if h.Identity.GetBookmarkHash() != 0 {
		config.BookmarkStore = r.journalStore.ObjectStore()
	}

	// A resumed job's header still has the outcome of its previous run.
	h.Job.State = pb.JobState_JOB_STATE_RUNNING
	h.Job.Ended = nil
	h.Job.Expires = nil
	h.Job.Failure = nil
	h.Job.Retriable = false
	h.Job.Notes = nil
	h.Resources = r.localConfig.Resources
	h.Socket = filepath.Join(config.TempDir, coordinatorSocketName)
	if r.retryRequest != nil {
		err = r.journal.Save(ctx)
	} else {
		config.MaxRetainedResultBytes, err = r.createJournal(ctx)
	}

	if r.journal != nil {
		config.SocketPath = h.Socket
		config.JobOutlivesCluster = true
		config.HasDurableLog = h.HasBatches
		if config.HasDurableLog {
			config.Store = r.journal.CoordinatorStore()
		}
	}
	config.IsResumable = h.Durable
	return err
}

// createJournal adds the journal of a new job, and returns the maximum number of result bytes to keep.
func (r *journaledRun) createJournal(ctx context.Context) (retainBytes int64, err error) {
	h := r.journalHeader
	if h.Folder != "" && !mayShareOutputFolder(r.spec) && sink.HasStagedFiles(ctx, h.Folder) {
		for _, id := range r.journalStore.FreeOutputFolder(ctx, h, r.isJobCertainToFail(ctx)) {
			r.emitHintf("starting over: the unfinished job %s had the same output folder, and can't be retried any more", id)
		}
	}

	h.Durable = r.localConfig.requiresJournal()
	isCostlyToRepeat := h.Key != "" || slices.ContainsFunc(jobspec.FlattenedStages(r.spec), jobspec.RunsUserCode)
	switch freeBytes := r.journalStore.FreeBytes(); {
	case r.localConfig.JournalRetention == 0:
		return 0, nil
	case len(r.inputNamesByCopyPath) > 0, r.spec.GetSource().GetStdin():
		h.Obstacle = "its input was a pipe or standard input (next time, save the input to a file)"
	// If a stream fails, it saves its checkpoint at the end. If it is killed, the next run continues from its bookmark,
	// which is past the dead letters, so only a log can keep those. Without a bookmark, that run finds them again.
	case h.Job.Follows:
		h.HasBatches = h.Identity.GetBookmarkHash() != 0
		retainBytes = maxUnloggedResultBytes
	case r.localConfig.StoreURL != "":
		h.HasBatches = true
		retainBytes = math.MaxInt64
	case h.Durable, isCostlyToRepeat && freeBytes > minFreeDiskBytesForLog:
		h.HasBatches = true
		retainBytes = min(maxJournalResultBytes, freeBytes/2)
	default:
		retainBytes = maxUnloggedResultBytes
	}

	r.journal, err = r.journalStore.Create(ctx, h)
	if err != nil && !h.Durable {
		return 0, nil // run without a journal
	}
	return retainBytes, err
}

// isJobCertainToFail reports whether the new job is certain to fail, because its input is missing or its output folder
// has files that it may not replace.
func (r *journaledRun) isJobCertainToFail(ctx context.Context) bool {
	all := source.Options{IncludeUncommitted: true}
	if src := r.spec.GetSource(); len(src.GetFiles()) > 0 && r.spec.GetFollow() == nil && connectorspec.KindForSource(src) == nil {
		if _, err := source.List(ctx, r.spec.GetSource(), all); err != nil {
			return true
		}
	}

	// Ignore errors, because List fails for an empty folder.
	files, _ := source.List(ctx, &pb.Source{Files: []string{r.journalHeader.Folder + "/"}}, all)
	return len(files) > 0 && !r.journalHeader.Identity.GetOverwritesOutput()
}

// mayShareOutputFolder reports whether other jobs may write to the job's output folder, too.
func mayShareOutputFolder(spec *pb.JobSpec) bool {
	mode := spec.GetSink().GetFiles().GetIfExists()
	if spec.GetIncremental() {
		return mode != pb.IfExists_IF_EXISTS_OVERWRITE
	}
	return mode != pb.IfExists_IF_EXISTS_UNSPECIFIED && mode != pb.IfExists_IF_EXISTS_OVERWRITE
}

// fetchJobDetail returns the job's detail for its journal, or nil.
func (r *journaledRun) fetchJobDetail(rpcCtx context.Context) *pb.JobDetail {
	if r.journal == nil || r.summary.GetWallTime() == nil {
		return nil
	}
	// Ignore errors, because most of the detail can also be read from the job's log.
	seen, _ := r.client.Inspect(rpcCtx, &pb.InspectRequest{Jobs: []string{r.journalHeader.Job.GetId()}})
	return cmp.Or(seen.GetJobs()...)
}

// recordEndInJournal records the outcome, after the cluster has stopped.
func (r *journaledRun) recordEndInJournal(ctx context.Context, outcome journal.RunOutcome) error {
	h := r.journalHeader
	job := r.latestJobStatus.Load()
	interrupted := ctx.Err() != nil
	ctx = context.WithoutCancel(ctx)

	if interrupted && job.GetStats().GetBatchesDone() > 0 && !api.Finished(job.GetState()) && r.sendsMessagesWithoutBookmark() {
		r.emitNoticef("%s may have a part of the result, and a new job sends all records again", jobspec.OutputDisplayName(r.spec.GetSink()))
	}

	delivered := api.Finished(job.GetState()) && r.summary.GetWallTime() != nil && !r.isResultUndelivered
	if delivered && r.journalStore != nil {
		h.Committed = timestamppb.Now()
		defer r.journalStore.SupersedeStaleJobs(ctx, h)
	}

	switch {
	case r.journal == nil:
		return nil
	case outcome.StoredJob == nil && r.retryRequest == nil && job == nil: // the job was refused, so there is nothing to record
		return r.journal.RemoveAndFreeKey(ctx)
	case outcome.StoredJob == nil || job == nil: // the outcome is unknown, so leave the journal as a killed run would
		return nil
	}

	if r.localConfig.StoreURL == "" && note.StoreFull.Caused(job.GetFailure()) {
		r.emitNoticef("the state folder has no room for this job's batches: run it with --store FOLDER on a larger disk, or with --keep 0")
	}

	// A job is complete if its whole result was delivered. Otherwise it can be retried, unless there is an obstacle.
	lacksRecords := job.GetRetriable() || outcome.StoredJob.IsResultConsumed() && deadLetterCount(job) > 0
	h.Complete = delivered && !lacksRecords
	if !h.Complete {
		h.Obstacle = cmp.Or(h.Obstacle, r.nonRetriableReason(job, outcome.StoredJob, interrupted))
	}
	if r.Output.SavedOutput() != nil {
		h.Output.Replaces = FileStatVersion(h.Output.File)
	}
	h.Job = r.jobStatusForJournal(cmp.Or(outcome.Detail.GetJob(), job))
	h.Job.Retriable = !h.Complete && h.Obstacle == ""
	err := r.journal.SaveOutcome(ctx, outcome)

	// Let the summary say whether and until when the job can be retried.
	job = proto.CloneOf(job)
	job.Retriable = h.Job.Retriable
	job.Expires = h.Job.Expires
	r.latestJobStatus.Store(job)
	r.summary.Local.Journal = job.GetId()
	r.summary.Local.Resumable = job.Retriable && h.Key != ""

	losesWork := !h.Complete && !job.Retriable && job.GetStats().GetBatchesDone() > 0
	if losesWork && !job.GetFollows() && !r.isOutputPipeClosed() {
		r.emitHintf("this run can't be retried, because %s", h.Obstacle)
	}
	return err
}

// sendsMessagesWithoutBookmark reports whether the job writes to a topic or a webhook without recording what it has
// sent.
func (r *jobRun) sendsMessagesWithoutBookmark() bool {
	return jobspec.SendsMessages(r.spec.GetSink()) && r.spec.GetFollow() == nil && !r.spec.GetIncremental()
}

func (r *jobRun) isOutputPipeClosed() bool { return errors.Is(r.Output.Err(), syscall.EPIPE) }

const resultTooLargeReason = "its result was too large to keep (a job with --store or -o FOLDER/ has no such limit)"

// nonRetriableReason returns why an incomplete job can't be retried, or "".
func (r *journaledRun) nonRetriableReason(job *pb.Job, stored *coordinator.StoredJob, interrupted bool) string {
	switch {
	case stored.IsResultConsumed():
		return resultTooLargeReason
	case note.BookmarkMovedOn.Caused(job.GetFailure()) && !job.GetHasEarlierResult():
		return "another job has changed its bookmark"
	case note.AlertRefused.Caused(job.GetFailure()) && !job.GetHasEarlierResult():
		return "the next run takes its place"
	case api.Ended(job.GetState()) && !job.GetRetriable() && !api.HasResult(job):
		return "it ended while its result was committed to the output"
	case r.journalHeader.HasBatches:
		return "" // the batches are already in the journal, so the remaining cases don't apply
	// After Ctrl-C, a closed pipe is no obstacle, because Ctrl-C also ends the pipe's reader.
	case r.isOutputPipeClosed() && !interrupted:
		return "the reader of its output had read enough"
	case stored.SizeBytes() > maxJournalResultBytes:
		return fmt.Sprintf("its finished batches exceed %d GiB (a job with --store has no such limit)", maxJournalResultBytes>>30)
	}
	return ""
}

// maxJournaledStatusBytes limits the size of the job's status in a header.
const maxJournaledStatusBytes = 32 << 10

// jobStatusForJournal returns the job's status as it is saved in the journal's header: with the client's notes added,
// and secrets removed.
func (r *jobRun) jobStatusForJournal(job *pb.Job) *pb.Job {
	job = proto.CloneOf(job)
	r.restoreInputNames(job)

	r.emitMu.Lock()
	defer r.emitMu.Unlock()
	job.Notes = note.AppendUnique(job.Notes, r.noticesForJournal...)
	if job.Failure != nil {
		job.Failure.Call = nil
	}
	job, _ = redact.MessageExcerpt(redact.JobSecrets(r.spec), job, maxJournaledStatusBytes)
	return job
}
