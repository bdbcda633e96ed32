package runner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/duckdb"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file resumes a local job from its journal. That happens for `millrace retry` (PrepareLocalRetry), for a run that
// repeats the key of an incomplete job (resolveJobWithSameKey), and for an incremental job whose last run didn't finish
// (finishEarlierIncrementalRun). All three take the same steps:
//
//  1. decideRetryAction collects the facts about the earlier job, and lets package retries decide what to do with it.
//  2. prepareResume switches the run to that job's spec, journal and working directory.
//  3. resumeAndAwait continues the job, after the embedded cluster has loaded it from the journal.

// LocalRetry is a local run that can be continued. To continue it, pass it to Run as LocalConfig.RunToRetry.
type LocalRetry struct {
	// Spec is the job with the retry's changes.
	Spec *pb.JobSpec

	journal *journal.Journal
	request *pb.RetryJobRequest
}

// PrepareLocalRetry prepares the retry of a locked journal, or returns an error that says why no retry is possible. It
// adds the current text of the job's Python files to changes.
func PrepareLocalRetry(ctx context.Context, past *journal.Journal, changes *pb.RetryJobRequest) (*LocalRetry, error) {
	_, spec, err := decideRetryAction(ctx, retries.ByUserRetry, past, LocalConfig{}, nil)
	if err != nil {
		return nil, err
	}

	changes.Modules = map[string]string{}
	for _, stage := range jobspec.FlattenedStages(spec) {
		if err := checkNeedsNoPythonSession(past, spec, stage); err != nil {
			return nil, err
		}
		if path := past.Modules[stage.GetPython()]; path != "" {
			text, err := readPythonFile(path)
			if err != nil {
				return nil, invalidRequestf("the Python function %s: %v", stage.GetPython(), err)
			}
			changes.Modules[stage.GetPython()] = text
		}
	}
	return newLocalRetry(past, spec, changes)
}

// checkNeedsNoPythonSession refuses to retry a stage that can only run with the Python session that submitted it. An
// incremental job with a sink can run without that session, unless its function was too large to embed in the
// spec.
func checkNeedsNoPythonSession(past *journal.Journal, spec *pb.JobSpec, stage *pb.Stage) error {
	remedy := fmt.Sprintf("repeat that call with key=%q", past.Key)
	switch {
	case !isGeneratedPythonStage(stage):
		return nil
	case !spec.GetIncremental(): // refuse with the remedy above
	case !jobspec.ResultGoesToClient(spec.GetSink()) && jobspec.ModuleDirectiveValue(stage, "attach") == "":
		return nil
	case past.Committed == nil:
		remedy = "repeat that call"
	default:
		remedy = "put its bad records into a new input file, from: millrace dead export " + past.Job.GetId()
	}
	return rpc.Errorf(api.Conflict, "job %s runs a function of a Python session: %s", past.Job.GetId(), remedy)
}

func newLocalRetry(past *journal.Journal, spec *pb.JobSpec, changes *pb.RetryJobRequest) (*LocalRetry, error) {
	changes.Id = past.Job.GetId()
	changes.User = ""
	spec, validationErrs := jobspec.ApplyRetryChanges(spec, changes)
	return &LocalRetry{spec, past, changes}, rpc.ValidationError(append(validationErrs, jobspec.Check(spec)...))
}

// decideRetryAction decides what a request does with the job of a journal, such as resuming it or starting a new one.
// If the job can be resumed, it also returns the job's spec. The error is either the refusal, or says that the journal
// can't be read.
func decideRetryAction(
	ctx context.Context, request retries.Trigger, past *journal.Journal, local LocalConfig, submitted *workpb.JobIdentity,
) (retries.Action, *pb.JobSpec, error) {
	job := retries.EarlierJob{
		Status: past.Job, Identity: past.Identity, Key: past.Key, StoreLocation: location.Redacted(local.StoreURL),
		HasCommitted: past.Committed != nil, IsComplete: past.Complete, IsExpired: past.IsRemovedOrExpired(),
	}
	spec, readErr := loadRetryFacts(ctx, past, &job)
	action, err := retries.Decide(request, submitted, job)
	return action, spec, cmp.Or(err, readErr)
}

