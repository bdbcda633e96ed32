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

// This file commits the result of an incremental job together with its bookmark. Package bookmark explains the
// protocol, and bookmark_open.go resolves a commit that an earlier job left pending.

// MarkerReader is a sink that stores markers. A marker names a bookmark that writes to the sink, and that bookmark's
// last commit. A commit writes its rows and replaces the marker in one step. The commit fails with
// bookmark.ErrConcurrentChange if the marker has changed since the job was planned.
type MarkerReader interface {
	// ReadMarkers reads the output's markers. It changes nothing.
	ReadMarkers(ctx context.Context) (BookmarkMarkers, error)
}

// BookmarkMarkers is the result of reading an output's markers. It shows which bookmarks wrote the output's rows.
type BookmarkMarkers struct {
	All []*workpb.BookmarkMarker
	// EmptiedIDs lists the IDs of the bookmarks whose rows have been removed from the output.
	EmptiedIDs []string
	// RefilledIDs lists the IDs of the bookmarks whose rows have all been replaced. The new rows may be copies, so this
	// is only worth a warning.
	RefilledIDs []string
	// HasUnmarkedRows means that the output has rows, but no marker.
	HasUnmarkedRows bool
	// MayHaveLostMarker means that the output has no marker, but may still have the rows of a bookmark, because it
	// stores its markers apart from its rows.
	MayHaveLostMarker bool
}

// allForKey returns the markers of the bookmarks with the given name. There are several only if two outputs were
// merged.
func (m BookmarkMarkers) allForKey(name string) []*workpb.BookmarkMarker {
	return slices.DeleteFunc(slices.Clone(m.All), func(marker *workpb.BookmarkMarker) bool {
		return !strings.HasPrefix(marker.GetId(), bookmark.IDPrefixForName(name))
	})
}

// ForKey returns the marker of the bookmark with the given name, or nil if there is none.
func (m BookmarkMarkers) ForKey(name string) *workpb.BookmarkMarker {
	return cmp.Or(m.allForKey(name)...)
}

// BookmarkCommitter keeps the bookmarks in a store consistent with their outputs.
type BookmarkCommitter struct {
	Store store.Store
	// NewSink returns a job's sink; nil if the result goes to the client.
	NewSink func(*workpb.JobContext) Sink
}

// NewCommitStep makes the step for one phase of a job's commit, with or without a bookmark.
func (b BookmarkCommitter) NewCommitStep(job *workpb.JobContext, step *workpb.CommitStep) processor.StepFunc {
	draft := job.GetPlan().GetBookmark()
	return func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		to := b.NewSink(job) // create the sink here, so that each attempt has its own connections

		switch target, stages := to.(StagedTarget); {
		case !stages && draft == nil:
			return Send(ctx, to.(UnstagedTarget), a, in)
		case !stages:
			return b.storeAndSend(ctx, job, a, in)
		case step.GetPhase() != workpb.CommitPhase_COMMIT_PHASE_PLACE:
			return runListPhase(ctx, target, a, in, out)
		default:
			return runPlacePhase(ctx, in, func(list *workpb.CommitList) error { return b.applyAndCommit(ctx, job, target, list) })
		}
	}
}

// applyAndCommit applies a commit list to the output. If the job has a bookmark, it commits the bookmark too.
func (b BookmarkCommitter) applyAndCommit(ctx context.Context, job *workpb.JobContext, to StagedTarget, list *workpb.CommitList) error {
	draft := job.GetPlan().GetBookmark()
	if draft == nil {
		return to.ApplyCommit(ctx, list)
	}

	result := bookmark.JobResult{
		Changes:            list.GetBookmarkChanges(),
		AddedFileCount:     int64(len(list.GetFiles())),
		IsOutputIncomplete: job.GetIsIncomplete(),
		OmittedRecords:     job.GetOmittedRecords(),
		JobRetryNumber:     job.GetRetryNumber(),
	}
	return b.commitAroundWrite(ctx, draft, result, func(*bookmarkpb.Commit) error { return to.ApplyCommit(ctx, list) })
}

