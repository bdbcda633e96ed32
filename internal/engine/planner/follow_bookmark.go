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

// A stream may be continued by a series of jobs. Each of these jobs makes one commit to the bookmark, without any
// rows. The job's driver then amends that commit as it runs.

// streamHasBookmark reports whether the job is a stream that a later job can continue.
func (p *planner) streamHasBookmark() bool {
	_, isMarked := p.output.(sink.Marked)
	canReadAgain := p.spec.GetFollow() != nil && !p.spec.GetSource().GetStdin()
	return canReadAgain && (isMarked || p.job.GetSpec().GetBookmark() != "")
}

func (p *planner) isUpdate() bool { return p.job.GetWriterId() != "" }

// inheritName makes an update use the same bookmark name as the job that it replaces.
func (p *planner) inheritName() {
	if name := p.before.GetBookmark().GetName(); name != "" && p.isUpdate() {
		p.job = proto.CloneOf(p.job)
		p.job.Spec.Bookmark = cmp.Or(p.job.Spec.Bookmark, name)
	}
}

// checkMode fails if an incremental job uses a stream's bookmark, or a stream uses an incremental job's bookmark.
// The two kinds of job store different parts in a bookmark.
func (p *planner) checkMode() error {
	head := p.bookmark.Head
	mode := "incremental"
	wasStream := head.GetDefinition()[bookmark.StreamVersion] != ""
	if head == nil || wasStream == (p.spec.GetFollow() != nil) {
		return nil
	}
	if wasStream {
		mode = "follow"
	}
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OtherMode.New("bookmark", head.GetMarker().GetId(), "mode", mode))
}

// sharesCommit reports whether this job replaces the job that made the bookmark's last commit. The old job keeps
// running until the new one is ready, so its commit must remain the last.
func (p *planner) sharesCommit() bool {
	return p.bookmark.Head != nil && proto.Equal(p.job.GetPlan().GetBookmark().GetMarker(), p.bookmark.Head.GetMarker())
}

// continueStream sets p.before to the plan that is stored in the bookmark, if any.
func (p *planner) continueStream(ctx context.Context) error {
	d := p.bookmark
	switch {
	case d == nil, p.sharesCommit():
		return nil
	case d.StartsOver && p.isUpdate():
		return processor.Fatal("an update continues a stream, so it can't overwrite the output: leave out --overwrite, or cancel the stream and submit it again")
	// This is a new bookmark, but keep the generation of the replaced job. If an update switches to a new table or
	// topic on the same server, the stream then resumes at the same committed offsets.
	case d.Head == nil:
		d.Generation = cmp.Or(p.before.GetBookmark().GetGeneration(), d.Generation)
		return nil
	}
	job := proto.CloneOf(p.job)
	job.Plan = &workpb.Plan{Bookmark: d.BookmarkDraft}
	var output sink.Sink
	if p.output != nil && !p.planOnly {
		output = p.deps.env().SinkOf(job)
		defer output.Close()
	}
	earlier, canLoad, err := p.deps.EarlierStream(ctx, p.deps.Store, d, output)
	p.before = cmp.Or(earlier, p.before)
	p.canLoad = canLoad
	return p.asOutage(err)
}

// checkStreamState refuses to continue a stream that can't load its saved totals, because the input from which
// they were computed may be gone. If the state is only open windows, they are rebuilt instead, since they need
// only recent input. An update of a running stream is always allowed, because it rereads the history by design.
func (p *planner) checkStreamState(step *workpb.StreamStep) error {
	if needsNoState := p.canLoad == nil || len(step.GetKept()) == 0; needsNoState || p.isUpdate() || p.canLoad(step) {
		return nil
	}
	const change = "the stream groups, filters or types its input in another way than in earlier runs"
	hasGroups := len(step.GetMerge()) > 0
	switch window := step.GetWindow(); {
	// The state is totals over all input. That includes groups after a DISTINCT, which span the DISTINCT's
	// windows.
	case window == nil, hasGroups && window.GetStart() == "":
		return carriedDiffers(change)
	case step.Since != nil:
		return processor.Fatal("%s, so it must read the records of its open windows again: leave out --since for one run", change)
	}
	p.addNote(note.RebuiltWindows.New("change", change))
	return nil
}

// commitStream writes the marker to the output, and keeps earlier jobs from changing the bookmark.
func (p *planner) commitStream(ctx context.Context, step *workpb.StreamStep) error {
	d := p.bookmark
	if d == nil {
		return nil
	}
	if err := p.checkTimeZone(); err != nil {
		return err
	}
	if d.Head == nil || p.changedQuery {
		d.Definition[bookmark.StreamVersion] = d.Marker.GetTag()
	}
	if p.sharesCommit() {
		p.plan.Bookmark = proto.CloneOf(p.before.GetBookmark())
		p.plan.Bookmark.Definition = d.Definition
		return nil
	}
	if err := p.checkStreamState(step); err != nil {
		return err
	}
	if d.Head != nil {
		p.addNote(note.ContinuedStream.New("bookmark", d.Marker.GetId()))
	}
	return p.asOutage(p.commitNow(ctx))
}

// asOutage turns an error from a stream's output or store into an outage, so that the stream waits, as it would
// while running. An error that already has an outcome class is returned unchanged.
func (p *planner) asOutage(err error) error {
	if err == nil || p.planOnly || p.spec.GetFollow() == nil {
		return err
	}
	if _, hasClass := errors.AsType[*processor.Failure](failure(sink.BookmarkFailure("", err))); hasClass {
		return err
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", err)
}
