package runner

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/runner/history"
	"github.com/millrace/millrace/internal/runner/journal"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/view"
	workpb "github.com/millrace/millrace/internal/workv1"
	"github.com/millrace/millrace/worker/agent"
)

// The store has a folder with a job's progress under jobPrefix and the job's name. The suffixes name the
// objects beside that folder.
const (
	jobPrefix     = journal.Prefix + "job-"
	inputSuffix   = ".input"   // a jobInput
	columnsSuffix = ".columns" // the columns that the planner has guessed
	outputSuffix  = ".output-" // a history.Output, under the name of the job or of its retry
)

// newJobName returns a name that sorts by time. A job's ID is too short to be unique in years of runs.
func newJobName() string {
	return time.Now().UTC().Format("20060102-150405-") + strings.ToLower(rand.Text()[:8])
}

func (n *incrementalRun) newJob() history.Job {
	return history.Job{Name: newJobName(), Sink: encode(withMode(n.spec.GetSink(), n.overwrites)), Overwrites: n.overwrites}
}

// incrementalJob is the journal's current job, while this process runs it.
type incrementalJob struct {
	*incrementalRun
	history.Job
	folder string // in the store
	// outputs is the number of outputs that the job and its earlier retries have committed.
	outputs int
	// continued means that an earlier run has submitted the job.
	continued bool
}

// runJob runs the journal's current job. If the job gets done, runJob commits it and puts its output in place.
func (n *incrementalRun) runJob(ctx context.Context, in *jobInput) error {
	n.closeSummary()
	j := &incrementalJob{incrementalRun: n, Job: n.journal.Job, folder: jobPrefix + n.journal.Job.Original()}
	err := j.execute(ctx, in)
	job := n.latest.Load()
	switch {
	case ctx.Err() != nil, errors.Is(err, embedded.ErrTakenOver):
		return cmp.Or(err, context.Cause(ctx))
	case err == nil:
		return j.commit(ctx, in, job)
	case job.GetHasEarlierResult() && api.CodeOf(err) == api.Failed:
		reason := job.GetFailure().GetMessage()
		if changed := note.InputChanged.In(job.GetFailure().GetNotes()); changed != nil {
			reason = changed.Values["file"] + " " + changed.Values["change"] +
				": put it back as it was, or " + history.Rebuild
		}
		return j.endRetry(ctx, reason)
	case j.Retries != "" && (api.CodeOf(err) == api.Conflict || api.CodeOf(err) == api.Invalid):
		return j.endRetry(ctx, err.Error())
	case n.journal.IsOvertaken(ctx): // the other run has removed the staged output
		n.summary.WallTime = nil
		return journal.ErrOvertaken
	case j.canContinue(job, err):
		n.summary.Local.Resumable = true
		return err
	}
	return errors.Join(err, n.giveUp(ctx))
}

// closeSummary reports this run's previous job, if any. The summary describes only the last one.
func (n *incrementalRun) closeSummary() {
	if n.summary.Job = n.latest.Swap(nil); n.summary.GetWallTime() != nil {
		for line := range strings.Lines(view.Summary(n.summary)) {
			n.hintf("%s", strings.TrimSpace(line))
		}
		if bad := recordsSetAside(n.summary.Job); bad > 0 {
			n.notef("%s set aside", view.Count(bad, "record was", "records were"))
			n.leftBad = true
		}
	}
	n.summary = &pb.Summary{Local: n.summary.Local}
}

// canContinue reports whether the next run should continue a job that has ended with an error. If not, it
// reads the job's files as new ones.
func (j *incrementalJob) canContinue(job *pb.Job, err error) bool {
	switch {
	case j.readsResult(), errors.Is(err, store.ErrDamaged), api.CodeOf(err) == api.Invalid:
		return false
	case j.Retries != "", job.GetFailure() == nil: // the store has failed
		return true
	case job.GetStats().GetBatchesDone() == 0:
		return false
	}
	return job.GetRetriable() && !(j.continued && isHopeless(job))
}

// execute runs the job on a new embedded cluster, until it ends or the user interrupts it.
func (j *incrementalJob) execute(ctx context.Context, in *jobInput) (err error) {
	config := j.config
	config.Logged = true
	config.Store = store.Under(j.store, j.folder)
	config.Increment = &agent.Increment{Input: in.increment(), Name: j.Name, Sink: decode[pb.Sink](j.Sink), Replaceable: j.replaceable(in), Staged: j.saveOutput}
	config.Increment.Input.Guessed = func(ctx context.Context, guesses *workpb.Plan) error {
		return j.replace(ctx, j.folder+columnsSuffix, encode(guesses))
	}
	if j.Retries != "" {
		config.Increment.Original = j.Retries
		if config.Increment.Commits, j.outputs, err = j.earlierCommits(ctx); err != nil {
			return err
		}
	}
	cluster, err := embedded.Start(config)
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { j.interrupt(cluster, context.Cause(ctx)) })()
	j.client, j.started = cluster.Client, time.Now()
	if err = cluster.Wait(ctx); err == nil {
		err = j.begin(cluster.Alive())
	}
	if err == nil {
		err = j.follow(ctx, cluster.Alive())
	}
	return cmp.Or(orInterrupted(cluster.Alive(), err), cluster.Close())
}

// replace stores a value that a repeated step may have stored before.
func (j *incrementalJob) replace(ctx context.Context, name string, value any) error {
	err := journal.Put(ctx, j.store, name, value)
	if errors.Is(err, store.ErrExists) {
		err = cmp.Or(j.store.Delete(ctx, name), journal.Put(ctx, j.store, name, value))
	}
	return err
}