// loadRetryFacts fills in the fields of job that come from other journals and from the job's log. It returns the spec
// from the log, or nil if the job can't be resumed.
func loadRetryFacts(ctx context.Context, past *journal.Journal, job *retries.EarlierJob) (_ *pb.JobSpec, err error) {
	if past.Complete {
		return nil, nil
	}

	// Look for running jobs before committed jobs, because a running job may commit between the two checks.
	job.RunningSupersedingJob = past.RunningSupersedingJob(ctx)
	job.SupersededBy, err = past.FindSupersedingJob(ctx)
	if err != nil {
		return nil, err
	}

	if !past.Job.GetRetriable() {
		job.NotRetriableReason = cmp.Or(past.Obstacle, "it was killed, and a query survives that only with --key or --store")
		return nil, nil
	}
	job.IsTakenOverByLaterRun = !past.CanRetry(ctx)

	switch stored, err := past.ReadStoredJob(ctx); {
	case !slices.Contains(protocol.SupportedPlanVersions(), past.Version):
		job.NotRetriableReason = "another version of millrace has planned it"
	case err != nil:
		return nil, err
	case stored == nil && past.Job.GetStats() != nil:
		job.NotRetriableReason = "its log is gone"
	case stored == nil:
		job.WasNeverSubmitted = true
	case stored.IsResultConsumed():
		job.NotRetriableReason = resultTooLargeReason
	default:
		return stored.Spec(ctx)
	}
	return nil, nil
}

// runLocalRetry continues the job of LocalConfig.RunToRetry.
func (r *jobRun) runLocalRetry(ctx context.Context, local LocalConfig) error {
	run := &journaledRun{jobRun: r, localConfig: local, journalStore: local.RunToRetry.journal.Store()}
	if err := run.prepareResume(local.RunToRetry); err != nil {
		return err
	}

	unlock, err := run.journalStore.LockBookmark(ctx, run.journalHeader)
	if err != nil {
		return err
	}
	defer unlock()
	return r.runEmbedded(ctx, local, run.runOnNewCluster)
}

// prepareResume makes this run continue an earlier run. It changes the process's working directory to the earlier
// run's.
func (r *journaledRun) prepareResume(retry *LocalRetry) error {
	r.spec = retry.Spec
	r.journal = retry.journal
	r.journalHeader = retry.journal.Header
	r.retryRequest = retry.request

	// Compare the paths as text, because the paths in the job's plan use exactly this spelling.
	if workDir, _ := os.Getwd(); workDir == r.journalHeader.WorkDir {
		return nil
	}
	if !retry.journal.WasStartedIn(".") {
		r.emitHintf("job %s continues in %s", r.journalHeader.Job.GetId(), r.journalHeader.WorkDir)
	}
	if err := changeDirectory(r.journalHeader.WorkDir); err != nil {
		return fmt.Errorf("job %s needs its working directory: %w; put it back, or start a new job", r.journalHeader.Job.GetId(), err)
	}
	return nil
}

func changeDirectory(to string) error { return errors.Join(os.Chdir(to), os.Setenv("PWD", to)) }

