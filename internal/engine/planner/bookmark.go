package planner

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// A bookmark records the progress of an incremental job or a stream between runs. The planner opens a draft of the
// bookmark's next commit, records in it what this run will read, and saves it. The job's commit stage later commits
// the draft together with the output. A run without new input has no such stage, so the planner commits for it.

func (p *planner) usesBookmark() bool { return p.spec.GetIncremental() || p.streamHasBookmark() }

// originalSpec returns the job as the user wrote it. In a dry run, that differs from the job being planned, which has
// been changed to only print its commands.
func (p *planner) originalSpec() *pb.JobSpec { return cmp.Or(p.deps.DryRunSpec, p.job.GetSpec()) }

func (p *planner) bookmarkStore() sink.BookmarkCommitter {
	return sink.BookmarkCommitter{Store: p.deps.BookmarkStore, NewSink: p.deps.connectorEnv().NewSink}
}

// openBookmark sets p.bookmark, if the job has one.
func (p *planner) openBookmark(ctx context.Context) (err error) {
	p.inheritBookmarkName()
	switch {
	case !p.usesBookmark(), p.newStreamColumns != nil:
		return nil
	case p.measuredResultBytes != nil: // a running job is being replanned, so it already has a draft
		p.bookmark, err = bookmark.ReopenDraft(ctx, p.deps.BookmarkStore, p.previousPlan.GetBookmark())
	default:
		job := proto.CloneOf(p.job)
		job.Spec = p.originalSpec()
		job.PlanOnly = p.isPlanOnly || p.deps.IsDryRun
		p.bookmark, err = p.bookmarkStore().OpenDraft(ctx, job)
	}

	if err != nil {
		return p.wrapAsStreamOutage(err)
	}
	p.plan.Bookmark = p.bookmark.BookmarkDraft
	if p.bookmark.AbandonedBookmarkID != "" {
		p.addNote(note.OutputWasRemoved.New("output", p.bookmark.GetOutput(), "bookmark", p.bookmark.AbandonedBookmarkID))
	}
	if p.bookmark.WasOutputReplaced {
		p.addNote(note.TableRefilled.New("output", p.bookmark.GetOutput()))
	}

	if p.stagingTarget != nil {
		job := proto.CloneOf(p.job)
		job.Plan = &workpb.Plan{Bookmark: p.plan.Bookmark}
		p.openSinks(job)
	}
	return p.checkBookmarkMode()
}

// saveBookmarkDraft stores the planner's changes to the job's bookmark. It also makes the commit stage read the
// changes that other stages produce.
func (p *planner) saveBookmarkDraft(ctx context.Context) error {
	if p.bookmark == nil {
		return nil
	}
	if err := p.checkTimeZone(); err != nil {
		return err
	}

	if at := slices.IndexFunc(p.plan.Stages, (*workpb.StagePlan).GetCommits); at >= 0 && len(p.bookmark.ChangeStages) > 0 {
		commit := p.plan.Stages[at]
		if len(commit.Reads) == 0 {
			commit.Reads = []*workpb.StageRead{{Stages: []uint32{uint32(at)}}}
		}
		commit.Reads = append(commit.Reads, &workpb.StageRead{Stages: p.bookmark.ChangeStages, Table: sink.BookmarkChangesTable})
	}

	p.trackFailuresPerFile()
	p.warnOfPendingDeadLetters()
	if p.isPlanOnly {
		return nil
	}
	return p.bookmark.Save(ctx)
}

// commitBookmarkWithoutRows commits the bookmark during planning, without writing any rows to the output.
func (p *planner) commitBookmarkWithoutRows(ctx context.Context) error {
	if p.isPlanOnly || p.deps.IsDryRun {
		return nil
	}
	err := p.bookmark.Save(ctx)
	if err == nil {
		err = p.bookmarkStore().CommitEmpty(ctx, p.jobWithCurrentPlan(), p.plan.Bookmark)
	}
	p.bookmark.Committed = true // even after a failure
	return err
}