// begin submits the job, or makes the stored one run if it has work left.
func (j *incrementalJob) begin(ctx context.Context) error {
	stored, err := j.client.List(ctx, 1)
	if err != nil {
		return err
	}
	if j.Retries == "" && (len(stored) == 0 || stored[0].GetUploading()) {
		return j.submit(ctx, storedKey, api.KeepFor(embedded.KeepFor))
	} else if len(stored) == 0 {
		return invalid("the store has lost the run %s: "+startOver, j.Retries)
	}
	job := stored[0]
	j.latest.Store(job)
	reopens := job.GetRetriable() && !api.HasResult(job)
	if j.continued = j.Retries == ""; j.continued {
		j.notef("continuing an earlier run: %s done", view.Count(job.GetStats().GetBatchesDone(), "batch is", "batches are"))
	} else if _, err := j.savedOutput(ctx); errors.Is(err, store.ErrMissing) {
		reopens = true // a retry that already runs only answers
	} else if err != nil {
		return err
	}
	if !reopens {
		return nil
	}
	retry, err := j.client.RetryWith(ctx, &pb.RetryJobRequest{
		Id: job.GetId(), Like: jobspec.Changeable(j.spec),
		DiscardFailedRetry: job.GetState() == pb.JobState_JOB_STATE_FAILED, // endRetry has removed its staged files
	})
	if err != nil {
		return err
	}
	if j.Retries != "" {
		j.hintf("retrying %s of the run %s", view.Count(retry.GetRecords(), "record", "records"), j.Retries)
	}
	j.latest.Store(retry.GetJob())
	return nil
}

// commit stores the entry that commits a job that is done, and puts the job's output in place.
func (j *incrementalJob) commit(ctx context.Context, in *jobInput, job *pb.Job) (err error) {
	result := history.Result{Files: in.files(), Definition: in.Definition, Columns: in.Columns}
	if err := journal.Get(ctx, j.store, j.folder+columnsSuffix, &result.Columns); err != nil && !errors.Is(err, store.ErrMissing) {
		return err
	}
	if !j.readsResult() {
		if result.Output, err = j.savedOutput(ctx); err != nil {
			return err
		}
		result.Retriable = job.GetRetriable()
	}
	wallTime := j.summary.WallTime
	j.summary.WallTime = nil // an error from here on must not come with the summary of a success
	if err := j.journal.Append(ctx, j.journal.Commit(result)); err != nil {
		return err
	}
	if err := j.finish(ctx); err != nil {
		return err
	}
	j.overwrites, j.summary.WallTime = false, wallTime
	j.countOutput(result.Output)
	if slices.Contains(j.journal.Kept, j.Original()) {
		j.hintf("once the cause is fixed, add --retry-bad to run the records that were set aside again")
	}
	return nil
}

// endRetry ends a retry that has failed. Its job stays as it was.
func (j *incrementalJob) endRetry(ctx context.Context, reason string) error {
	j.notef("the retry of the run %s failed: %s", j.Retries, reason)
	j.summary.WallTime, j.leftBad = nil, true
	if err := j.journal.Append(ctx, j.journal.End()); err != nil {
		return err
	}
	return j.finish(ctx)
}

// giveUp ends the journal's current job without its output.
func (n *incrementalRun) giveUp(ctx context.Context) error {
	if err := n.journal.Append(ctx, n.journal.GiveUp()); err != nil {
		return err
	}
	return n.finish(ctx)
}

// finish takes the journal's current job through the steps after its commit or its end. Each can be repeated.
func (n *incrementalRun) finish(ctx context.Context) error {
	j := n.journal
	if j.Phase == history.Committed {
		if err := placeOutput(ctx, j.Job, j.Output); err != nil && j.IsOvertaken(ctx) {
			return journal.ErrOvertaken
		} else if err != nil {
			return err
		}
		if err := j.Append(ctx, j.End()); err != nil {
			return err
		}
	}
	if j.Phase != history.Placed && j.Phase != history.Failed {
		return nil
	}
	// The job may have failed because its output is out of reach. That must not stop a run with another output.
	if err := removeStaging(ctx, j.Job, j.Phase == history.Placed); ctx.Err() != nil {
		return context.Cause(ctx)
	} else if err != nil {
		n.notef("temporary files of the run %s may remain in its output: %v", j.Job.Name, err)
	}
	for _, name := range j.Obsolete {
		if err := store.DeleteAll(ctx, n.store, jobPrefix+name); err != nil {
			return err
		}
	}
	return j.Append(ctx, j.Clear())
}

// removeStrays cleans up after this run's job if another run has taken it over and ended it. This run may have
// been suspended meanwhile, and have written more after the other's cleanup.
func (n *incrementalRun) removeStrays(ctx context.Context) error {
	job := n.journal.Job
	if n.journal.Phase == history.Idle || !n.journal.IsOvertaken(ctx) {
		return nil
	}
	now, err := journal.Read(ctx, n.store)
	if err != nil {
		return err
	}
	if isUnderWay := now.Phase == history.Running || now.Phase == history.Committed; isUnderWay && now.Job.Name == job.Name {
		return nil // its cleanup is still to come
	}
	if !slices.Contains(now.Kept, job.Original()) {
		err = store.DeleteAll(ctx, n.store, jobPrefix+job.Original())
	}
	return errors.Join(err, removeStaging(ctx, job, true)) // the output may be in place, and must stay
}

// isHopeless reports whether a job that was continued has failed on missing or changed input, or on a stage
// that the worker can't run.
func isHopeless(job *pb.Job) bool {
	class := job.GetFailureClass()
	return class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_GONE || class == pb.OutcomeClass_OUTCOME_CLASS_UNABLE
}
