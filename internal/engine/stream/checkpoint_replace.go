package stream

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// This file lets a job replace a running stream, for example with an edited query, without losing or repeating results:
//
//  1. The new job's first lease only prepares, while the old job keeps running. It loads the old job's checkpoint if
//     the digests show that the state is compatible. Otherwise it rebuilds the state by replaying the input.
//  2. The ledger ends the old job.
//  3. The new job's next lease fences the sink, catches up with the results that the old job has written meanwhile, and
//     becomes the only writer (takeOverSink).

// isPreparingTakeover reports whether this job is preparing to replace another job that is still running.
func (d *driver) isPreparingTakeover() bool {
	return d.startedInFirstLease && d.job.GetWriterId() != ""
}

// stateDigest returns a digest of the steps that build a plan's state. Plans with equal digests build the same
// state, so one can continue with the other's state.
func stateDigest(plan *workpb.StreamStep) string {
	plan = proto.CloneOf(plan)
	for _, step := range slices.Concat(plan.GetRows(), plan.GetDistinct().GetRows()) {
		clearCallSize(step.GetPython().GetOptions())
		if function := step.GetFunction(); function != nil {
			function.ChecksUtf8 = false // the check doesn't change what the state means
		}
		if query := step.GetSql(); query.GetQuery() == sql.IdentityQuery {
			query.Unread = nil // nor do the columns that the later steps ignore
		}
	}
	return protoDigest(&workpb.StreamStep{
		Rows:     plan.GetRows(),
		Partial:  plan.GetPartial(),
		Combine:  plan.GetCombine(),
		Kept:     plan.GetKept(),
		Keys:     plan.GetKeys(),
		Window:   plan.GetWindow(),
		Distinct: plan.GetDistinct(),
	})
}

// specDigest returns a digest that identifies the job's definition. Two runs of the same job have the same digest,
// even if their input samples or their paths differ.
func (d *driver) specDigest() string {
	if d.bookmarkDraft != nil {
		return bookmarkedSpecDigest(d.plan, d.bookmarkDraft)
	}
	s := proto.CloneOf(d.job.GetSpec())
	for _, stage := range jobspec.FlattenedStages(s) {
		clearCallSize(stage.GetPythonOptions())
	}
	source := s.GetSource()
	// Leave the file names out, because a shell may expand a pattern differently for each run.
	source.Files = nil
	source.Since = nil
	source.OnGap = 0
	source.Types = "" // leave the types out too; progress.isStateCompatible compares them

	return stateLayoutDigest(d.plan) + protoDigest(&pb.JobSpec{
		Source:       source,
		Stages:       s.GetStages(),
		Params:       s.GetParams(),
		Tables:       s.GetTables(),
		TableOptions: s.GetTableOptions(),
		TimeZone:     s.GetTimeZone(),
		Sink:         s.GetSink(),
	})
}

// clearCallSize removes the size of a function's calls from its options, which may be nil. Like the job's batch
// size, it only divides the records, so changing it doesn't change the query.
func clearCallSize(o *pb.PythonOptions) {
	if o != nil {
		o.Size = 0
	}
}

// bookmarkedSpecDigest computes the specDigest of a stream with a bookmark.
func bookmarkedSpecDigest(plan *workpb.StreamStep, d *workpb.BookmarkDraft) string {
	return stateLayoutDigest(plan) + d.GetDefinition()[bookmark.StreamQueryVersionKey]
}

// stateLayoutDigest returns a digest of the state's columns that ignores their types.
func stateLayoutDigest(plan *workpb.StreamStep) string {
	layout := &workpb.StreamStep{Keys: plan.GetKeys(), Changes: plan.GetChanges()}
	for _, c := range plan.GetKept() {
		layout.Kept = append(layout.Kept, &workpb.Column{Name: c.GetName()})
	}
	return protoDigest(layout)
}

func protoDigest(m proto.Message) string {
	text, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("stream: encode a plan: %v", err)) // can't happen: this process has decoded the plan
	}
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

