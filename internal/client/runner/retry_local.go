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
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Reopened is a local run that can be continued. To continue it, pass it to Run as Local.Retries.
type Reopened struct {
	// Spec is the job with the retry's changes.
	Spec *pb.JobSpec

	journal *journal.Journal
	request *pb.RetryJobRequest
}

// Reopen prepares the retry of a locked journal, or returns an error that says why no retry is possible. It adds
// the text of any edited Python files to the request in the parameter changes.
func Reopen(ctx context.Context, past *journal.Journal, changes *pb.RetryJobRequest) (*Reopened, error) {
	_, spec, err := decide(ctx, retries.ByUser, past, Local{}, nil)
	if err != nil {
		return nil, err
	}
	changes.Modules = map[string]string{}
	for _, stage := range jobspec.Stages(spec) {
		if err := checkWithoutSession(past, spec, stage); err != nil {
			return nil, err
		}
		if path := past.Modules[stage.GetPython()]; path != "" {
			text, err := readModule(path)
			if err != nil {
				return nil, invalid("the Python function %s: %v", stage.GetPython(), err)
			}
			changes.Modules[stage.GetPython()] = text
		}
	}
	return reopen(past, spec, changes)
}

// checkWithoutSession refuses to retry a stage that can only run with the Python session that submitted it. An
// incremental job with a sink can run without that session, unless its function was too large to embed in the
// spec.
func checkWithoutSession(past *journal.Journal, spec *pb.JobSpec, stage *pb.Stage) error {
	wayOut := fmt.Sprintf("repeat that call with key=%q", past.Key)
	switch {
	case !isGenerated(stage):
		return nil
	case !spec.GetIncremental():
	case !jobspec.GoesToClient(spec.GetSink()) && jobspec.Directive(stage, "attach") == "":
		return nil
	case past.Committed == nil:
		wayOut = "repeat that call"
	default:
		wayOut = "put its bad records into a new input file, from: millrace dead export " + past.Job.GetId()
	}
	return rpc.Errorf(api.Conflict, "job %s runs a function of a Python session: %s", past.Job.GetId(), wayOut)
}

func reopen(past *journal.Journal, spec *pb.JobSpec, changes *pb.RetryJobRequest) (*Reopened, error) {
	changes.Id = past.Job.GetId()
	changes.User = ""
	spec, faults := jobspec.Retried(spec, changes)
	return &Reopened{spec, past, changes}, rpc.Invalid(append(faults, jobspec.Check(spec)...))
}

// decide returns what a request does with the job of a journal. If the job continues, it also returns the job's
// spec. The error is either the refusal, or says that the journal can't be read.
func decide(
	ctx context.Context, request retries.Request, past *journal.Journal, local Local, submitted *workpb.JobIdentity,
) (retries.Action, *pb.JobSpec, error) {
	job := retries.Job{
		Status: past.Job, Identity: past.Identity, Key: past.Key, Store: location.Redacted(local.Store),
		Committed: past.Committed != nil, Complete: past.Complete, Gone: past.IsGone(),
	}
	spec, unread := examine(ctx, past, &job)
	action, err := retries.Decide(request, submitted, job)
	return action, spec, cmp.Or(err, unread)
}

// examine adds the facts that come from other journals and from the job's log. It returns the spec from the log.
func examine(ctx context.Context, past *journal.Journal, job *retries.Job) (_ *pb.JobSpec, err error) {
	if past.Complete {
		return nil, nil
	}
	// Look for running jobs before committed jobs, because a running job may commit between the two checks.
	job.RunningSuccessor = past.RunningSuccessor(ctx)
	job.SupersededBy, err = past.Successor(ctx)
	if err != nil {
		return nil, err
	}
	if !past.Job.GetRetriable() {
		job.Obstacle = cmp.Or(past.Obstacle, "it was killed, and a query survives that only with --key or --store")
		return nil, nil
	}
	job.TakenOver = !past.CanRetry(ctx)
	switch stored, err := past.Stored(ctx); {
	case !slices.Contains(protocol.SupportedPlans(), past.Version):
		job.Obstacle = "another version of millrace has planned it"
	case err != nil:
		return nil, err
	case stored == nil && past.Job.GetStats() != nil:
		job.Obstacle = "its log is gone"
	case stored == nil:
		job.NeverBegan = true
	case stored.IsResultConsumed():
		job.Obstacle = resultNotKept
	default:
		return stored.Spec(ctx)
	}
	return nil, nil
}

