package planner

import (
	"cmp"
	"context"
	"errors"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// A stream may be continued by a series of jobs, which share a bookmark. Each of these jobs makes one commit to the
// bookmark while it is planned, without any rows. The job's driver then amends that commit as it runs. An update is a
// job that replaces a stream which is still running.

// streamHasBookmark reports whether the job is a stream that a later job can continue.
func (p *planner) streamHasBookmark() bool {
	_, isMarked := p.outputSink.(sink.MarkerReader)
	canReadAgain := p.spec.GetFollow() != nil && !p.spec.GetSource().GetStdin()
	return canReadAgain && (isMarked || p.job.GetSpec().GetBookmark() != "")
}

func (p *planner) isStreamUpdate() bool { return p.job.GetWriterId() != "" }

// inheritBookmarkName makes an update use the same bookmark name as the job that it replaces.
func (p *planner) inheritBookmarkName() {
	if name := p.previousPlan.GetBookmark().GetName(); name != "" && p.isStreamUpdate() {
		p.job = proto.CloneOf(p.job)
		p.job.Spec.Bookmark = cmp.Or(p.job.Spec.Bookmark, name)
	}
}

// checkBookmarkMode fails if an incremental job uses a stream's bookmark, or a stream uses an incremental job's
// bookmark. The two kinds of job store different parts in a bookmark.
func (p *planner) checkBookmarkMode() error {
	head := p.bookmark.BaseCommit
	mode := "incremental"
	wasStream := head.GetDefinition()[bookmark.StreamQueryVersionKey] != ""
	if head == nil || wasStream == (p.spec.GetFollow() != nil) {
		return nil
	}
	if wasStream {
		mode = "follow"
	}
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OtherMode.New("bookmark", head.GetMarker().GetId(), "mode", mode))
}

// replacesLastCommitter reports whether this job replaces the job that made the bookmark's last commit. The old job
// keeps running until the new one is ready, so its commit must remain the last.
func (p *planner) replacesLastCommitter() bool {
	return p.bookmark.BaseCommit != nil && proto.Equal(p.job.GetPlan().GetBookmark().GetMarker(), p.bookmark.BaseCommit.GetMarker())
}

// loadPreviousStreamPlan sets p.previousPlan to the plan that is stored in the bookmark, if any.
func (p *planner) loadPreviousStreamPlan(ctx context.Context) error {
	draft := p.bookmark
	switch {
	case draft == nil, p.replacesLastCommitter():
		return nil
	case draft.StartsOver && p.isStreamUpdate():
		return processor.Fatal("an update continues a stream, so it can't overwrite the output: leave out --overwrite, or cancel the stream and submit it again")
	// This is a new bookmark, but keep the generation of the replaced job. If an update switches to a new table or
	// topic on the same server, the stream then resumes at the same committed offsets.
	case draft.BaseCommit == nil:
		draft.Generation = cmp.Or(p.previousPlan.GetBookmark().GetGeneration(), draft.Generation)
		return nil
	}

	job := proto.CloneOf(p.job)
	job.Plan = &workpb.Plan{Bookmark: draft.BookmarkDraft}
	var output sink.Sink
	if p.outputSink != nil && !p.isPlanOnly {
		output = p.deps.connectorEnv().NewSink(job)
		defer output.Close()
	}
	earlier, canLoad, err := p.deps.LoadPreviousStreamPlan(ctx, p.deps.BookmarkStore, draft, output)
	p.previousPlan = cmp.Or(earlier, p.previousPlan)
	p.canLoadStreamState = canLoad
	return p.wrapAsStreamOutage(err)
}

// checkStreamState refuses to continue a stream that can't load its saved totals, because the input from which
// they were computed may be gone. If the state is only open windows, they are rebuilt instead, since they need
// only recent input. An update of a running stream is always allowed, because it rereads the history by design.
func (p *planner) checkStreamState(step *workpb.StreamStep) error {
	needsNoState := p.canLoadStreamState == nil || len(step.GetKept()) == 0
	if needsNoState || p.isStreamUpdate() || p.canLoadStreamState(step) {
		return nil
	}

	const change = "the stream groups, filters or types its input in another way than in earlier runs"
	hasGroups := len(step.GetMerge()) > 0
	switch window := step.GetWindow(); {
	// The state is totals over all input. That includes groups after a DISTINCT, which span the DISTINCT's
	// windows.
	case window == nil, hasGroups && window.GetStart() == "":
		return errIncompatibleState(change)
	case step.Since != nil:
		return processor.Fatal("%s, so it must read the records of its open windows again: leave out --since for one run", change)
	}
	p.addNote(note.RebuiltWindows.New("change", change))
	return nil
}

// commitStreamBookmark writes the marker to the output, and keeps earlier jobs from changing the bookmark.
func (p *planner) commitStreamBookmark(ctx context.Context, step *workpb.StreamStep) error {
	draft := p.bookmark
	if draft == nil {
		return nil
	}
	if err := p.checkTimeZone(); err != nil {
		return err
	}
	if draft.BaseCommit == nil || p.hasQueryChanged {
		draft.Definition[bookmark.StreamQueryVersionKey] = draft.Marker.GetTag()
	}

	if p.replacesLastCommitter() {
		p.plan.Bookmark = proto.CloneOf(p.previousPlan.GetBookmark())
		p.plan.Bookmark.Definition = draft.Definition
		return nil
	}
	if err := p.checkStreamState(step); err != nil {
		return err
	}

	if draft.BaseCommit != nil {
		p.addNote(note.ContinuedStream.New("bookmark", draft.Marker.GetId()))
	}
	return p.wrapAsStreamOutage(p.commitBookmarkWithoutRows(ctx))
}

// wrapAsStreamOutage turns an error from a stream's output or store into an outage, so that the stream waits, as it
// would while running. An error that already has an outcome class is returned unchanged.
func (p *planner) wrapAsStreamOutage(err error) error {
	if err == nil || p.isPlanOnly || p.spec.GetFollow() == nil {
		return err
	}
	if _, hasClass := errors.AsType[*processor.Failure](classifyError(sink.ToBookmarkFailure("", err))); hasClass {
		return err
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", err)
}
