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
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/open"
)

// checkIncremental refuses an incremental job whose input reaches the planner only as a temporary copy, such as a
// pipe. The exception is a program that runs once per record, because its records are identified by their values.
func checkIncremental(spec *pb.JobSpec) error {
	if !spec.GetIncremental() || jobspec.InvocationsOf(spec, spec.GetStages()[0]) == jobspec.InvocationsPerRecord {
		return nil
	}
	pipes := pipeInputs(spec)
	isPipe := func(name string) bool { return pipes[name] != "" }
	if ReadsStdin(spec) || slices.ContainsFunc(spec.GetSource().GetFiles(), isPipe) {
		return invalid("--incremental can't tell what is new in standard input or a pipe: name files, a folder, a pattern or a topic")
	}
	return nil
}

// continueEarlier finishes an earlier, unfinished run of the same incremental job. It may also return nil without
// finishing that run. The new job then reads the earlier run's input too, and supersedes that run.
func (c *journaledRun) continueEarlier(ctx context.Context) error {
	if !c.spec.GetIncremental() || c.local.IfChanged == Restart {
		return nil
	}
	old := c.store.Unfinished(ctx, c.header)
	if old == nil || old.Lock(ctx) != nil {
		return nil
	}
	defer old.Unlock()
	action, oldSpec, err := decide(ctx, retries.ByBookmark, old, c.local, nil)
	if action == retries.Refuse {
		return err
	}
	spec := c.spec
	earlier := &journaledRun{run: c.run, local: c.local, store: c.store}
	if action == retries.Continue && err == nil && earlier.adoptLike(old, oldSpec) == nil {
		if err := c.runEmbedded(ctx, c.local, earlier.runOn); err != nil && !failedPermanently(c.latest.Load(), err) {
			return err
		}
		c.closeSummary()
	}
	c.spec = spec
	return changeDirectory(c.header.WorkDir)
}

// failedPermanently reports whether a continued earlier job has failed for a reason that wouldn't affect a new job, such
// as changed input.
func failedPermanently(job *pb.Job, err error) bool {
	switch api.CodeOf(err) {
	case api.Failed:
		return jobspec.FailedPermanently(job.GetFailureClass())
	case api.Conflict, api.Invalid:
		return !note.StartedOnce.Is(api.AsError(err).Note)
	}
	return errors.Is(err, store.ErrDamaged)
}

// closeSummary reports the outcome of a continued earlier job, and resets r.summary. The run's final summary
// describes only the new job.
func (r *run) closeSummary() {
	job := r.latest.Swap(nil)
	r.summary.Job = job
	if api.Finished(job.GetState()) {
		r.earlierJob = job.GetId()
		for line := range strings.Lines(view.Summary(r.summary)) {
			r.hintf("%s", strings.TrimSpace(line))
		}
		if recordsDeadLettered(job) > 0 {
			r.note(note.EarlierDeadLetters.New("job", job.GetId()))
		}
	} else {
		r.hintf("the earlier job can't be finished, so this run reads its input again")
	}
	r.told = nil
	r.summary = &pb.Summary{Local: &pb.LocalRun{Slots: r.summary.Local.Slots}}
}

// confirmsResult reports whether this client must commit the job's bookmark after it has written the result.
func (r *run) confirmsResult() bool {
	isIncremental := r.spec.GetIncremental() || r.receipt.GetIdentity().GetIncremental()
	return isIncremental && r.readsResult() && !r.isDry
}

// continueOutput waits for an incremental job's plan, and prepares the output for its result.
func (r *run) continueOutput(calls context.Context, id string) error {
	if !r.confirmsResult() {
		return nil
	}
	for job, err := range r.client.Watch(calls, id) {
		if err != nil {
			return err
		}
		if hasFailed := api.Ended(job.GetState()) && !api.Finished(job.GetState()); job.GetBookmark() != nil && !hasFailed {
			if err = r.Output.Continue(job.GetBookmark()); err != nil {
				r.cancel(calls, "its output can't take the result")
				// Only the plan describes the expected output, and workers start as soon as the plan exists.
				if !job.GetBookmark().GetNothingNew() && slices.ContainsFunc(jobspec.Stages(r.spec), jobspec.RunsUsersCode) {
					err = fmt.Errorf("%w%scalls for new input may already have begun, and the next run will repeat them", err, note.LineBreak)
				}
			}
			return err
		}
	}
	return nil
}

// commitResult commits a complete result to the output. For an incremental job, it then commits the bookmark.
func (r *run) commitResult(calls context.Context, job *pb.Job) error {
	if job.GetBookmark().GetNothingNew() {
		return nil
	}
	if err := r.Output.Commit(); err != nil || !r.confirmsResult() {
		return err
	}
	return r.Output.Confirm(func(receipt []byte) error { return r.client.Confirm(calls, job, receipt) })
}

// ownFolders returns the folders where Millrace keeps the user's journals and bookmarks. Jobs never read these
// folders as input.
func (l Local) ownFolders() (folders []string) {
	if home, err := private.StateFolder(); err == nil {
		folders = append(folders, home)
	}
	if l.Store != "" {
		folders = append(folders, location.Redacted(l.Store))
	}
	return folders
}

// viewBookmarks opens the store with the user's bookmarks, for a job that must not change them. Writes go only to
// memory.
func (l Local) viewBookmarks(ctx context.Context) (_ store.Store, err error) {
	at := l.Store
	if at == "" {
		if at, err = private.StateFolder(); err != nil {
			return nil, err
		}
	}
	lasting, err := open.View(ctx, at)
	if errors.Is(err, fs.ErrNotExist) {
		return store.NewMemory(), nil
	}
	return overlay{lasting, store.NewMemory()}, err
}

// overlay reads from a store, but keeps new objects in memory. List doesn't return the new objects.
type overlay struct {
	store.Store
	added *store.Memory
}

func (o overlay) Create(ctx context.Context, name string, content io.Reader) error {
	return o.added.Create(ctx, name, content)
}

func (o overlay) Delete(ctx context.Context, name string) error { return o.added.Delete(ctx, name) }

func (o overlay) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if content, err := o.added.Read(ctx, name, offset, length); !errors.Is(err, store.ErrMissing) {
		return content, err
	}
	return o.Store.Read(ctx, name, offset, length)
}