var errNoNewInput = errors.New("nothing is new")

// reportNoNewInput returns the error that ends the planning of a job without new input. The argument where completes
// the note, as in "in 12 files".
func (p *planner) reportNoNewInput(where string) error {
	if p.bookmark.StartsOver {
		return processor.Fatal("there is nothing to read %s, so --overwrite would only delete: check the input", where)
	}
	if p.hasQueryChanged && p.hasSavedState() {
		return processor.Fatal("there is nothing new %s, and only a run with new input can check a changed query against its totals or "+
			"distinct keys: repeat this command when there is some", where)
	}
	if slices.ContainsFunc(jobspec.FlattenedStages(p.originalSpec()), jobspec.RunsUserCode) {
		where += " (other files that your code opens are not checked)"
	}
	p.addNote(note.NothingNew.New("where", where))
	return errNoNewInput
}

// createOutputFolder creates the output folder even though there are no rows yet, so that a later job can use it as its
// input.
func (p *planner) createOutputFolder() {
	sinkSpec := p.spec.GetSink().GetFiles()
	changesNothing := p.isPlanOnly || p.deps.IsDryRun
	if sinkSpec != nil && !location.IsURL(sinkSpec.GetFolder()) && !changesNothing {
		_ = p.deps.DataRoots.MkdirAll(sinkSpec.GetFolder()) // on failure, the first run with rows reports the error
	}
}

// planEmptyRun makes the plan of a job without new input: one stage without a batch.
func (p *planner) planEmptyRun(ctx context.Context) (err error) {
	draft := p.bookmark
	draft.NothingNew = true
	draft.ReplacesResult = false
	draft.ChangeStages = nil
	p.warnOfPendingDeadLetters()

	// Even without rows, the run commits if it has something else to record.
	adoptsOutput := draft.BaseCommit == nil && jobspec.SinkIfExists(p.spec.GetSink()) == pb.IfExists_IF_EXISTS_APPEND
	// The output table may not exist yet, because only a run with rows creates it.
	lacksTable := p.plan.GetOutputTable() != nil && p.plan.GetOutputTable().GetId() == ""
	// A folder's success mark follows the exit status, also if the run has nothing else to commit.
	hasStaleMark := p.spec.GetSink().GetFiles() != nil && draft.BaseCommit.GetIncomplete() != p.plan.GetLeavesInput()
	acceptsChange := p.hasQueryChanged || p.incremental.mustCommit
	needsCommit := draft.HasUnsavedEdits() || acceptsChange || adoptsOutput || hasStaleMark

	// A command that has made none of the named outputs doesn't bind later runs, so a typo in it can be corrected.
	if jobspec.PublishesOutputsPerItem(p.originalSpec()) && len(draft.BaseCommit.GetDefinition()) == 0 {
		clear(draft.Definition)
	}

	if needsCommit && !lacksTable {
		err = p.commitBookmarkWithoutRows(ctx)
	} else if draft.BaseCommit == nil {
		p.createOutputFolder()
	}
	draft.Committed = true

	// An idle run should print just one line.
	p.plan.Notes = slices.DeleteFunc(p.plan.Notes, note.SkippedHidden.Is)
	p.plan.Notes = slices.DeleteFunc(p.plan.Notes, note.SkippedCompanions.Is)

	p.planNoWork()
	return err
}

// planNoWork gives the plan a single stage without input, so that the job ends at once and commits nothing.
func (p *planner) planNoWork() {
	encode := &workpb.Step{Processor: &workpb.Step_Encode{Encode: &workpb.EncodeStep{Format: pb.Format_FORMAT_LINES}}}
	p.plan.Fragments = nil
	p.plan.Format = pb.Format_FORMAT_LINES
	p.plan.ResultFormat = pb.Format_FORMAT_LINES
	p.plan.Stages = []*workpb.StagePlan{{
		Name: "1", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_LATE},
		Steps: []*workpb.Step{encode}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES, Reason: errNoNewInput.Error(),
	}}
}
