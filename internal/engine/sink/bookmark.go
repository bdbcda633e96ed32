package sink

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// Marked is a sink that stores markers. A marker names a bookmark that writes to the sink, and that bookmark's
// last commit. A commit writes its rows and replaces the marker in one step. The commit fails with
// bookmark.ErrMovedOn if the marker has changed since the job was planned.
type Marked interface {
	// Markers reads the output's markers. It changes nothing.
	Markers(ctx context.Context) (Markers, error)
}

// Markers is the result of reading an output's markers. It tells which bookmarks wrote the output's rows.
type Markers struct {
	All []*workpb.BookmarkMarker
	// Emptied lists the IDs of the bookmarks whose rows have been removed from the output.
	Emptied []string
	// Refilled lists the IDs of the bookmarks whose rows have all been replaced. The new rows may be copies, so this is
	// only worth a warning.
	Refilled []string
	// Unmarked means that the output has rows, but no marker.
	Unmarked bool
}

// named returns the markers of the bookmarks with the given name. There are several only if two outputs were
// merged.
func (m Markers) named(name string) []*workpb.BookmarkMarker {
	return slices.DeleteFunc(slices.Clone(m.All), func(marker *workpb.BookmarkMarker) bool {
		return !strings.HasPrefix(marker.GetId(), bookmark.Prefix(name))
	})
}

// Of returns the marker of the bookmark with the given name, or nil if there is none.
func (m Markers) Of(name string) *workpb.BookmarkMarker { return cmp.Or(m.named(name)...) }

// Bookmarks keeps the bookmarks in a store consistent with their outputs. The comment of package bookmark explains
// the steps of a commit.
type Bookmarks struct {
	Store store.Store
	// SinkOf returns a job's sink; nil if the result goes to the client.
	SinkOf func(*workpb.JobContext) Sink
}

// Step makes the step for one phase of a job's commit, with or without a bookmark.
func (b Bookmarks) Step(job *workpb.JobContext, step *workpb.CommitStep) processor.StepFunc {
	draft := job.GetPlan().GetBookmark()
	return func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		to := b.SinkOf(job) // create the sink here, so that each attempt has its own connections
		switch target, stages := to.(Target); {
		case !stages && draft == nil:
			return Send(ctx, to.(Receiver), a, in)
		case !stages:
			return b.storeAndSend(ctx, job, a, in)
		case step.GetPhase() != workpb.CommitPhase_COMMIT_PHASE_PLACE:
			return listStep(ctx, target, a, in, out)
		default:
			return placeStep(ctx, in, func(list *workpb.CommitList) error { return b.place(ctx, job, target, list) })
		}
	}
}

// place applies a commit list to the output. If the job has a bookmark, place commits the bookmark too.
func (b Bookmarks) place(ctx context.Context, job *workpb.JobContext, to Target, list *workpb.CommitList) error {
	draft := job.GetPlan().GetBookmark()
	if draft == nil {
		return to.Place(ctx, list)
	}
	result := bookmark.Result{
		Changes:    list.GetBookmarkChanges(),
		Files:      int64(len(list.GetFiles())),
		Incomplete: job.GetIsIncomplete(),
		LeftOut:    job.GetOmittedRecords(),
		JobRetry:   job.GetRetryNumber(),
	}
	return b.commit(ctx, draft, result, func(*bookmarkpb.Commit) error { return to.Place(ctx, list) })
}

// commit records a bookmark's commit as pending, calls write to change the output, and records the commit as done.
func (b Bookmarks) commit(
	ctx context.Context, draft *workpb.BookmarkDraft, result bookmark.Result, write func(*bookmarkpb.Commit) error,
) error {
	pending, err := bookmark.Begin(ctx, b.Store, draft, result)
	if pending == nil {
		return err
	}
	failed := write(pending)
	if failed == nil {
		return bookmark.Finish(ctx, b.Store, draft.GetMarker())
	}
	if isGivenUp(failed) {
		return failed
	}
	// If the commit is no longer pending, another job has already decided its outcome.
	pending, err = bookmark.Begin(ctx, b.Store, draft, result)
	if pending == nil {
		return err
	}
	return failed
}

