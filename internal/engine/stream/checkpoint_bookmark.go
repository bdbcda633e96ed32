package stream

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// A job's checkpoints end with the job, whereas its bookmark lets a later job continue the stream. This file copies
// checkpoints into the bookmark, and finds them there again. A lease copies the checkpoint that it starts from, rather
// than the one that it writes, because only the former is known to have been accepted by the coordinator.

// A stream stores two objects in its bookmark: the plan and the checkpoint. Both appear with the first checkpoint.
const (
	bookmarkPartName                       = "stream"
	planObjectIndex, checkpointObjectIndex = 0, 1
)

// checkpointOpener opens a checkpoint.
type checkpointOpener func(context.Context) (io.ReadCloser, error)

// bookmarkCheckpointOpener returns a function that opens a bookmark's checkpoint, or nil if there is none.
func bookmarkCheckpointOpener(s store.Store, d *bookmark.Draft) checkpointOpener {
	objects := d.PartObjects(bookmarkPartName)
	if len(objects) <= checkpointObjectIndex {
		return nil
	}
	return func(ctx context.Context) (io.ReadCloser, error) {
		return bookmark.OpenObject(ctx, s, d.GetMarker().GetId(), objects[checkpointObjectIndex])
	}
}

// LoadPreviousPlan describes the job that wrote a bookmark's checkpoint. It returns that job's plan, and a function
// that reports whether a step can load the checkpoint's state. Both are nil if there is no checkpoint.
//
// It fails if the output lacks results from before the checkpoint. The output's marker can't reveal missing
// results, because the marker doesn't change while a job runs.
func LoadPreviousPlan(
	ctx context.Context, s store.Store, d *bookmark.Draft, output sink.Sink,
) (_ *workpb.Plan, canLoad func(*workpb.StreamStep) bool, _ error) {
	open := bookmarkCheckpointOpener(s, d)
	if open == nil {
		return nil, nil, nil
	}

	file, err := open(ctx)
	if err != nil {
		return nil, nil, err
	}
	defer file.Close()
	from, err := readCheckpoint(file)
	if err == nil {
		_, err = io.Copy(io.Discard, from.body) // read to the end, because the checksum is only verified there
	}
	if _, keepsOffsets := output.(sink.MarkerReader); err == nil && keepsOffsets {
		err = checkOutputMatchesCheckpoint(ctx, d, from.progress, output)
	}
	plan := &workpb.Plan{}
	canLoad = func(step *workpb.StreamStep) bool {
		return from.progress.isStateCompatible(step, bookmarkedSpecDigest(step, d.BookmarkDraft))
	}
	planErr := d.ReadObject(ctx, d.PartObjects(bookmarkPartName)[planObjectIndex], plan) // even if the checks have failed
	return plan, canLoad, cmp.Or(err, planErr)
}

// checkOutputMatchesCheckpoint fails if the output's committed offsets can't be reached from the saved checkpoint, for
// example because either was restored from a backup.
func checkOutputMatchesCheckpoint(ctx context.Context, d *bookmark.Draft, saved *progress, output sink.Sink) error {
	data, err := output.LastOffsets(ctx)
	if err != nil {
		return err
	}
	offsets := &committedOffsets{}
	if len(data) > 0 {
		if offsets, err = decodeOffsets(data); err != nil {
			return processor.Fatal("read the sink's progress: %v", err)
		}
	}

	id := d.GetMarker().GetId()
	hasState := saved.HasState || saved.HasKeyedState
	isTooOldToReplay := offsets.StateJobID == saved.StateJobID && offsets.ClosesAfterEpoch > saved.Epoch
	problem := ""
	switch {
	case saved.Bookmark == id && offsets.CommitCount < saved.CommitCount:
		problem = "it lacks results that the stream has written, as a copy or a backup would"
	case saved.Bookmark == id && offsets.Bookmark != id:
		problem = "an update has moved the stream to another output"
	case hasState && isTooOldToReplay:
		problem = "the store is older, as a copy or a backup would be"
	default:
		return nil
	}

	kind := note.StreamDiffers
	if _, canOverwrite := output.(sink.StagedTarget); !canOverwrite {
		kind = note.TopicBookmark
	}
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, kind.New("output", d.GetOutput(), "bookmark", id, "problem", problem))
}

