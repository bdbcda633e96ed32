package attempt

import (
	"context"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/doneitems"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// newInputRecordCache caches an incremental job's new input records between batches. These are the records that the
// job's bookmark doesn't have yet.
type newInputRecordCache struct {
	mu            sync.Mutex
	contextDigest string // the digest of the context for which the records were read
	newValues     *bookmarkpb.NewValues
	// isInputVerified means that the input still had these records; see planner.CheckIncrementalInput.
	isInputVerified bool
}

// loadNewInputRecords returns a lease's records for an incremental job whose planner has picked the new records by
// their values. For other leases, it returns nil.
func (r *Runner) loadNewInputRecords(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext,
) ([]processor.InvocationInput, error) {
	draft := job.GetPlan().GetBookmark()
	leaseRange := lease.GetRange()
	readsJobInput := leaseRange.GetStage() == 1 && len(lease.GetSplits()) > 0
	if !protocol.TracksItemsByValue(draft) || !readsJobInput {
		return nil, nil
	}

	entry, _ := r.newInputRecordsByJob.LoadOrStore(job.GetJob(), &newInputRecordCache{})
	cache := entry.(*newInputRecordCache)
	cache.mu.Lock()
	defer cache.mu.Unlock()

	if cache.newValues == nil || cache.contextDigest != job.GetDigest() {
		all, err := bookmark.ReadNewValues(ctx, r.Store, draft)
		if err != nil {
			return nil, sink.ToBookmarkFailure(draft.GetMarker().GetId(), err)
		}
		cache.newValues = all
		cache.contextDigest = job.GetDigest()
		cache.isInputVerified = false
	}

	// A lease that dead-letters changed input would fail this check.
	if !cache.isInputVerified && !isLeaseForChangedInput(lease) {
		if err := planner.CheckIncrementalInput(ctx, job, planner.Deps{BookmarkStore: r.Store, DataRoots: r.DataRoots}); err != nil {
			return nil, sink.ToBookmarkFailure(draft.GetMarker().GetId(), err)
		}
		cache.isInputVerified = true
	}

	return doneitems.DecodeValues(cache.newValues, leaseRange.GetFrom(), leaseRange.GetTo())
}

// inMemoryRecordFinder is the recordFinder for the records that loadNewInputRecords returns.
type inMemoryRecordFinder []processor.InvocationInput

// Bisect returns the middle of the batch.
func (list inMemoryRecordFinder) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return bisectAtMidpoint(int64(len(list))), nil
}

// Each calls f for each record. It passes the file and the offset at which the planner has found the record.
func (list inMemoryRecordFinder) Each(_ context.Context, _ []*workpb.Split, maxRecordBytes int, f func(source.Record) error) error {
	for _, v := range list {
		record := source.Record{
			File:      v.File,
			Offset:    v.Offset,
			Prefix:    v.Record[:min(len(v.Record), maxRecordBytes)],
			SizeBytes: int64(len(v.Record)),
		}
		if err := f(record); err != nil {
			return err
		}
	}
	return nil
}
