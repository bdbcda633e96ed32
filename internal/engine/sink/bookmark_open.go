package sink

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// Before an incremental job is planned, OpenDraft establishes that its bookmark and its output agree. The output's
// marker names the last commit that reached the output, and the bookmark records the last commit that is done and
// possibly one that is pending (see bookmark.go).
//
// For example, suppose that commit 4 is done and commit 5 is pending because its job died. If the output has marker 5,
// the commit took effect and is finished. If it has marker 4, the commit is aborted. With any other marker, the output
// was replaced or restored from a backup, and the job is refused, because it would lose or duplicate rows.

// bookmarkOpener holds the state of one call of OpenDraft. readMarkers sets markers and draft.Found (the output's
// marker for this bookmark), and loadBookmark sets bookmarkID, state and belongsToOtherUser. Both run again whenever
// another job may have committed meanwhile.
type bookmarkOpener struct {
	BookmarkCommitter
	job                 *workpb.JobContext
	draft               *workpb.BookmarkDraft
	markerReader        MarkerReader // nil if the result goes to a client or a webhook
	markers             BookmarkMarkers
	bookmarkID          string
	state               *bookmarkpb.State
	belongsToOtherUser  bool   // the bookmark belongs to another user
	abandonedBookmarkID string // as in bookmark.Draft
}

// OpenDraft finds a job's bookmark, resolves its pending commit, and begins the next commit. It refuses an output that
// doesn't match the bookmark. If the job is only planned and won't run, OpenDraft changes nothing.
func (b BookmarkCommitter) OpenDraft(ctx context.Context, job *workpb.JobContext) (*bookmark.Draft, error) {
	spec := job.GetSpec()
	isRetry := job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED
	o := &bookmarkOpener{BookmarkCommitter: b, job: job, draft: &workpb.BookmarkDraft{
		Owner: job.GetUser(), Name: spec.GetBookmark(), Output: canonicalOutputName(spec.GetSink()), JobId: job.GetJobId(),
		Groups: job.GetGroups(), StartsOver: jobspec.ResetsBookmark(spec) && !isRetry,
	}}
	o.markerReader, _ = b.NewSink(minimalSinkJob(job, job.GetJobId(), 0)).(MarkerReader)

	steps := []func(context.Context) error{
		o.readMarkers, o.findBookmark, o.checkKeyMatchesOutput, o.resolvePendingCommit, o.checkOutputMatches,
	}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return nil, ToBookmarkFailure(o.bookmarkID, err)
		}
	}

	draft := bookmark.NewDraft(b.Store, o.bookmarkID, o.state, o.draft)
	draft.AbandonedBookmarkID = o.abandonedBookmarkID
	// A stream writes its rows after its marker, so PostgreSQL can't tell them from another program's.
	draft.WasOutputReplaced = spec.GetFollow() == nil && !o.draft.StartsOver && slices.Contains(o.markers.RefilledIDs, o.bookmarkID)

	switch earlier := job.GetPlan().GetBookmark(); {
	case !isRetry, draft.ConvertToRetry(earlier):
	case earlier.GetHasItems():
		return nil, processor.Fatal("a later run has taken over the failed items of this job: repeat the job's command, which runs each file or value that has not succeeded")
	default:
		return nil, processor.Fatal("the bookmark no longer waits for the records that this job has sent to the dead letters, because the output was built again, " +
			"or an earlier retry has added them: run any records that the output still lacks as a new job")
	}
	return draft, nil
}

// canonicalOutputName returns an output's name, which is the same in any working directory.
func canonicalOutputName(to *pb.Sink) string {
	if folder, err := location.Abs(to.GetFiles().GetFolder()); to.GetFiles() != nil && err == nil {
		return location.Clean(folder)
	}
	return jobspec.OutputDisplayName(to)
}

func (o *bookmarkOpener) readMarkers(ctx context.Context) (err error) {
	if o.markerReader != nil {
		o.markers, err = o.markerReader.ReadMarkers(ctx)
		o.draft.Found = o.markers.ForKey(o.draft.Name)
	}
	return err
}

func (o *bookmarkOpener) loadBookmark(ctx context.Context, id string) (err error) {
	o.bookmarkID = id
	o.state, err = bookmark.Load(ctx, o.Store, id)
	hasOtherOwner := o.state.GetId() != "" && o.state.GetOwner() != o.draft.Owner
	o.belongsToOtherUser = hasOtherOwner || errors.Is(err, fs.ErrPermission)
	if o.belongsToOtherUser {
		o.state = nil
		err = nil
	}
	return err
}

