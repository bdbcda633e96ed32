package runner

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
)

// This file contains the client's side of an incremental job, whose bookmark records which input has been processed.
// Before the job starts, finishEarlierIncrementalRun completes an interrupted run of the same job, so that its work
// isn't repeated. If the client writes the result, commitResult commits the output first and the bookmark second. A
// crash between the two therefore makes the next run read the input again, rather than skip it.

// checkIncrementalInput refuses an incremental job whose input reaches the planner only as a temporary copy, such as a
// pipe. The exception is a program that runs once per record, because its records are identified by their values.
func checkIncrementalInput(spec *pb.JobSpec) error {
	if !spec.GetIncremental() || jobspec.StageInvocationMode(spec, spec.GetStages()[0]) == jobspec.InvokePerRecord {
		return nil
	}
	pipes := pipeInputs(spec)
	isPipe := func(name string) bool { return pipes[name] != "" }
	if ReadsStdin(spec) || slices.ContainsFunc(spec.GetSource().GetFiles(), isPipe) {
		return invalidRequestf("--incremental can't tell what is new in standard input or a pipe: name files, a folder, a pattern or a topic")
	}
	return nil
}

// finishEarlierIncrementalRun finishes an earlier, unfinished run of the same incremental job. If that run can't be
// resumed, it returns nil all the same, and the new job then reads the earlier run's input too and supersedes it.
func (r *journaledRun) finishEarlierIncrementalRun(ctx context.Context) error {
	if !r.spec.GetIncremental() || r.localConfig.IfChanged == IfChangedRestart {
		return nil
	}

	old := r.journalStore.FindUnfinishedRun(ctx, r.journalHeader)
	if old == nil {
		return nil
	}
	if err := old.Lock(ctx); err != nil {
		return nil
	}
	defer old.Unlock()

	action, oldSpec, err := decideRetryAction(ctx, retries.ByBookmark, old, r.localConfig, nil)
	if action == retries.Refuse {
		return err
	}

	// Both runs share one jobRun. Resuming replaces its spec and the working directory, which are restored below.
	newSpec := r.spec
	earlier := &journaledRun{jobRun: r.jobRun, localConfig: r.localConfig, journalStore: r.journalStore}
	if action == retries.Resume && err == nil {
		if err := earlier.tryResume(ctx, old, oldSpec); err != nil {
			return err
		}
	}

	r.spec = newSpec
	return changeDirectory(r.journalHeader.WorkDir)
}

// tryResume runs an earlier incremental job to its end. It returns only the errors that must also stop the new job.
func (r *journaledRun) tryResume(ctx context.Context, old *journal.Journal, spec *pb.JobSpec) error {
	if err := r.prepareResumeWithNewSettings(old, spec); err != nil {
		return nil // the new job supersedes the earlier one
	}

	err := r.runEmbedded(ctx, r.localConfig, r.runOnNewCluster)
	if err != nil && !failedPermanently(r.latestJobStatus.Load(), err) {
		return err
	}
	r.flushEarlierJobSummary()
	return nil
}

// failedPermanently reports whether a continued earlier job has failed for a reason that wouldn't affect a new job,
// such as changed input.
func failedPermanently(job *pb.Job, err error) bool {
	switch api.CodeOf(err) {
	case api.Failed:
		return jobspec.FailedPermanently(job.GetFailureClass())
	case api.Conflict, api.Invalid:
		return !note.StartedOnce.Is(api.AsError(err).Note)
	}
	return errors.Is(err, store.ErrDamaged)
}

// flushEarlierJobSummary reports the outcome of a continued earlier job, and resets r.summary. The run's final summary
// describes only the new job.
func (r *jobRun) flushEarlierJobSummary() {
	job := r.latestJobStatus.Swap(nil)
	r.summary.Job = job

	if api.Finished(job.GetState()) {
		r.finishedEarlierJobID = job.GetId()
		for line := range strings.Lines(view.FormatSummary(r.summary)) {
			r.emitHintf("%s", strings.TrimSpace(line))
		}
		if deadLetterCount(job) > 0 {
			r.emitNote(note.EarlierDeadLetters.New("job", job.GetId()))
		}
	} else {
		r.emitHintf("the earlier job can't be finished, so this run reads its input again")
	}

	r.emittedJobNotices = nil
	r.summary = &pb.Summary{Local: &pb.LocalRun{Slots: r.summary.Local.Slots}}
}