// runReopened continues the job of Local.Retries.
func (r *run) runReopened(ctx context.Context, local Local) error {
	c := &journaledRun{run: r, local: local, store: local.Retries.journal.Store()}
	if err := c.adopt(local.Retries); err != nil {
		return err
	}
	unlock, err := c.store.LockBookmark(ctx, c.header)
	if err != nil {
		return err
	}
	defer unlock()
	return r.runEmbedded(ctx, local, c.runOn)
}

// adopt makes this run continue an earlier run. It changes the process's working directory to the earlier run's.
func (c *journaledRun) adopt(o *Reopened) error {
	c.spec = o.Spec
	c.journal = o.journal
	c.header = o.journal.Header
	c.retry = o.request
	// Compare the paths as text, because the paths in the job's plan use exactly this spelling.
	if workDir, _ := os.Getwd(); workDir == c.header.WorkDir {
		return nil
	}
	if !o.journal.RanIn(".") {
		c.hintf("job %s continues in %s", c.header.Job.GetId(), c.header.WorkDir)
	}
	if err := changeDirectory(c.header.WorkDir); err != nil {
		return fmt.Errorf("job %s needs its working directory: %w; put it back, or start a new job", c.header.Job.GetId(), err)
	}
	return nil
}

func changeDirectory(to string) error { return errors.Join(os.Chdir(to), os.Setenv("PWD", to)) }

// findKey looks up the job that has the run's key. If that job is incomplete, this run continues it. If it is
// complete, findKey returns true, and the run has nothing more to do.
func (c *journaledRun) findKey(ctx context.Context) (isComplete bool, err error) {
	h := c.header
	if !h.TemporaryKey {
		h.Input = inputVersion(ctx, c.spec)
	}
	old, err := c.store.OfKey(ctx, h.Key)
	if errors.Is(err, journal.ErrNotFound) {
		return false, nil
	} else if err != nil {
		return false, fmt.Errorf("read the job of the key %q: %w", h.Key, err)
	}
	var lockErr error
	if old.Complete {
		_ = old.FinishCleanup(ctx) // ignore the error, because the result is valid anyway
	} else {
		lockErr = old.Lock(ctx)
	}
	c.journal = old
	action, spec, err := decide(ctx, retries.ByKey, old, c.local, h.Identity)
	if err != nil && note.KeyTaken.Is(api.AsError(err).Note) {
		return false, err
	} else if lockErr != nil {
		return false, lockErr
	}
	changed := changedCode(old.Code, h.Code)
	inputChanged := old.Input != "" && h.Input != "" && old.Input != h.Input
	if inputChanged {
		changed = append(changed, "the input")
	}
	onlyFailed := note.NoInvocationSucceeded.Caused(old.Job.GetFailure()) && len(c.spec.GetStages()) == 1
	plansAgain := old.Job.GetStats() != nil && old.Job.GetStats().GetBatchesDone() == 0 || onlyFailed
	switch {
	case action == retries.Report:
		return true, c.repeatResult(ctx, old, changed)
	case len(changed) > 0 && c.local.IfChanged == Restart:
		return false, c.restart(ctx, changed)
	case err != nil:
		return false, err
	case action == retries.StartNew:
		return false, c.erase(ctx)
	case inputChanged && !plansAgain:
		c.notef("the input has changed since job %s began: new files and changes to finished records are ignored", old.Job.GetId())
	}
	old.Keep = h.Keep
	old.Definitions = h.Definitions
	old.TemporaryKey = old.TemporaryKey && h.TemporaryKey
	return false, c.adoptLike(old, spec)
}

// adoptLike makes this run continue the job of a locked journal, with this run's limits, variables and code.
func (c *journaledRun) adoptLike(old *journal.Journal, spec *pb.JobSpec) error {
	reopened, err := reopen(old, spec, &pb.RetryJobRequest{Like: jobspec.Changeable(c.spec)})
	if err != nil {
		return err
	}
	return c.adopt(reopened)
}

// restart discards the earlier job that has the run's key, so that a new job can start. It refuses if the new job
// would duplicate the earlier job's output.
func (c *journaledRun) restart(ctx context.Context, changed []string) error {
	replacesOutput := c.readsResult() || c.header.Identity.GetOverwritesOutput()
	if old := c.journal; !replacesOutput && (old.HasCommitted(ctx) || old.SupersededBy != "" || c.sendsAtEnd()) {
		return rpc.Errorf(api.Conflict, "the output may have records of job %s, which a restart would add again: leave out --if-changed restart", old.Job.GetId())
	}
	c.notef("starting over: %s", haveChanged(changed))
	return c.erase(ctx)
}

