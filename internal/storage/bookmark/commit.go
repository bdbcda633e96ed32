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

// A commit has two phases, because no transaction covers both the bookmark and the job's output (see doc.go):
//
//	draft --BeginCommit--> pending --FinishCommit--> done
//	                          |
//	                          +------AbortCommit---> void
//
// A bookmark has at most one pending commit. Each transition is a compare-and-swap of the whole state (see
// updateState), and recognizes a repeated call by the commit's unique tag.

const (
	// maxJobsKeptForRetry limits how many jobs a bookmark remembers. A bookmark remembers a job so that the job's
	// dead-lettered records can be retried.
	maxJobsKeptForRetry = 1000
	// maxRecentCommitTags limits the length of the lists State.done_tags and State.void_tags.
	maxRecentCommitTags = 32
)

// JobResult is the part of a commit that is known only after the job has run.
type JobResult struct {
	// Changes are the changes to the bookmark that the job has produced. They are the outputs of the stages listed
	// in BookmarkDraft.change_stages.
	Changes []*workpb.BookmarkChange
	// OmittedRecords describes the records that the job has dead-lettered. It is nil if there are none.
	OmittedRecords *workpb.OmittedRecords
	// IsOutputIncomplete means that the commit doesn't mark the output folder as successful; see workpb.JobContext.
	IsOutputIncomplete bool
	// AddedFileCount is the number of files that the commit adds to a folder.
	AddedFileCount int64
	// ClientFileReceipt is the client's description of its output file.
	ClientFileReceipt []byte
	// JobRetryNumber counts how often the user has retried the job.
	JobRetryNumber uint32
	// UnsentResult is the whole result, if it must still be sent to a topic or a webhook.
	UnsentResult *bookmarkpb.Unsent
}

// BeginCommit turns a draft into the bookmark's pending commit, and returns that commit. It returns nil if the commit
// is already done. Like all changes to a bookmark, BeginCommit is idempotent, and may run on several workers at once.
func BeginCommit(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, r JobResult) (*bookmarkpb.Commit, error) {
	v, err := updateState(ctx, s, d.GetMarker().GetId(), func(v stateVersion) error { return v.beginCommit(d, r) })
	if err != nil || !v.isCommitPending(d.GetMarker()) {
		return nil, err
	}
	return v.GetPending(), nil
}

// FinishCommit records that a pending commit has reached its output.
func FinishCommit(ctx context.Context, s store.Store, m *workpb.BookmarkMarker) error {
	return updateAndCollectGarbage(ctx, s, m.GetId(), func(v stateVersion) error { return v.finishCommit(m) })
}

// AbortCommit abandons a commit, if it is pending. The caller must have made sure that the commit can no longer reach
// its output.
func AbortCommit(ctx context.Context, s store.Store, m *workpb.BookmarkMarker) error {
	return updateAndCollectGarbage(ctx, s, m.GetId(), func(v stateVersion) error {
		if v.isCommitPending(m) {
			v.Pending = nil
			v.VoidTags = appendDroppingOldest(maxRecentCommitTags, v.VoidTags, m.GetTag())
		}
		return nil
	})
}

// CommitInOneStep commits a draft in one step, without a pending phase. It is called once the client has received the
// job's whole result.
func CommitInOneStep(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, r JobResult) error {
	if d.GetCommitted() {
		return nil
	}
	return updateAndCollectGarbage(ctx, s, d.GetMarker().GetId(), func(v stateVersion) error {
		if err := v.beginCommit(d, r); err != nil {
			return err
		}
		return v.finishCommit(d.GetMarker())
	})
}

// AmendCommit modifies a commit that is already done. The argument d is the draft from which the commit was made.
// AmendCommit replaces the commit's definition, and the one part that the change names. The commit must still be the
// bookmark's latest. The marker in the output doesn't change.
func AmendCommit(ctx context.Context, s store.Store, d *workpb.BookmarkDraft, change *workpb.BookmarkChange) error {
	var replaced []string
	v, err := updateState(ctx, s, d.GetMarker().GetId(), func(v stateVersion) error {
		if v.GetPending() != nil || !proto.Equal(v.GetDone().GetMarker(), d.GetMarker()) || !v.allReferencedObjectsExist(change) {
			return ErrConcurrentChange
		}
		replaced = append(replaced, referencedObjectNames(v.Done)...)
		v.Done.Definition = d.GetDefinition()
		applyChanges(v.Done, &workpb.BookmarkChange{Part: change.GetPart(), Replaces: true}, change)
		return nil
	})
	if err != nil {
		return err
	}

	// deleteUnreferencedObjects keeps objects that were written for a later commit number, as those of an earlier amendment
	// were, so delete the replaced objects explicitly.
	v.deleteUnreferencedObjects(ctx, s)
	for _, name := range replaced {
		if !slices.Contains(referencedObjectNames(v.Done), name) {
			_ = s.Delete(ctx, bookmarkFolder(v.GetId())+name) // if this fails, the next commit deletes the object
		}
	}
	return nil
}

