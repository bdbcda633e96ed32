package bookmark

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// The planner uses a Draft in three steps:
//
//  1. NewDraft starts from the bookmark's last commit. ReopenDraft does so for a job that is planned again.
//  2. The planner reads and edits the bookmark's parts. A part is a named list of objects, such as the known files.
//  3. Save writes the edits as new objects, which have no effect until BeginCommit refers to them.
//
// A marker identifies a commit in the job's output, and a tag is the commit's unique name. An edition is a series of
// commits that only add rows, and a generation is the series since the bookmark last started from nothing.

// StreamQueryVersionKey is a key in a bookmark's definition, and is present only for streams. Its value is the tag of
// the last draft that changed the stream's query. If the query has never changed, it is the tag of the first draft.
const StreamQueryVersionKey = "stream"

// Draft is a commit that is still being planned. It reads from the previous commit, and keeps its own changes in
// memory until Save.
type Draft struct {
	*workpb.BookmarkDraft
	// BaseCommit is the previous commit, on which the draft builds. It is nil if the bookmark is new or starts over.
	BaseCommit *bookmarkpb.Commit
	// AbandonedBookmarkID is the ID of an earlier bookmark for the same output location, if that bookmark's output no
	// longer exists. Otherwise it is empty.
	AbandonedBookmarkID string
	// WasOutputReplaced means that another program has replaced all rows of the output since the previous commit.
	WasOutputReplaced bool

	store          store.Store
	isReplanned    bool
	unsavedEdits   []partEdit
	replanMessages map[string]proto.Message // see KeepForReplan
}

// partEdit is a change to a part that is still in memory. Save writes its content to the store.
type partEdit struct {
	partName     string
	content      proto.Message // may be nil
	replacesPart bool
}

// NewDraft starts a draft of the next commit of a bookmark that has the given state. The caller sets the fields of
// d that describe the job and its output. NewDraft fills in the remaining fields.
func NewDraft(s store.Store, id string, state *bookmarkpb.State, d *workpb.BookmarkDraft) *Draft {
	base := state.GetDone()
	d.Marker = &workpb.BookmarkMarker{Id: id, Number: base.GetMarker().GetNumber() + 1, Tag: newCommitTag()}
	d.BaseTag = base.GetMarker().GetTag()
	if d.GetStartsOver() {
		base = nil
	}

	// Inherit from the base commit, if there is one.
	d.Marker.Edition = cmp.Or(base.GetMarker().GetEdition(), editionFromMarker(d.Marker))
	d.Generation = cmp.Or(base.GetGeneration(), d.Marker.Tag)
	d.Receipt = base.GetReceipt()
	d.Definition = map[string]string{}
	maps.Copy(d.Definition, base.GetDefinition())

	// The commit removes the files of aborted commits. It may also replace the previous totals, which Save decides.
	d.ReplacedTags = slices.Clone(state.GetVoidTags())
	if base.GetResultTag() != "" {
		d.ReplacedTags = append(d.ReplacedTags, base.GetResultTag())
	}
	return &Draft{BookmarkDraft: d, BaseCommit: base, store: s, replanMessages: map[string]proto.Message{}}
}

// ReopenDraft reopens the draft of a job that was already planned. If the job's commit is done, the draft's BaseCommit
// is that commit. ReopenDraft fails with ErrConcurrentChange if another job has committed since.
func ReopenDraft(ctx context.Context, s store.Store, d *workpb.BookmarkDraft) (*Draft, error) {
	state, err := Load(ctx, s, d.GetMarker().GetId())
	if err != nil {
		return nil, err
	}

	base := state.GetDone()
	switch tag := base.GetMarker().GetTag(); {
	case tag == d.GetMarker().GetTag(): // the job's own commit is the latest
	case tag != d.GetBaseTag(), d.GetCommitted():
		return nil, ErrConcurrentChange
	case d.GetStartsOver():
		base = nil
	}

	d = proto.CloneOf(d)
	d.ChangeStages = nil // the new plan sets these stages again
	return &Draft{BookmarkDraft: d, BaseCommit: base, store: s, isReplanned: true, replanMessages: map[string]proto.Message{}}, nil
}

// ConvertToRetry turns the draft into a retry of dead-lettered records. The argument is the draft of the same job's
// earlier commit, which has dead-lettered these records. ConvertToRetry returns false if the bookmark no longer tracks
// the records.
func (d *Draft) ConvertToRetry(earlier *workpb.BookmarkDraft) bool {
	d.Retry = true
	d.isReplanned = true
	d.Run = earlier.GetRun()
	d.BookmarkDraft.Kept = earlier.GetKept()
	d.ReplaceableFiles = earlier.GetReplaceableFiles()

	d.FollowsLaterRun = earlier.GetFollowsLaterRun() || d.GetBaseTag() != earlier.GetMarker().GetTag()
	d.HasItems = earlier.GetHasItems() && !d.FollowsLaterRun // a later run may have numbered its own items
	d.FailedBefore = earlier.GetFailedBefore()
	if !d.FollowsLaterRun { // the bookmark lacks the job's definition if all of its items have failed
		maps.Copy(d.Definition, earlier.GetDefinition())
	}

	return slices.ContainsFunc(
		d.BaseCommit.GetKeptJobs(),
		func(job *bookmarkpb.KeptJob) bool {
			return job.GetTag() == earlier.GetMarker().GetTag() && canRetryJob(job)
		},
	)
}

