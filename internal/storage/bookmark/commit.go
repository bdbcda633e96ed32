package bookmark

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	// maxKeptJobs limits how many jobs a bookmark remembers. A bookmark remembers a job so that the job's
	// dead-lettered records can be retried.
	maxKeptJobs = 1000
	// maxTags limits the length of the lists State.done_tags and State.void_tags.
	maxTags = 32
)

// Result is the part of a commit that is known only after the job has run.
type Result struct {
	// Changes are the changes to the bookmark that the job has produced. They are the outputs of the stages listed
	// in BookmarkDraft.change_stages.
	Changes []*workpb.BookmarkChange
	// LeftOut describes the records that the job has dead-lettered. It is nil if there are none.
	LeftOut *workpb.OmittedRecords
	// Incomplete means that the commit leaves a folder without its success mark; see workpb.JobContext.
	Incomplete bool
	// Files is the number of files that the commit adds to a folder.
	Files int64
	// Receipt is the client's description of its output file.
	Receipt []byte
	// JobRetry is the job's retry number. Unsent is the whole result, if it must still be sent to a topic or a
	// webhook. Both are copied into the bookmarkpb.Commit.
	JobRetry uint32
	Unsent   *bookmarkpb.Unsent
}

// Begin turns a draft into the bookmark's pending commit, and returns that commit. It returns nil if the commit is
// already done. Like all changes to a bookmark, Begin is idempotent, and may run on several workers at once.
func Begin(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, r Result) (*bookmarkpb.Commit, error) {
	v, err := update(ctx, s, d.GetMarker().GetId(), func(v version) error { return v.begin(d, r) })
	if err != nil || !v.isPending(d.GetMarker()) {
		return nil, err
	}
	return v.GetPending(), nil
}

// Finish records that a pending commit has reached its output.
func Finish(ctx context.Context, s store.Store, m *workpb.BookmarkMarker) error {
	return updateAndSweep(ctx, s, m.GetId(), func(v version) error { return v.finish(m) })
}

// Void abandons a commit, if it is pending. The caller must have made sure that the commit can no longer reach its
// output.
func Void(ctx context.Context, s store.Store, m *workpb.BookmarkMarker) error {
	return updateAndSweep(ctx, s, m.GetId(), func(v version) error {
		if v.isPending(m) {
			v.Pending = nil
			v.VoidTags = appendWithin(maxTags, v.VoidTags, m.GetTag())
		}
		return nil
	})
}

// Confirm commits a draft in one step, without a pending phase. It is called once the client has received the
// job's whole result.
func Confirm(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, r Result) error {
	if d.GetCommitted() {
		return nil
	}
	return updateAndSweep(ctx, s, d.GetMarker().GetId(), func(v version) error {
		if err := v.begin(d, r); err != nil {
			return err
		}
		return v.finish(d.GetMarker())
	})
}

// Amend modifies a commit that is already done. The argument d is the draft from which the commit was made. Amend
// replaces the commit's definition, and the one part that the change names. The commit must still be the
// bookmark's latest. The marker in the output doesn't change.
func Amend(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, change *workpb.BookmarkChange) error {
	var replaced []string
	v, err := update(ctx, s, d.GetMarker().GetId(), func(v version) error {
		if v.GetPending() != nil || !proto.Equal(v.GetDone().GetMarker(), d.GetMarker()) || !v.has(change) {
			return ErrMovedOn
		}
		replaced = append(replaced, objectsOf(v.Done)...)
		v.Done.Definition = d.GetDefinition()
		apply(v.Done, &workpb.BookmarkChange{Part: change.GetPart(), Replaces: true}, change)
		return nil
	})
	if err != nil {
		return err
	}
	v.sweep(ctx, s)
	for _, name := range replaced {
		if !slices.Contains(objectsOf(v.Done), name) {
			_ = s.Delete(ctx, folderOf(v.GetId())+name) // if this fails, the next commit deletes the object
		}
	}
	return nil
}

func updateAndSweep(ctx context.Context, s store.Store, id string, change func(version) error) error {
	v, err := update(ctx, s, id, change)
	if err == nil {
		v.sweep(ctx, s)
	}
	return err
}

func (v version) isPending(m *workpb.BookmarkMarker) bool {
	return proto.Equal(v.GetPending().GetMarker(), m)
}