// CommitEmpty commits a saved bookmark draft without writing any rows to the output.
func (b Bookmarks) CommitEmpty(ctx context.Context, job *workpb.JobContext, draft *workpb.BookmarkDraft) (err error) {
	draft = proto.CloneOf(draft)
	// Use the draft's tag as the job ID, so that two plans of the same job don't share a staging area.
	draft.JobId = draft.GetMarker().GetTag()
	plan := &workpb.Plan{Bookmark: draft}
	// Keep the table's description, because the commit may have to create the table.
	if table := job.GetPlan().GetOutputTable(); table != nil {
		plan.OutputTable = table
		plan.FileEncoding = job.GetPlan().GetFileEncoding()
	}
	leavesInput := job.GetPlan().GetLeavesInput()
	job = outputJob(job, draft.JobId, 0)
	job.Plan = plan
	job.IsIncomplete = leavesInput
	switch to := b.SinkOf(job).(type) {
	case Target:
		job.Plan.SinkMarker, err = to.Mark(ctx)
		if err != nil {
			return err
		}
		to = b.SinkOf(job).(Target)
		list, err := to.List(ctx, nil)
		if err == nil {
			err = b.place(ctx, job, to, list)
		}
		return cmp.Or(err, to.Discard(ctx))
	case Marked:
		return b.commit(ctx, draft, bookmark.Result{Unsent: &bookmarkpb.Unsent{Found: draft.GetFound()}},
			func(pending *bookmarkpb.Commit) error { return b.sendPending(ctx, job, pending, unwatched()) })
	}
	return bookmark.Confirm(ctx, b.Store, draft, bookmark.Result{Receipt: draft.GetReceipt()})
}

// outputJob returns a minimal incremental job that writes to the same output as the given job. Only the name, the
// sink and the bookmark are copied from that job's spec.
func outputJob(of *workpb.JobContext, id string, retry uint32) *workpb.JobContext {
	spec := of.GetSpec()
	return &workpb.JobContext{
		JobId:       id,
		RetryNumber: retry,
		Spec:        &pb.JobSpec{Name: spec.GetName(), Sink: spec.GetSink(), Bookmark: spec.GetBookmark(), Incremental: true},
	}
}

// ExplainByBookmark converts an attempt's error to a failure. If another job has taken over this job's bookmark,
// the failure reports the takeover instead. The takeover removed this job's staging area, and so probably caused
// the error. The draft may be nil.
func ExplainByBookmark(ctx context.Context, s store.Store, draft *workpb.BookmarkDraft, err error) error {
	if draft == nil || ctx.Err() != nil {
		return err
	}
	if _, overtaken := bookmark.Continue(ctx, s, draft); errors.Is(overtaken, bookmark.ErrMovedOn) {
		err = overtaken
	}
	return BookmarkFailure(draft.GetMarker().GetId(), err)
}

// BookmarkFailure converts an error of package bookmark to a failure. It leaves other errors unchanged.
func BookmarkFailure(id string, err error) error {
	switch {
	case errors.Is(err, bookmark.ErrMovedOn):
		return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, note.BookmarkMovedOn.New("bookmark", id))
	case store.IsUnreadable(err):
		return processor.Fatal("%v", err)
	}
	return err
}

// WriterOf returns the name that identifies a job to its sink. All jobs of a stream use the same name, and so
// share their committed offsets. The name is validated, because it comes from another worker's plan and is used in paths.
func WriterOf(job *workpb.JobContext) string {
	draft := job.GetPlan().GetBookmark()
	first := &workpb.BookmarkMarker{Id: draft.GetMarker().GetId(), Number: 1, Tag: draft.GetGeneration()}
	if job.GetSpec().GetFollow() != nil && bookmark.ParseMarker(bookmark.FormatMarker(first)) != nil {
		return first.Tag
	}
	return cmp.Or(job.GetWriterId(), job.GetJobId())
}