// resolveJobWithSameKey looks up the job that has the run's key. If that job is incomplete, it either prepares this run
// to resume the job, or discards the job so that a new one can start. If the job is complete, it reports that and
// returns true, and the run has nothing more to do.
func (r *journaledRun) resolveJobWithSameKey(ctx context.Context) (isComplete bool, err error) {
	h := r.journalHeader
	if !h.TemporaryKey {
		h.Input = inputVersion(ctx, r.spec)
	}

	old, err := r.journalStore.FindByKey(ctx, h.Key)
	if errors.Is(err, journal.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("read the job of the key %q: %w", h.Key, err)
	}

	var lockErr error
	if old.Complete {
		_ = old.FinishCleanup(ctx) // ignore the error, because the result is valid anyway
	} else {
		lockErr = old.Lock(ctx)
	}
	r.journal = old

	// That the key belongs to a different job is the more useful error, even if that job is locked. Other refusals
	// wait until below, because --if-changed restart overrides them.
	action, spec, err := decideRetryAction(ctx, retries.ByJobKey, old, r.localConfig, h.Identity)
	if err != nil && note.KeyTaken.Is(api.AsError(err).Note) {
		return false, err
	}
	if lockErr != nil {
		return false, lockErr
	}

	changed := changedCodeFiles(old.Code, h.Code)
	inputChanged := old.Input != "" && h.Input != "" && old.Input != h.Input
	if inputChanged {
		changed = append(changed, "the input")
	}

	// A job that has produced nothing is planned again, and so sees the changed input.
	onlyFailed := note.NoInvocationSucceeded.Caused(old.Job.GetFailure()) && len(r.spec.GetStages()) == 1
	finishedNoBatch := old.Job.GetStats() != nil && old.Job.GetStats().GetBatchesDone() == 0
	plansAgain := finishedNoBatch || onlyFailed

	switch {
	case action == retries.ReturnExistingJob:
		return true, r.reportCompletedJob(ctx, old, changed)
	case len(changed) > 0 && r.localConfig.IfChanged == IfChangedRestart:
		return false, r.discardEarlierJob(ctx, changed)
	case err != nil:
		return false, err
	case action == retries.StartNewJob:
		return false, r.eraseJournal(ctx)
	case inputChanged && !plansAgain:
		r.emitNoticef("the input has changed since job %s began: new files and changes to finished records are ignored", old.Job.GetId())
	}

	old.Keep = h.Keep
	old.Definitions = h.Definitions
	old.TemporaryKey = old.TemporaryKey && h.TemporaryKey
	return false, r.prepareResumeWithNewSettings(old, spec)
}

// prepareResumeWithNewSettings makes this run continue the job of a locked journal, with this run's limits, variables
// and code.
func (r *journaledRun) prepareResumeWithNewSettings(old *journal.Journal, spec *pb.JobSpec) error {
	reopened, err := newLocalRetry(old, spec, &pb.RetryJobRequest{Like: jobspec.CloneWithoutInputData(r.spec)})
	if err != nil {
		return err
	}
	return r.prepareResume(reopened)
}

// discardEarlierJob discards the earlier job that has the run's key, so that a new job can start. It refuses if the new
// job would duplicate the earlier job's output.
func (r *journaledRun) discardEarlierJob(ctx context.Context, changed []string) error {
	replacesOutput := r.clientReadsResult() || r.journalHeader.Identity.GetOverwritesOutput()
	if old := r.journal; !replacesOutput && (old.HasCommitted(ctx) || old.SupersededBy != "" || r.sendsMessagesWithoutBookmark()) {
		return rpc.Errorf(api.Conflict, "the output may have records of job %s, which a restart would add again: leave out --if-changed restart", old.Job.GetId())
	}
	r.emitNoticef("starting over: %s", formatChangedFiles(changed))
	return r.eraseJournal(ctx)
}

// eraseJournal frees the run's key for a new job.
func (r *journaledRun) eraseJournal(ctx context.Context) error {
	old := r.journal
	defer old.Unlock()
	r.journal = nil
	return old.RemoveAndFreeKey(ctx)
}

// reportCompletedJob handles a run whose key belongs to a job that is already complete. If the result goes to standard
// output, it prints the result again.
func (r *journaledRun) reportCompletedJob(ctx context.Context, old *journal.Journal, changed []string) error {
	id := old.Job.GetId()
	var detail string
	if len(changed) > 0 {
		detail = ", although " + formatChangedFiles(changed) + " since: choose another --key to run the job again"
	}
	if to := cmp.Or(r.localConfig.OutputFile, r.journalHeader.Folder); to != "" && !location.IsURL(to) {
		if _, err := os.Stat(to); errors.Is(err, os.ErrNotExist) {
			detail = ", although " + to + " is gone: choose another --key to run the job again"
		}
	}
	r.emitNote(note.AlreadyComplete.New("key", old.Key, "job", id, "detail", detail))

	r.startedAt = time.Now()
	r.latestJobStatus.Store(old.Job)
	if !old.IsRemovedOrExpired() {
		r.summary.Local.Journal = id
	}

	if !r.writesResultToStdout(r.localConfig) {
		r.summary.WallTime = durationpb.New(0)
		return nil
	}
	if old.IsRemovedOrExpired() || !old.HasBatches {
		return rpc.Errorf(api.Conflict, "the result of job %s was not kept, so it can't be printed again: choose another --key to run the job again", id)
	}

	client, disconnect, err := old.Connect(ctx)
	if err != nil {
		return err
	}
	defer disconnect()
	r.client = client
	return preferInterruptCause(ctx, r.awaitJobAndWriteResult(ctx, ctx))
}