// commitAroundWrite records a bookmark's commit as pending, calls write to change the output, and records the commit as
// done.
func (b BookmarkCommitter) commitAroundWrite(
	ctx context.Context, draft *workpb.BookmarkDraft, result bookmark.JobResult, write func(*bookmarkpb.Commit) error,
) error {
	pending, err := bookmark.BeginCommit(ctx, b.Store, draft, result)
	if pending == nil { // an error, or the commit is already decided
		return err
	}

	writeErr := write(pending)
	if writeErr == nil {
		return bookmark.FinishCommit(ctx, b.Store, draft.GetMarker())
	}
	if isCommitAbandoned(writeErr) {
		return writeErr
	}

	// The write may have failed because another job has decided the commit's outcome meanwhile. If the commit is no
	// longer pending, report that outcome instead of the write's error.
	pending, err = bookmark.BeginCommit(ctx, b.Store, draft, result)
	if pending == nil {
		return err
	}
	return writeErr
}

// CommitEmpty commits a saved bookmark draft without writing any rows to the output.
func (b BookmarkCommitter) CommitEmpty(ctx context.Context, job *workpb.JobContext, draft *workpb.BookmarkDraft) (err error) {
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
	job = minimalSinkJob(job, draft.JobId, 0)
	job.Plan = plan
	job.IsIncomplete = leavesInput

	switch to := b.NewSink(job).(type) {
	case StagedTarget:
		job.Plan.SinkMarker, err = to.CreateStaging(ctx)
		if err != nil {
			return err
		}
		to = b.NewSink(job).(StagedTarget)
		list, commitErr := to.PlanCommit(ctx, nil)
		if commitErr == nil {
			commitErr = b.applyAndCommit(ctx, job, to, list)
		}
		discardErr := to.Discard(ctx) // even after an error
		return cmp.Or(commitErr, discardErr)
	case MarkerReader:
		return b.commitAroundWrite(ctx, draft, bookmark.JobResult{UnsentResult: &bookmarkpb.Unsent{Found: draft.GetFound()}},
			func(pending *bookmarkpb.Commit) error { return b.sendPending(ctx, job, pending, silentAttempt()) })
	}
	// The output stores no marker, so only the bookmark changes.
	return bookmark.CommitInOneStep(ctx, b.Store, draft, bookmark.JobResult{ClientFileReceipt: draft.GetReceipt()})
}

// minimalSinkJob returns a minimal incremental job that writes to the same output as the given job. Only the name, the
// sink and the bookmark are copied from that job's spec.
func minimalSinkJob(original *workpb.JobContext, id string, retry uint32) *workpb.JobContext {
	spec := original.GetSpec()
	return &workpb.JobContext{
		JobId:       id,
		RetryNumber: retry,
		Spec:        &pb.JobSpec{Name: spec.GetName(), Sink: spec.GetSink(), Bookmark: spec.GetBookmark(), Incremental: true},
	}
}

// ToTakeoverFailure converts an attempt's error to a failure. If another job has taken over this job's bookmark,
// the failure reports the takeover instead. The takeover removed this job's staging area, and so probably caused
// the error. The draft may be nil.
func ToTakeoverFailure(ctx context.Context, s store.Store, draft *workpb.BookmarkDraft, err error) error {
	if draft == nil || ctx.Err() != nil {
		return err
	}
	if _, reopenErr := bookmark.ReopenDraft(ctx, s, draft); errors.Is(reopenErr, bookmark.ErrConcurrentChange) {
		err = reopenErr
	}
	return ToBookmarkFailure(draft.GetMarker().GetId(), err)
}

// ToBookmarkFailure converts an error of package bookmark to a failure. It leaves other errors unchanged.
func ToBookmarkFailure(id string, err error) error {
	switch {
	case errors.Is(err, bookmark.ErrConcurrentChange):
		return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, note.BookmarkMovedOn.New("bookmark", id))
	case store.IsUnreadable(err):
		return processor.Fatal("%v", err)
	}
	return err
}

// WriterName returns the name that identifies a job to its sink. All jobs of a stream use the same name, and so
// share their committed offsets. The name is validated, because it comes from another worker's plan and is used in
// paths.
func WriterName(job *workpb.JobContext) string {
	draft := job.GetPlan().GetBookmark()
	first := &workpb.BookmarkMarker{Id: draft.GetMarker().GetId(), Number: 1, Tag: draft.GetGeneration()}
	if job.GetSpec().GetFollow() != nil && bookmark.ParseMarker(bookmark.FormatMarker(first)) != nil {
		return first.Tag
	}
	return cmp.Or(job.GetWriterId(), job.GetJobId())
}