// findStartCheckpoint returns the checkpoint from which a lease starts, or nil if there is none. A job's first lease
// normally starts from the checkpoint in the bookmark. But if the job replaces another job with the same bookmark, the
// lease starts from the old job's checkpoint, which may be newer.
func (s *streamStep) findStartCheckpoint(ctx context.Context, a *processor.Attempt, in processor.Input) (open checkpointOpener, _ error) {
	if len(in.Parts) > 0 {
		open = in.Parts[0].OpenText
	}
	draft := s.job.GetPlan().GetBookmark()
	isHandedOver := open != nil && draft.GetJobId() != s.job.GetJobId()
	if draft == nil || a.StartPosition > 0 || isHandedOver {
		return open, nil
	}
	d, err := bookmark.ReopenDraft(ctx, s.deps.Store, draft)
	if err != nil {
		return nil, err
	}
	if saved := bookmarkCheckpointOpener(s.deps.Store, d); saved != nil {
		return saved, nil
	}
	return open, nil
}

// checkBookmarkOwner fails if a later job has continued the stream from its bookmark. Without this check, a new driver
// of the old job would take the sink away from the later job.
func (d *driver) checkBookmarkOwner(ctx context.Context) (err error) {
	if d.bookmarkDraft != nil {
		_, err = bookmark.ReopenDraft(ctx, d.store, d.bookmarkDraft)
	}
	return err
}

// copyToBookmark copies a checkpoint and the plan into the bookmark.
func (d *driver) copyToBookmark(ctx context.Context, checkpoint io.Reader) error {
	jobPlan := d.job.GetPlan()
	saved := &workpb.Plan{Format: jobPlan.GetFormat(), Columns: jobPlan.GetColumns(), FileEncoding: jobPlan.GetFileEncoding()}
	plan, err := proto.Marshal(saved)
	if err != nil {
		return err
	}
	change := &workpb.BookmarkChange{Part: bookmarkPartName}
	for _, content := range []io.Reader{planObjectIndex: bytes.NewReader(plan), checkpointObjectIndex: checkpoint} {
		object, err := bookmark.PutObject(ctx, d.store, d.bookmarkDraft, content)
		if err != nil {
			return fmt.Errorf("save the stream's bookmark: %w", err)
		}
		change.Objects = append(change.Objects, object)
	}
	return bookmark.AmendCommit(ctx, d.store, d.bookmarkDraft, change)
}

// startBookmarkCopy starts copying the lease's starting checkpoint into the bookmark, if there is one, and then deletes the
// changelog that is no longer needed. It returns a function that waits until both are complete.
func (l *leasedDriver) startBookmarkCopy(open checkpointOpener) (wait func() error) {
	if l.attempt.StartPosition == 0 {
		return func() error { return nil }
	}
	olderEpoch := l.olderCheckpointEpoch
	hasLoggedDeadLetters := l.deadLetterLog.latest.Sequence > 0
	wait = sync.OnceValue(func() error {
		if l.bookmarkDraft != nil {
			file, err := open(l.ctx)
			if err != nil {
				return err
			}
			defer file.Close()
			if err := l.copyToBookmark(l.ctx, file); err != nil {
				return err
			}
		}
		l.deleteChangelogs(l.ctx, olderEpoch, hasLoggedDeadLetters)
		return nil
	})
	go wait() //nolint:errcheck // each caller gets the error
	return wait
}

// writeFinalCheckpoint writes a job's last checkpoint, and also copies it into the bookmark. Normally the next lease
// makes this copy, but there is no next lease.
func (l *leasedDriver) writeFinalCheckpoint(out io.Writer) error {
	from, to := io.Pipe()
	copied := make(chan error, 1)
	go func() {
		err := l.copyToBookmark(l.ctx, from)
		from.CloseWithError(err)
		copied <- err
	}()
	writeErr := l.writeCheckpoint(l.ctx, io.MultiWriter(out, to))
	to.CloseWithError(writeErr)
	copyErr := <-copied
	if err := cmp.Or(writeErr, copyErr); err != nil {
		return err
	}
	l.deleteChangelogs(l.ctx, l.Epoch, false) // the job has its dead letters only once it accepts the checkpoint
	return nil
}