// findBookmark chooses the job's bookmark and loads it. If the job overwrites a copy of another output, it doesn't use
// the bookmark named by the copied marker, because that bookmark belongs to the original output.
func (o *bookmarkOpener) findBookmark(ctx context.Context) error {
	d := o.draft
	if d.Name != "" {
		return o.loadBookmark(ctx, bookmark.NamedID(d.Owner, d.Name))
	}

	// Only a folder is identified by its name alone. Tables in different databases can have the same name.
	isFolder := o.job.GetSpec().GetSink().GetFiles() != nil
	if d.Found != nil {
		err := o.loadBookmark(ctx, d.Found.GetId())
		isOriginal := o.state.GetOutput() == d.Output && (isFolder || o.isOutputAtLastCommit())
		if err != nil || !d.StartsOver || isOriginal {
			return err
		}
	}

	// The output names no usable bookmark, so the job starts a new one.
	outputKey := d.Output
	if !isFolder {
		outputKey = fmt.Sprint(jobspec.ComputeIdentity(&pb.SubmitJobRequest{Spec: minimalSinkJob(o.job, "", 0).GetSpec()}, nil).GetOutputHash())
	}
	id, earlier, err := bookmark.NewID(ctx, o.Store, d.Owner, outputKey)
	if err != nil {
		return err
	}
	if !d.StartsOver {
		o.abandonedBookmarkID = earlier
	}
	return o.loadBookmark(ctx, id)
}

// checkKeyMatchesOutput refuses the job if earlier runs with the same bookmark key wrote to a different output. The
// earlier output would never get the input that this job consumes. The check applies only to outputs that store no
// marker. An update of a stream is allowed to change the output.
func (o *bookmarkOpener) checkKeyMatchesOutput(context.Context) error {
	wroteElsewhere := o.markerReader == nil && o.state.GetId() != "" && o.state.GetOutput() != o.draft.Output
	if !wroteElsewhere || o.draft.StartsOver || o.job.GetWriterId() != "" {
		return nil
	}
	return processor.Fatal("the key %q belongs to earlier runs that wrote to %s: name that output, or choose another --key to read all input again",
		o.draft.Name, cmp.Or(o.state.GetOutput(), "standard output or one file"))
}

// isOutputAtLastCommit reports whether the output has the marker of the bookmark's last finished commit. It also
// returns true if the output has no marker and the bookmark has no such commit.
func (o *bookmarkOpener) isOutputAtLastCommit() bool {
	return o.markerReader == nil || proto.Equal(o.draft.Found, o.state.GetDone().GetMarker())
}

// resolvePendingCommit decides whether a pending commit took effect. If the output has neither the old marker nor the
// new marker, the commit was made to a different output. checkOutputMatches then refuses this output.
func (o *bookmarkOpener) resolvePendingCommit(ctx context.Context) (err error) {
	pending := o.state.GetPending()
	if pending == nil {
		return nil
	}
	mustSend := pending.GetUnsent() != nil && jobspec.SendsMessages(o.job.GetSpec().GetSink()) && !o.draft.StartsOver
	// A job that is only planned must change nothing, so it just assumes the outcome.
	if o.job.GetPlanOnly() {
		if mustSend || proto.Equal(o.draft.Found, pending.GetMarker()) {
			o.state.Done = pending
			o.draft.Found = pending.GetMarker()
			o.markers.MayHaveLostMarker = false
		}
		return nil
	}

	if err := o.finishOrFenceCommit(ctx, pending, mustSend); err != nil {
		return err
	}
	switch {
	case proto.Equal(o.draft.Found, pending.GetMarker()), mustSend && o.markerReader == nil:
		err = bookmark.FinishCommit(ctx, o.Store, pending.GetMarker())
	case o.isOutputAtLastCommit(), o.draft.StartsOver:
		err = bookmark.AbortCommit(ctx, o.Store, pending.GetMarker())
	}
	reloadErr := o.loadBookmark(ctx, o.bookmarkID)
	return cmp.Or(err, reloadErr)
}

// finishOrFenceCommit finishes or fences a pending commit, because the worker that began it may still be running. It
// then reads the markers again, since the commit could have changed them until now.
func (o *bookmarkOpener) finishOrFenceCommit(ctx context.Context, pending *bookmarkpb.Commit, mustSend bool) (err error) {
	job := minimalSinkJob(o.job, pending.GetJobId(), pending.GetJobRetry())
	if folder, is := o.markerReader.(OutputFolder); is {
		_, err = folder.FinishCommits(ctx)
	}
	if to, stages := o.NewSink(job).(StagedTarget); stages && err == nil {
		err = to.Discard(ctx)
	} else if mustSend {
		err = o.sendPending(ctx, job, pending, silentAttempt())
	}
	if err != nil && !errors.Is(err, bookmark.ErrConcurrentChange) {
		return err
	}
	return o.readMarkers(ctx)
}