// erase frees the run's key for a new job.
func (c *journaledRun) erase(ctx context.Context) error {
	old := c.journal
	defer old.Unlock()
	c.journal = nil
	return old.Erase(ctx)
}

// repeatResult handles a run whose key belongs to a job that is already complete. If the result goes to standard
// output, it prints the result again.
func (c *journaledRun) repeatResult(ctx context.Context, old *journal.Journal, changed []string) error {
	id := old.Job.GetId()
	var detail string
	if len(changed) > 0 {
		detail = ", although " + haveChanged(changed) + " since: choose another --key to run the job again"
	}
	if to := cmp.Or(c.local.OutputFile, c.header.Folder); to != "" && !location.IsURL(to) {
		if _, err := os.Stat(to); errors.Is(err, os.ErrNotExist) {
			detail = ", although " + to + " is gone: choose another --key to run the job again"
		}
	}
	c.note(note.AlreadyComplete.New("key", old.Key, "job", id, "detail", detail))
	c.started = time.Now()
	c.latest.Store(old.Job)
	if !old.IsGone() {
		c.summary.Local.Journal = id
	}
	if !c.printsResult(c.local) {
		c.summary.WallTime = durationpb.New(0)
		return nil
	}
	if old.IsGone() || !old.HasBatches {
		return rpc.Errorf(api.Conflict, "the result of job %s was not kept, so it can't be printed again: choose another --key to run the job again", id)
	}
	client, disconnect, err := old.Connect(ctx)
	if err != nil {
		return err
	}
	defer disconnect()
	c.client = client
	return orInterrupted(ctx, c.follow(ctx, ctx))
}

// goOn continues the job that the embedded cluster has loaded from its log, and waits for the job to end. If the
// job's result is already complete, goOn only delivers the result.
func (c *journaledRun) goOn(ctx, calls context.Context) error {
	c.started = time.Now()
	job, err := c.client.Get(calls, c.retry.GetId())
	if err != nil {
		return err
	}
	c.latest.Store(job)
	retry := &pb.RetryJobResponse{Job: job}
	retriesRecords := job.GetRetriable() && !c.lacksCommit()
	if api.Ended(job.GetState()) && (retriesRecords || !api.HasResult(job)) {
		// Decide again, because only the loaded log tells whether a kill has interrupted a run.
		logged := retries.Job{Status: job, Store: location.Redacted(c.local.Store)}
		if _, err := retries.Decide(retries.ByKey, nil, logged); err != nil && c.local.Retries == nil {
			return err
		}
		if retry, err = c.client.RetryWith(calls, c.retry); err != nil {
			return err
		}
		c.latest.Store(retry.GetJob())
	}
	c.announce(retry)
	if hasInvocations := jobspec.HasInvocations(c.spec, jobspec.InvocationsPerFile) ||
		jobspec.HasInvocations(c.spec, jobspec.InvocationsPerRecord); hasInvocations && wasInterrupted(job) {
		c.hintf("interrupted invocations start again; very short invocations, and invocations for -o FOLDER/, share batches, so the last finished ones may run again too")
	}
	defer c.cancelOnInterrupt(ctx, calls)()
	err = c.follow(ctx, calls)
	c.summarizeRetry(retry)
	if retry.GetFolder() != "" {
		// Leave the output out of the summary, because its totals would include the earlier run's files.
		c.summary.Output = nil
		if err == nil {
			c.notef("%s", view.RetrySummary(c.summary))
		}
	}
	return err
}

// wasInterrupted reports whether a job was cancelled, or its process was killed.
func wasInterrupted(job *pb.Job) bool {
	return !api.Ended(job.GetState()) || job.GetState() == pb.JobState_JOB_STATE_CANCELLED || note.StartedOnce.Caused(job.GetFailure())
}