// resumeFromReplacedJob makes the driver continue after the last committed offsets of the job that it replaces. It sets
// up a replay that rebuilds the state up to those offsets, leaving out the windows that are already written.
func (d *driver) resumeFromReplacedJob(ctx context.Context, offsets *committedOffsets) error {
	inherited := fmt.Sprint(offsets.StateJobID, "/", offsets.WriterJobID, "/", offsets.Epoch)
	if d.IsSoleWriter || d.InheritedOffsetsID == inherited {
		return nil // the driver has already caught up with these offsets
	}

	// Start no later than the old job's offsets, so that --since can't skip records whose results are unwritten.
	for fragment, at := range d.Positions {
		if written, known := offsets.Positions[fragment]; !known {
			delete(d.Positions, fragment)
		} else if d.startedInFirstLease && written < at {
			d.Positions[fragment] = written
		}
	}

	// The target is the progress that the driver will have after the replay.
	target := d.progress
	target.InheritedOffsetsID = inherited
	target.KnownFiles = offsets.KnownFiles
	target.CommitCount = offsets.CommitCount
	target.Bookmark = offsets.Bookmark
	target.ReadsExactly = offsets.ReadsExactly
	target.FieldsBeyondDouble = offsets.FieldsBeyondDouble
	target.Epoch = offsets.Epoch
	target.Positions = offsets.Positions
	target.WindowsClosedBefore = watermark.MinTime
	if offsets.WindowsClosedBefore != watermark.MinTime && d.plan.GetWindow() != nil {
		closedBefore, err := d.inheritClosedWindows(ctx, offsets)
		if err != nil {
			return err
		}
		target.WindowsClosedBefore = closedBefore
	}

	if d.state == nil || offsets.IsFinished { // there is no state to rebuild
		d.progress = target
		return nil
	}
	d.replayTarget = &committedOffsets{
		progress:         target,
		WindowCloses:     []windowClose{{Epoch: target.Epoch, Positions: target.Positions, ClosedBefore: target.WindowsClosedBefore}},
		ClosesAfterEpoch: d.Epoch,
		HasPendingGroups: offsets.HasPendingGroups,
	}
	return nil
}

// inheritClosedWindows translates the replaced job's bound of closed windows into this job's windows, and returns it.
// It also raises MinWindowStart, so that the replay skips the windows that no future result depends on.
func (d *driver) inheritClosedWindows(ctx context.Context, offsets *committedOffsets) (watermark.UnixMicros, error) {
	start, err := d.state.windowStartFor(ctx, int64(offsets.WindowsClosedBefore))
	if err != nil {
		return 0, err
	}
	closedBefore := watermark.UnixMicros(start)
	// If the windows are unchanged, keep the exact bound. It may lie just after the start of a closed window, and
	// rounding it down would reopen that window.
	if offsets.WindowDigest == d.WindowDigest {
		closedBefore = offsets.WindowsClosedBefore
	} else if d.job.GetWriterId() != "" { // only for a replacement; otherwise the planner adds this note
		d.lossReporter.addNote(note.OtherWindows.New())
	}

	switch {
	case hasSessionWindows(d.plan):
		// Replay everything, because an open session may have begun at any time.
	case d.hasGroups() && d.plan.GetWindow().GetStart() == "":
		// Replay everything, because the totals after a DISTINCT span all of its windows.
	case d.plan.GetDistinct() != nil:
		// Replay from further back, because a key may be remembered beyond its window.
		start, err := d.state.windowStartFor(ctx, int64(closedBefore.Add(-2*d.watermarks.AllowedLateness)))
		if err != nil {
			return 0, err
		}
		d.MinWindowStart = max(d.MinWindowStart, watermark.UnixMicros(start))
	default:
		d.MinWindowStart = max(d.MinWindowStart, closedBefore)
	}
	return closedBefore, nil
}

// takeOverSink makes this job the sink's only writer. If the query or the sink has changed, a stream of changes writes
// all groups again, because the sink may hold different results for them.
func (l *leasedDriver) takeOverSink() error {
	previousDigest := l.SpecDigest
	l.SpecDigest = l.specDigest()
	hasPredecessor := l.job.GetWriterId() != "" || (l.bookmarkDraft != nil && l.Epoch > 0)
	if hasPredecessor && !l.IsSoleWriter {
		l.IsSoleWriter = true
		if l.plan.GetChanges() && l.hasGroups() && l.SpecDigest != previousDigest {
			if err := l.state.markAllGroupsPending(l.ctx); err != nil {
				return err
			}
		}
	}
	if l.isDryRun {
		return nil
	}
	return l.commitPendingGroups()
}