// IsReplanned reports whether the job was planned before, and must read the same input again. See KeepForReplan.
func (d *Draft) IsReplanned() bool { return d.isReplanned }

// PartObjects returns the objects that make up the named part in BaseCommit, oldest first.
func (d *Draft) PartObjects(part string) []*workpb.BookmarkObject {
	return d.BaseCommit.GetParts()[part].GetObjects()
}

// ReadPart merges all objects of a part into a message.
func (d *Draft) ReadPart(ctx context.Context, part string, into proto.Message) error {
	for _, o := range d.PartObjects(part) {
		if err := d.ReadObject(ctx, o, into); err != nil {
			return err
		}
	}
	return nil
}

// ReadObject merges one object into a message.
func (d *Draft) ReadObject(ctx context.Context, o *workpb.BookmarkObject, into proto.Message) error {
	from, err := OpenObject(ctx, d.store, d.GetMarker().GetId(), o)
	if err != nil {
		return err
	}
	defer from.Close()
	data, err := io.ReadAll(from)
	if err != nil {
		return err
	}
	return proto.UnmarshalOptions{Merge: true}.Unmarshal(data, into)
}

// AppendToPart adds an object to a part.
func (d *Draft) AppendToPart(part string, m proto.Message) {
	d.unsavedEdits = append(d.unsavedEdits, partEdit{part, m, false})
}

// ReplacePart replaces all objects of a part, including any that this draft has added. A nil message empties the part.
func (d *Draft) ReplacePart(part string, m proto.Message) {
	d.unsavedEdits = slices.DeleteFunc(d.unsavedEdits, func(e partEdit) bool { return e.partName == part })
	d.unsavedEdits = append(d.unsavedEdits, partEdit{part, m, true})
}

// AmendBasePart replaces a part of BaseCommit in the store, whether or not the draft is ever committed. The draft can't
// read that part afterwards. See AmendCommit.
func (d *Draft) AmendBasePart(ctx context.Context, part string, m proto.Message) error {
	o, err := d.putMessage(ctx, m)
	if err != nil {
		return err
	}
	base := &workpb.BookmarkDraft{Marker: d.BaseCommit.GetMarker(), Definition: d.BaseCommit.GetDefinition()}
	return AmendCommit(ctx, d.store, base, &workpb.BookmarkChange{Part: part, Objects: []*workpb.BookmarkObject{o}})
}

// HasUnsavedEdits reports whether AppendToPart or ReplacePart was called since Save.
func (d *Draft) HasUnsavedEdits() bool { return len(d.unsavedEdits) > 0 }

// KeepForReplan saves a message that the planner will need if it plans the same job again. The message stays as long as
// the job runs or has dead-lettered records.
func (d *Draft) KeepForReplan(key string, m proto.Message) { d.replanMessages[key] = m }

// ReadKeptForReplan reads a message that KeepForReplan has saved when the job was first planned. It merges that message
// into the last argument. It does nothing if no message was saved under the key.
func (d *Draft) ReadKeptForReplan(ctx context.Context, key string, into proto.Message) error {
	if o := d.GetKept()[key]; o != nil {
		return d.ReadObject(ctx, o, into)
	}
	return nil
}

// Save stores the draft's objects, and records them in the draft's BookmarkDraft message.
func (d *Draft) Save(ctx context.Context) (err error) {
	// Replacing the previous totals starts a new edition. Otherwise their files must stay, although NewDraft listed
	// them.
	if d.GetReplacesResult() {
		d.Marker.Edition = editionFromMarker(d.Marker)
	} else {
		d.ReplacedTags = slices.DeleteFunc(d.ReplacedTags, func(tag string) bool { return tag == d.BaseCommit.GetResultTag() })
	}

	for _, e := range d.unsavedEdits {
		change := &workpb.BookmarkChange{Part: e.partName, Replaces: e.replacesPart}
		if e.content != nil {
			o, err := d.putMessage(ctx, e.content)
			if err != nil {
				return err
			}
			change.Objects = append(change.Objects, o)
		}
		d.Changes = append(d.Changes, change)
	}
	d.unsavedEdits = nil

	if d.isReplanned {
		return nil // the first plan has already saved the messages
	}
	d.BookmarkDraft.Kept = map[string]*workpb.BookmarkObject{}
	for key, m := range d.replanMessages {
		d.BookmarkDraft.Kept[key], err = d.putMessage(ctx, m)
		if err != nil {
			return err
		}
	}
	return nil
}

func (d *Draft) putMessage(ctx context.Context, m proto.Message) (*workpb.BookmarkObject, error) {
	data, err := proto.Marshal(m)
	if err != nil {
		return nil, err
	}
	return PutObject(ctx, d.store, d.BookmarkDraft, bytes.NewReader(data))
}