// readsEdited reports whether a continued job reads its unfinished files as they are now. Without --if-changed keep,
// it does so only if each file is one item, which then has no output yet, and if the user has edited a file since the
// job ended. An earlier change may be damage by the failed program. An incremental job is excluded, because its
// bookmark has the old version.
func (c *journaledRun) readsEdited(ctx context.Context) bool {
	switch job := c.header.Job; {
	case c.retry == nil:
		return false
	case c.local.IfChanged == Keep:
		return true
	case !takesWholeFiles(c.spec), c.spec.GetIncremental(), wasInterrupted(job):
		return false
	default:
		ended := job.GetEnded().AsTime().UnixNano()
		return slices.ContainsFunc(inputFiles(ctx, c.spec), func(f *workpb.Fragment) bool { return f.GetModifiedUnixNanos() > ended })
	}
}

// takesWholeFiles reports whether each file of a job's input is one invocation of a program, or one record.
func takesWholeFiles(spec *pb.JobSpec) bool {
	src := spec.GetSource()
	isText := func(pattern string) bool { return !formats.IsMedia(location.Ext(pattern)) }
	switch {
	case len(src.GetFiles()) == 0:
		return false
	case jobspec.GivesPaths(spec), src.GetFormat() == pb.Format_FORMAT_FILES, !slices.ContainsFunc(src.GetFiles(), isText):
		return true
	}
	first := spec.GetStages()[0]
	return first.GetCommand() != "" && jobspec.InvocationsOf(spec, first) == jobspec.InvocationsPerBatch && spec.GetBatch() == nil
}

// lacksCommit reports whether an incremental job has yet to deliver its first result. A retry of its dead-lettered
// records only adds to that result.
func (c *journaledRun) lacksCommit() bool {
	return c.spec.GetIncremental() && c.header.Committed == nil
}

// announce tells the user how a job continues.
func (c *journaledRun) announce(retry *pb.RetryJobResponse) {
	text := "continuing job " + retry.GetJob().GetId()
	if n := retry.GetRecords(); n > 0 {
		unit := "failed record"
		if view.OnlyInvocationsFailed(c.header.Job.GetStats()) {
			unit = "failed invocation"
		}
		text += ": " + view.Count(n, unit+" is", unit+"s are") + " tried again"
	} else if retry.GetJob().GetFollows() {
		text += " from its checkpoint"
	} else if stats := retry.GetJob().GetStats(); stats.GetBatchesDone() > 0 {
		text += " after " + view.Items(stats)
	}
	printsAgain := c.printsResult(c.local) && (!c.spec.GetIncremental() || c.lacksCommit())
	if fromPython := slices.ContainsFunc(jobspec.Stages(c.spec), isGenerated); printsAgain && !fromPython {
		text += "; standard output is printed again from its start"
	}
	c.notef("%s", text)
	code := fingerprintWith(c.spec, nil).Code
	c.noteNewCode(changedCode(c.header.Code, code))
	c.header.Code = code
}

// inputVersion returns a string that changes whenever the files of a job's input or tables change. It doesn't
// depend on how their paths are spelled.
func inputVersion(ctx context.Context, spec *pb.JobSpec) string {
	limits := duckdb.DefaultLimits
	// Don't end the process if a query exceeds DuckDB's limits here. The job itself reports such a query.
	limits.Exceeded = nil
	files := inputFiles(duckdb.WithLimits(ctx, limits), spec)
	for _, f := range files {
		f.Path = filepath.Base(f.Path)
	}
	return fingerprintWith(nil, files).Input
}

// MayReplace reports whether a run with a key may start although its output file exists. That is allowed if the
// earlier job with this key wrote the file. It is also allowed if that job is complete, because the run then
// writes nothing.
func (l Local) MayReplace(ctx context.Context) bool {
	if l.Key == "" || FileVersion(l.OutputFile) == "" {
		return false
	}
	s, err := journal.Existing(ctx, l.Store)
	if err != nil { // drop the error, because the run itself reports a store that it can't open
		return false
	}
	defer s.Close()
	old, err := s.OfKey(ctx, l.Key)
	return err == nil && (old.Complete || old.Output.GetReplaces() == FileVersion(l.OutputFile))
}

// FileVersion returns a string that changes whenever a file is written. The file may be in a bucket. For a missing
// file, it returns "".
func FileVersion(path string) string {
	if !location.IsURL(path) {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			return fmt.Sprint(info.Size(), info.ModTime().UnixNano())
		}
		return ""
	}
	var anywhere *roots.Roots
	b, key, err := anywhere.Bucket(path)
	if err != nil {
		return ""
	}
	// On an error the version is empty, which means that the file won't be replaced.
	o, _ := b.Stat(context.Background(), key)
	return o.Version
}