// clientCommitsBookmark reports whether this client must commit the job's bookmark after it has written the result.
func (r *jobRun) clientCommitsBookmark() bool {
	isIncremental := r.spec.GetIncremental() || r.submissionRecord.GetIdentity().GetIncremental()
	return isIncremental && r.clientReadsResult() && !r.isDryRun
}

// prepareIncrementalOutput waits for an incremental job's plan, and prepares the output for its result.
func (r *jobRun) prepareIncrementalOutput(rpcCtx context.Context, id string) error {
	if !r.clientCommitsBookmark() {
		return nil
	}

	for job, err := range r.client.Watch(rpcCtx, id) {
		if err != nil {
			return err
		}
		hasFailed := api.Ended(job.GetState()) && !api.Finished(job.GetState())
		if job.GetBookmark() == nil || hasFailed {
			continue // not planned yet, or there will be no result
		}

		err = r.Output.PrepareIncremental(job.GetBookmark())
		if err == nil {
			return nil
		}

		// Only the plan describes the expected output, and workers start as soon as the plan exists.
		r.cancelJob(rpcCtx, "its output can't take the result")
		if !job.GetBookmark().GetNothingNew() && slices.ContainsFunc(jobspec.FlattenedStages(r.spec), jobspec.RunsUserCode) {
			return fmt.Errorf("%w%scalls for new input may already have begun, and the next run will repeat them", err, note.LineBreak)
		}
		return err
	}
	return nil
}

// commitResult commits a complete result to the output. For an incremental job, it then commits the bookmark.
func (r *jobRun) commitResult(rpcCtx context.Context, job *pb.Job) error {
	if job.GetBookmark().GetNothingNew() {
		return nil
	}
	if err := r.Output.Commit(); err != nil {
		return err
	}
	if !r.clientCommitsBookmark() {
		return nil
	}
	return r.Output.ConfirmDelivery(func(receipt []byte) error { return r.client.Confirm(rpcCtx, job, receipt) })
}

// stateFolders returns the folders where Millrace keeps the user's journals and bookmarks. Jobs never read these
// folders as input.
func (l LocalConfig) stateFolders() (folders []string) {
	if home, err := fileperm.StateFolder(); err == nil {
		folders = append(folders, home)
	}
	if l.StoreURL != "" {
		folders = append(folders, location.Redacted(l.StoreURL))
	}
	return folders
}

// openBookmarksReadOnly opens the store with the user's bookmarks, for a job that must not change them. Writes go only
// to memory.
func (l LocalConfig) openBookmarksReadOnly(ctx context.Context) (_ store.Store, err error) {
	storeURL := l.StoreURL
	if storeURL == "" {
		if storeURL, err = fileperm.StateFolder(); err != nil {
			return nil, err
		}
	}

	durableStore, err := storeurl.OpenForReading(ctx, storeURL)
	if errors.Is(err, fs.ErrNotExist) {
		return store.NewMemory(), nil
	}
	return memoryOverlayStore{durableStore, store.NewMemory()}, err
}

// memoryOverlayStore reads from a store, but keeps new objects in memory. List doesn't return the new objects.
type memoryOverlayStore struct {
	store.Store
	newObjects *store.Memory
}

func (o memoryOverlayStore) Create(ctx context.Context, name string, content io.Reader) error {
	return o.newObjects.Create(ctx, name, content)
}

func (o memoryOverlayStore) Delete(ctx context.Context, name string) error {
	return o.newObjects.Delete(ctx, name)
}

func (o memoryOverlayStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if content, err := o.newObjects.Read(ctx, name, offset, length); !errors.Is(err, store.ErrMissing) {
		return content, err
	}
	return o.Store.Read(ctx, name, offset, length)
}