func (v version) isDone(m *workpb.BookmarkMarker) bool {
	return slices.Contains(v.DoneTags, m.GetTag())
}

// has reports whether all objects that the changes refer to still exist. They are missing if the bookmark was
// removed in the meantime.
func (v version) has(changes ...*workpb.BookmarkChange) bool {
	for _, c := range changes {
		for _, o := range c.GetObjects() {
			if _, found := slices.BinarySearch(v.names, o.GetName()); !found {
				return false
			}
		}
	}
	return true
}

func (v version) begin(d *workpb.BookmarkDraft, r Result) error {
	if v.isPending(d.GetMarker()) || v.isDone(d.GetMarker()) {
		return nil
	}
	changes := slices.Concat(d.GetChanges(), r.Changes)
	isNext := v.GetPending() == nil && v.GetDone().GetMarker().GetTag() == d.GetBaseTag() &&
		!slices.Contains(v.VoidTags, d.GetMarker().GetTag())
	isOwn := v.number == 0 || v.GetOwner() == d.GetOwner()
	if !isNext || !isOwn || !v.has(changes...) {
		return ErrMovedOn
	}
	v.Id = d.GetMarker().GetId()
	v.Owner = d.GetOwner()
	v.Name = d.GetName()
	v.Output = d.GetOutput()
	v.Groups = d.GetGroups()
	v.Pending = nextCommit(v.GetDone(), d, r)
	apply(v.Pending, changes...)
	return nil
}

func (v version) finish(m *workpb.BookmarkMarker) error {
	if v.isPending(m) {
		v.Done = v.Pending
		v.Pending = nil
		v.VoidTags = nil
		v.Done.Unsent = nil
		v.DoneTags = appendWithin(maxTags, v.DoneTags, m.GetTag())
	}
	if !v.isDone(m) {
		return ErrMovedOn
	}
	return nil
}

// nextCommit builds the commit for a draft. The new commit inherits the parts of the previous commit.
func nextCommit(previous *bookmarkpb.Commit, d *workpb.BookmarkDraft, r Result) *bookmarkpb.Commit {
	c := &bookmarkpb.Commit{}
	if !d.GetStartsOver() {
		proto.Merge(c, previous)
	}
	c.Marker = d.GetMarker()
	c.Generation = d.GetGeneration()
	// A command that has produced nothing doesn't bind later runs, so a typo in it can simply be corrected.
	if !r.LeftOut.GetAllItemsFailed() || len(d.GetChangeStages()) > 0 {
		c.Definition = d.GetDefinition()
	}
	c.JobId = d.GetJobId()
	c.JobRetry = r.JobRetry
	c.Receipt = r.Receipt
	c.Unsent = r.Unsent
	c.Incomplete = r.Incomplete
	c.UnixNanos = time.Now().UnixNano()
	if d.GetReplacesResult() {
		c.ResultTag = c.Marker.GetTag()
	}
	recordRun(c, d, r.Files)
	settle(c, d)
	if left := r.LeftOut; left != nil {
		job := &bookmarkpb.KeptJob{
			JobId: c.JobId, Tag: c.Marker.GetTag(),
			FailedItems: left.GetFailedItemBounds(), OnlyTotals: left.GetOnlyTotals(), Allowed: left.GetWithinLimit(),
			Unretriable: left.GetHasUnretriable(),
		}
		for _, o := range d.GetKept() {
			job.Objects = append(job.Objects, o.GetName())
		}
		c.KeptJobs = appendWithin(maxKeptJobs, c.KeptJobs, job)
	}
	return c
}

// apply applies changes to a commit's parts. If several changes replace the same part, as changes from different
// batches may do, the part gets the objects of all of them.
func apply(c *bookmarkpb.Commit, changes ...*workpb.BookmarkChange) {
	if c.Parts == nil {
		c.Parts = map[string]*bookmarkpb.Part{}
	}
	for _, change := range changes {
		if change.GetReplaces() {
			delete(c.Parts, change.GetPart())
		}
	}
	for _, change := range changes {
		c.Parts[change.GetPart()] = &bookmarkpb.Part{Objects: append(c.Parts[change.GetPart()].GetObjects(), change.GetObjects()...)}
	}
}

// appendWithin appends an item, and drops the oldest ones beyond a limit.
func appendWithin[T any](limit int, list []T, item T) []T {
	return append(list[max(len(list)+1-limit, 0):], item)
}