// checkOutputMatches refuses an output that doesn't match the bookmark. The mismatch may only mean that another job
// committed between the read of the output and the read of the bookmark. In that case it returns
// bookmark.ErrConcurrentChange.
func (o *bookmarkOpener) checkOutputMatches(ctx context.Context) error {
	kind := o.mismatchKind()
	if kind == nil {
		return nil
	}

	found := o.draft.Found
	done := o.state.GetDone().GetMarker()
	markersErr := o.readMarkers(ctx)
	loadErr := o.loadBookmark(ctx, o.bookmarkID)
	if err := cmp.Or(markersErr, loadErr); err != nil {
		return err
	}
	isUnchanged := proto.Equal(found, o.draft.Found) && proto.Equal(done, o.state.GetDone().GetMarker())
	if !isUnchanged && !o.job.GetPlanOnly() {
		return bookmark.ErrConcurrentChange
	}
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, o.mismatchNote(kind))
}

// mismatchKind returns the reason to refuse the output, or nil. The first case that applies decides.
func (o *bookmarkOpener) mismatchKind() *note.Kind {
	found := o.draft.Found
	done := o.state.GetDone()
	name := o.draft.Name
	acceptsExistingRows := jobspec.SinkIfExists(o.job.GetSpec().GetSink()) == pb.IfExists_IF_EXISTS_APPEND
	switch {
	case o.draft.StartsOver && o.isOutputShared():
		return note.OutputShared
	case o.markerReader == nil, o.draft.StartsOver:
		return nil // there is nothing to compare
	case o.belongsToOtherUser, found != nil && found.GetId() != o.bookmarkID:
		return note.BookmarkForeign
	case found != nil && done == nil:
		return note.BookmarkLost
	case found == nil && done != nil, o.markers.MayHaveLostMarker && o.abandonedBookmarkID != "":
		return note.MarkerMissing
	case !o.isOutputAtLastCommit(), len(o.markers.allForKey(name)) > 1:
		return note.BookmarkDiffers
	case found != nil && slices.Contains(o.markers.EmptiedIDs, o.bookmarkID):
		return note.TableEmptied
	case found != nil, acceptsExistingRows:
		return nil
	// The planner checks each named output, so existing files are acceptable if the job publishes them per item.
	case o.markers.HasUnmarkedRows && !jobspec.PublishesOutputsPerItem(o.job.GetSpec()):
		return note.OutputUnmarked
	// The output belongs to another bookmark: the user has added a bookmark key, or has forgotten to pass it.
	case o.markers.ForKey("") != nil, name == "" && len(o.markers.All) > 0:
		return note.OutputHasBookmark
	}
	return nil
}

// isOutputShared reports whether several bookmarks write to the output. A single other bookmark doesn't count if
// this bookmark is new, because the new bookmark may replace it.
func (o *bookmarkOpener) isOutputShared() bool {
	others := 0
	for _, m := range o.markers.All {
		if !strings.HasPrefix(m.GetId(), bookmark.IDPrefixForName(o.draft.Name)) && !slices.Contains(o.markers.EmptiedIDs, m.GetId()) {
			others++
		}
	}
	hasWritten := o.draft.Found != nil || o.state.GetDone() != nil
	return others > 1 || others == 1 && hasWritten
}

// topicMismatchTexts holds the error text for each result of mismatchKind when the output is a topic. Topics need
// separate texts, because their messages can't be replaced.
var topicMismatchTexts = map[*note.Kind]string{
	note.BookmarkForeign: "the bookmark is another user's",
	note.BookmarkLost:    "the bookmark is not in this store",
	note.MarkerMissing:   "the bookmark belongs to another topic or to a deleted one, or Kafka has lost the job's progress",
	note.BookmarkDiffers: "the two are at different commits",
}

func (o *bookmarkOpener) mismatchNote(kind *note.Kind) *pb.Note {
	to := o.job.GetSpec().GetSink()
	found := o.draft.Found
	done := o.state.GetDone().GetMarker()
	id := cmp.Or(found, done, o.markers.ForKey(""), cmp.Or(o.markers.All...)).GetId()
	if jobspec.SendsMessages(to) {
		return note.TopicBookmark.New("output", o.draft.Output, "bookmark", cmp.Or(id, o.abandonedBookmarkID), "problem", topicMismatchTexts[kind])
	}
	output := o.draft.Output
	field := string(connectorspec.SinkFieldName(to))
	how := "with"
	if to.GetFiles() != nil {
		output = "the output folder " + output
	}
	if o.draft.Name != "" {
		how = "without"
	}

	detail := ""
	if _, isFolder := o.markerReader.(OutputFolder); isFolder {
		detail = note.LineBreak + "if it is a compacted copy, copy the marker file " + source.BookmarkMarkerPrefix + "* into it from the old folder"
	}
	commit := func(m *workpb.BookmarkMarker) string { return fmt.Sprintf("%d (%s)", m.GetNumber(), m.GetTag()) }
	return kind.New("output", output, "sink", field, "bookmark", id, "key", o.draft.Name, "how", how, "found", commit(found), "known", commit(done), "detail", detail)
}