// updateAndCollectGarbage is like updateState, and then deletes the objects that are no longer needed.
func updateAndCollectGarbage(ctx context.Context, s store.Store, id string, change func(stateVersion) error) error {
	v, err := updateState(ctx, s, id, change)
	if err != nil {
		return err
	}
	v.deleteUnreferencedObjects(ctx, s)
	return nil
}

func (v stateVersion) isCommitPending(m *workpb.BookmarkMarker) bool {
	return proto.Equal(v.GetPending().GetMarker(), m)
}

func (v stateVersion) isCommitDone(m *workpb.BookmarkMarker) bool {
	return slices.Contains(v.DoneTags, m.GetTag())
}

// allReferencedObjectsExist reports whether all objects that the changes refer to still exist. They are missing if the
// bookmark was removed in the meantime.
func (v stateVersion) allReferencedObjectsExist(changes ...*workpb.BookmarkChange) bool {
	for _, c := range changes {
		for _, o := range c.GetObjects() {
			if _, found := slices.BinarySearch(v.objectNames, o.GetName()); !found {
				return false
			}
		}
	}
	return true
}

// beginCommit makes the draft the pending commit in v, unless it is already pending or done. It fails with
// ErrConcurrentChange if another job has changed the bookmark since the draft was made.
func (v stateVersion) beginCommit(d *workpb.BookmarkDraft, r JobResult) error {
	if v.isCommitPending(d.GetMarker()) || v.isCommitDone(d.GetMarker()) {
		return nil
	}

	changes := slices.Concat(d.GetChanges(), r.Changes)
	followsLastCommit := v.GetPending() == nil && v.GetDone().GetMarker().GetTag() == d.GetBaseTag()
	wasAborted := slices.Contains(v.VoidTags, d.GetMarker().GetTag())
	isNewOrSameOwner := v.number == 0 || v.GetOwner() == d.GetOwner()
	if !followsLastCommit || wasAborted || !isNewOrSameOwner || !v.allReferencedObjectsExist(changes...) {
		return ErrConcurrentChange
	}

	v.Id = d.GetMarker().GetId()
	v.Owner = d.GetOwner()
	v.Name = d.GetName()
	v.Output = d.GetOutput()
	v.Groups = d.GetGroups()
	v.Pending = buildNextCommit(v.GetDone(), d, r)
	applyChanges(v.Pending, changes...)
	return nil
}

// finishCommit turns the pending commit in v into the last done commit. It fails if the commit is neither pending nor
// done, for example because another job has aborted it.
func (v stateVersion) finishCommit(m *workpb.BookmarkMarker) error {
	if v.isCommitPending(m) {
		v.Done = v.Pending
		v.Pending = nil
		v.VoidTags = nil
		v.Done.Unsent = nil
		v.DoneTags = appendDroppingOldest(maxRecentCommitTags, v.DoneTags, m.GetTag())
	}
	if !v.isCommitDone(m) {
		return ErrConcurrentChange
	}
	return nil
}

// buildNextCommit builds the commit for a draft. The new commit inherits the parts of the previous commit.
func buildNextCommit(previous *bookmarkpb.Commit, d *workpb.BookmarkDraft, r JobResult) *bookmarkpb.Commit {
	c := &bookmarkpb.Commit{}
	if !d.GetStartsOver() {
		proto.Merge(c, previous)
	}

	c.Marker = d.GetMarker()
	c.Generation = d.GetGeneration()
	// A command that has produced nothing doesn't bind later runs, so a typo in it can simply be corrected.
	if !r.OmittedRecords.GetAllItemsFailed() || len(d.GetChangeStages()) > 0 {
		c.Definition = d.GetDefinition()
	}
	c.JobId = d.GetJobId()
	c.JobRetry = r.JobRetryNumber
	c.Receipt = r.ClientFileReceipt
	c.Unsent = r.UnsentResult
	c.Incomplete = r.IsOutputIncomplete
	c.UnixNanos = time.Now().UnixNano()
	if d.GetReplacesResult() {
		c.ResultTag = c.Marker.GetTag()
	}

	recordRun(c, d, r.AddedFileCount)
	removeSupersededJobs(c, d)

	// Remember a job that has dead-lettered records, together with the objects that its retry will need.
	if omitted := r.OmittedRecords; omitted != nil {
		job := &bookmarkpb.KeptJob{
			JobId:       c.JobId,
			Tag:         c.Marker.GetTag(),
			FailedItems: omitted.GetFailedItemBounds(),
			OnlyTotals:  omitted.GetOnlyTotals(),
			Allowed:     omitted.GetWithinLimit(),
			Unretriable: omitted.GetHasUnretriable(),
		}
		for _, o := range d.GetKept() {
			job.Objects = append(job.Objects, o.GetName())
		}
		c.KeptJobs = appendDroppingOldest(maxJobsKeptForRetry, c.KeptJobs, job)
	}
	return c
}

// applyChanges applies changes to a commit's parts. If several changes replace the same part, as changes from different
// batches may do, the part gets the objects of all of them.
func applyChanges(c *bookmarkpb.Commit, changes ...*workpb.BookmarkChange) {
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

// appendDroppingOldest appends an item, and drops the oldest ones beyond a limit.
func appendDroppingOldest[T any](limit int, list []T, item T) []T {
	return append(list[max(len(list)+1-limit, 0):], item)
}
