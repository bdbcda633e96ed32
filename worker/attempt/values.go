package attempt

import (
	"context"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/doneitems"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// jobValues caches an incremental job's new input values between batches. These are the records that the job's
// bookmark doesn't have yet.
type jobValues struct {
	mu     sync.Mutex
	digest string // the digest of the context for which the values were read
	all    *bookmarkpb.NewValues
	// isCurrent means that the input still had these values; see planner.CheckInput.
	isCurrent bool
}

// valuesOf returns a lease's records for an incremental job whose planner has picked the new records by their
// values. For other leases, it returns nil.
func (r *Runner) valuesOf(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) ([]processor.Value, error) {
	draft := job.GetPlan().GetBookmark()
	at := lease.GetRange()
	if !protocol.HasValues(draft) || at.GetStage() != 1 || len(lease.GetSplits()) == 0 {
		return nil, nil
	}
	entry, _ := r.values.LoadOrStore(job.GetJob(), &jobValues{})
	kept := entry.(*jobValues)
	kept.mu.Lock()
	defer kept.mu.Unlock()
	if kept.all == nil || kept.digest != job.GetDigest() {
		all, err := bookmark.ReadValues(ctx, r.Store, draft)
		if err != nil {
			return nil, sink.BookmarkFailure(draft.GetMarker().GetId(), err)
		}
		kept.all = all
		kept.digest = job.GetDigest()
		kept.isCurrent = false
	}
	if !kept.isCurrent && !inputChanged(lease) {
		if err := planner.CheckInput(ctx, job, planner.Deps{Store: r.Store, Roots: r.Roots}); err != nil {
			return nil, sink.BookmarkFailure(draft.GetMarker().GetId(), err)
		}
		kept.isCurrent = true
	}
	return doneitems.Decode(kept.all, at.GetFrom(), at.GetTo())
}

// valueRecords is the recordFinder for the records that valuesOf returns.
type valueRecords []processor.Value

// Bisect returns the middle of the batch.
func (list valueRecords) Bisect(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return middleOf(int64(len(list))), nil
}

// Each calls f for each record. It passes the file and the offset at which the planner has found the record.
func (list valueRecords) Each(_ context.Context, _ []*workpb.Split, most int, f func(source.Record) error) error {
	for _, v := range list {
		if err := f(source.Record{
			File:   v.File,
			Offset: v.Offset,
			Start:  v.Record[:min(len(v.Record), most)],
			Size:   int64(len(v.Record)),
		}); err != nil {
			return err
		}
	}
	return nil
}