// resumeAndAwait continues the job that the embedded cluster has loaded from its log, and waits for the job to end. If
// the job's result is already complete, resumeAndAwait only delivers the result.
func (r *journaledRun) resumeAndAwait(ctx, rpcCtx context.Context) error {
	r.startedAt = time.Now()
	job, err := r.client.Get(rpcCtx, r.retryRequest.GetId())
	if err != nil {
		return err
	}
	r.latestJobStatus.Store(job)

	// A job whose process was killed continues by itself. One that has ended needs a retry request.
	retry := &pb.RetryJobResponse{Job: job}
	retriesRecords := job.GetRetriable() && !r.isFirstCommitPending()
	if api.Ended(job.GetState()) && (retriesRecords || !api.HasResult(job)) {
		// Decide again, because only the loaded log tells whether a kill has interrupted a run.
		logged := retries.EarlierJob{Status: job, StoreLocation: location.Redacted(r.localConfig.StoreURL)}
		if _, err := retries.Decide(retries.ByJobKey, nil, logged); err != nil && r.localConfig.RunToRetry == nil {
			return err
		}
		if retry, err = r.client.RetryWith(rpcCtx, r.retryRequest); err != nil {
			return err
		}
		r.latestJobStatus.Store(retry.GetJob())
	}

	r.announceResume(retry)
	hasInvocations := jobspec.UsesInvocationMode(r.spec, jobspec.InvokePerFile) ||
		jobspec.UsesInvocationMode(r.spec, jobspec.InvokePerRecord)
	if hasInvocations && wasInterrupted(job) {
		r.emitHintf("interrupted invocations start again; very short invocations, and invocations for -o FOLDER/, share batches, so the last finished ones may run again too")
	}

	stopHandlingInterrupt := r.cancelOnInterrupt(ctx, rpcCtx)
	defer stopHandlingInterrupt()
	err = r.awaitJobAndWriteResult(ctx, rpcCtx)

	r.summarizeRetry(retry)
	if retry.GetFolder() != "" {
		// Leave the output out of the summary, because its totals would include the earlier run's files.
		r.summary.Output = nil
		if err == nil {
			r.emitNoticef("%s", view.FormatRetrySummary(r.summary))
		}
	}
	return err
}

// wasInterrupted reports whether a job was cancelled, or its process was killed.
func wasInterrupted(job *pb.Job) bool {
	return !api.Ended(job.GetState()) || job.GetState() == pb.JobState_JOB_STATE_CANCELLED || note.StartedOnce.Caused(job.GetFailure())
}

// acceptsEditedFiles reports whether a resumed job may read input files that have changed since it was planned. With
// --if-changed keep, it always may. Otherwise it may only if the user appears to have repaired a bad file, which means
// that a file was edited after the job ended; an earlier change may be damage by the failed program. Each file must be
// one item, so that no file is partly processed. Interrupted jobs are excluded, and so are incremental jobs, because
// their bookmark has the old version.
func (r *journaledRun) acceptsEditedFiles(ctx context.Context) bool {
	switch job := r.journalHeader.Job; {
	case r.retryRequest == nil:
		return false
	case r.localConfig.IfChanged == IfChangedKeep:
		return true
	case !treatsEachFileAsOneItem(r.spec), r.spec.GetIncremental(), wasInterrupted(job):
		return false
	default:
		ended := job.GetEnded().AsTime().UnixNano()
		return slices.ContainsFunc(listInputFiles(ctx, r.spec), func(f *workpb.Fragment) bool { return f.GetModifiedUnixNanos() > ended })
	}
}

