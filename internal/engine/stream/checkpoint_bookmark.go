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

// A stream stores two objects in its bookmark: the plan and the checkpoint. Neither exists before the first
// checkpoint.
const (
	bookmarkPart                 = "stream"
	planObject, checkpointObject = 0, 1
)

// opener opens a checkpoint.
type opener func(context.Context) (io.ReadCloser, error)

// checkpointIn returns a function that opens the checkpoint stored in a bookmark, or nil if there is no
// checkpoint.
func checkpointIn(s store.Store, d *bookmark.Draft) opener {
	objects := d.Objects(bookmarkPart)
	if len(objects) <= checkpointObject {
		return nil
	}
	return func(ctx context.Context) (io.ReadCloser, error) {
		return bookmark.Open(ctx, s, d.GetMarker().GetId(), objects[checkpointObject])
	}
}

// Earlier describes the job that wrote a bookmark's checkpoint. It returns that job's plan, and a function that
// reports whether a step can load the checkpoint's state. Both are nil if there is no checkpoint.
//
// Earlier fails if the output lacks results from before the checkpoint. The output's marker can't reveal missing
// results, because the marker doesn't change while a job runs.
func Earlier(
	ctx context.Context, s store.Store, d *bookmark.Draft, output sink.Sink,
) (_ *workpb.Plan, canLoad func(*workpb.StreamStep) bool, _ error) {
	open := checkpointIn(s, d)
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
		_, err = io.Copy(io.Discard, from.rest) // read to the end, because the checksum is only verified there
	}
	if _, keepsOffsets := output.(sink.Marked); err == nil && keepsOffsets {
		err = checkOutput(ctx, d, from.head, output)
	}
	plan := &workpb.Plan{}
	canLoad = func(step *workpb.StreamStep) bool {
		return from.head.fits(step, bookmarkedDigest(step, d.BookmarkDraft))
	}
	return plan, canLoad, cmp.Or(err, d.ReadObject(ctx, d.Objects(bookmarkPart)[planObject], plan))
}

func checkOutput(ctx context.Context, d *bookmark.Draft, saved *progress, output sink.Sink) error {
	data, err := output.Last(ctx)
	m := &committedOffsets{}
	if err == nil && len(data) > 0 {
		if m, err = decodeOffsets(data); err != nil {
			return processor.Fatal("read the sink's progress: %v", err)
		}
	}
	id := d.GetMarker().GetId()
	hasState := saved.HasState || saved.PerKey
	problem := ""
	switch {
	case err != nil:
		return err
	case saved.Bookmark == id && m.Commits < saved.Commits:
		problem = "it lacks results that the stream has written, as a copy or a backup would"
	case saved.Bookmark == id && m.Bookmark != id:
		problem = "an update has moved the stream to another output"
	case m.Job == saved.Job && m.After > saved.Epoch && hasState:
		problem = "the store is older, as a copy or a backup would be"
	default:
		return nil
	}
	kind := note.StreamDiffers
	if _, canOverwrite := output.(sink.Target); !canOverwrite {
		kind = note.TopicBookmark
	}
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, kind.New("output", d.GetOutput(), "bookmark", id, "problem", problem))
}

// startOf returns the checkpoint from which a lease starts, or nil if there is none. A job's first lease normally
// starts from the checkpoint in the bookmark. But if the job replaces another job with the same bookmark, the
// lease starts from the old job's checkpoint, which may be newer.
func (s *step) startOf(ctx context.Context, a *processor.Attempt, in processor.Input) (open opener, _ error) {
	if len(in.Parts) > 0 {
		open = in.Parts[0].Open
	}
	draft := s.job.GetPlan().GetBookmark()
	if isHandedOver := open != nil && draft.GetJobId() != s.job.GetJobId(); draft == nil || a.Position > 0 || isHandedOver {
		return open, nil
	}
	d, err := bookmark.Continue(ctx, s.deps.Store, draft)
	if err != nil {
		return nil, err
	}
	if saved := checkpointIn(s.deps.Store, d); saved != nil {
		return saved, nil
	}
	return open, nil
}

// checkBookmark fails if a later job has continued the stream from its bookmark. Without this check, a new driver
// of the old job would take the sink away from the later job.
func (d *driver) checkBookmark(ctx context.Context) (err error) {
	if d.draft != nil {
		_, err = bookmark.Continue(ctx, d.store, d.draft)
	}
	return err
}

// publish copies a checkpoint and the plan into the bookmark.
func (d *driver) publish(ctx context.Context, checkpoint io.Reader) error {
	of := d.job.GetPlan()
	plan, err := proto.Marshal(&workpb.Plan{Format: of.GetFormat(), Columns: of.GetColumns(), FileEncoding: of.GetFileEncoding()})
	if err != nil {
		return err
	}
	change := &workpb.BookmarkChange{Part: bookmarkPart}
	for _, content := range []io.Reader{planObject: bytes.NewReader(plan), checkpointObject: checkpoint} {
		object, err := bookmark.Put(ctx, d.store, d.draft, content)
		if err != nil {
			return fmt.Errorf("save the stream's bookmark: %w", err)
		}
		change.Objects = append(change.Objects, object)
	}
	return bookmark.Amend(ctx, d.store, d.draft, change)
}

// beginPublishing starts copying the lease's starting checkpoint into the bookmark. It returns a function that
// waits until the copy is complete.
func (l *lease) beginPublishing(open opener) (wait func() error) {
	if l.draft == nil || l.a.Position == 0 {
		return func() error { return nil }
	}
	earlier := l.since
	wait = sync.OnceValue(func() error {
		file, err := open(l.ctx)
		if err != nil {
			return err
		}
		defer file.Close()
		if err := l.publish(l.ctx, file); err != nil {
			return err
		}
		l.deleteChanges(l.ctx, earlier)
		return nil
	})
	go wait() //nolint:errcheck // each caller gets the error
	return wait
}

// saveLast writes a job's last checkpoint, and also copies it into the bookmark. Normally the next lease makes
// this copy, but there is no next lease.
func (l *lease) saveLast(out io.Writer) error {
	from, to := io.Pipe()
	published := make(chan error, 1)
	go func() {
		err := l.publish(l.ctx, from)
		from.CloseWithError(err)
		published <- err
	}()
	err := l.save(l.ctx, io.MultiWriter(out, to))
	to.CloseWithError(err)
	if err := cmp.Or(err, <-published); err != nil {
		return err
	}
	l.deleteChanges(l.ctx, l.Epoch)
	return nil
}