// treatsEachFileAsOneItem reports whether each file of a job's input is one invocation of a program, or one record.
func treatsEachFileAsOneItem(spec *pb.JobSpec) bool {
	src := spec.GetSource()
	isText := func(pattern string) bool { return !formats.IsMediaExtension(location.Ext(pattern)) }
	switch {
	case len(src.GetFiles()) == 0:
		return false
	case jobspec.PassesPathsToProgram(spec), src.GetFormat() == pb.Format_FORMAT_FILES, !slices.ContainsFunc(src.GetFiles(), isText):
		return true
	}

	first := spec.GetStages()[0]
	readsBatches := first.GetCommand() != "" && jobspec.StageInvocationMode(spec, first) == jobspec.InvokePerBatch
	return readsBatches && !jobspec.SpecifiesBatchSize(spec)
}

// isFirstCommitPending reports whether an incremental job has yet to deliver its first result. A retry of its
// dead-lettered records only adds to that result.
func (r *journaledRun) isFirstCommitPending() bool {
	return r.spec.GetIncremental() && r.journalHeader.Committed == nil
}

// announceResume tells the user how a job continues, and which code has changed. It also stores the current versions of
// the code in the journal's header.
func (r *journaledRun) announceResume(retry *pb.RetryJobResponse) {
	text := "continuing job " + retry.GetJob().GetId()
	if n := retry.GetRecords(); n > 0 {
		unit := "failed record"
		if view.OnlyInvocationsFailed(r.journalHeader.Job.GetStats()) {
			unit = "failed invocation"
		}
		text += ": " + view.FormatCount(n, unit+" is", unit+"s are") + " tried again"
	} else if retry.GetJob().GetFollows() {
		text += " from its checkpoint"
	} else if stats := retry.GetJob().GetStats(); stats.GetBatchesDone() > 0 {
		text += " after " + view.FormatItemProgress(stats)
	}

	printsAgain := r.writesResultToStdout(r.localConfig) && (!r.spec.GetIncremental() || r.isFirstCommitPending())
	if fromPython := slices.ContainsFunc(jobspec.FlattenedStages(r.spec), isGeneratedPythonStage); printsAgain && !fromPython {
		text += "; standard output is printed again from its start"
	}
	r.emitNoticef("%s", text)

	code := computeFingerprint(r.spec, nil).CodeVersionsByPath
	r.notifyCodeChanged(changedCodeFiles(r.journalHeader.Code, code))
	r.journalHeader.Code = code
}

// inputVersion returns a string that changes whenever the files of a job's input or tables change. It doesn't
// depend on how their paths are spelled.
func inputVersion(ctx context.Context, spec *pb.JobSpec) string {
	limits := duckdb.DefaultPlanningLimits
	// Don't end the process if a query exceeds DuckDB's limits here. The job itself reports such a query.
	limits.OnExceeded = nil
	files := listInputFiles(duckdb.WithPlanningLimits(ctx, limits), spec)
	for _, f := range files {
		f.Path = filepath.Base(f.Path)
	}
	return computeFingerprint(nil, files).InputHash
}

// MayReplaceOutputFile reports whether a run with a key may start although its output file exists. That is allowed if
// the earlier job with this key wrote the file. It is also allowed if that job is complete, because the run then writes
// nothing.
func (l LocalConfig) MayReplaceOutputFile(ctx context.Context) bool {
	if l.IdempotencyKey == "" || FileStatVersion(l.OutputFile) == "" {
		return false
	}

	s, err := journal.OpenExisting(ctx, l.StoreURL)
	if err != nil { // drop the error, because the run itself reports a store that it can't open
		return false
	}
	defer s.Close()

	old, err := s.FindByKey(ctx, l.IdempotencyKey)
	return err == nil && (old.Complete || old.Output.GetReplaces() == FileStatVersion(l.OutputFile))
}

// FileStatVersion returns a string that changes whenever a file is written. The file may be in a bucket. For a missing
// file, it returns "".
func FileStatVersion(path string) string {
	if !location.IsURL(path) {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			return fmt.Sprint(info.Size(), info.ModTime().UnixNano())
		}
		return ""
	}

	var anywhere *dataroots.Roots
	b, key, err := anywhere.Bucket(path)
	if err != nil {
		return ""
	}
	// On an error the version is empty, which means that the file won't be replaced.
	o, _ := b.Stat(context.Background(), key)
	return o.Version
}
