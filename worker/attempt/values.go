package attempt

import (
	"context"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/bookmark"
	bookmarkpb "github.com/millrace/millrace/internal/bookmarkv1"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/values"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// jobValues keeps the new values of an incremental job between its batches.
type jobValues struct {
	mu     sync.Mutex
	digest string // the digest of the context for which the values were read
	all    *bookmarkpb.NewValues
}

// valuesOf returns a lease's records if the planner has selected them by value, and otherwise nil.
func (r *Runner) valuesOf(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) ([]processor.Value, error) {
	draft, at := job.GetPlan().GetBookmark(), lease.GetRange()
	if !bookmark.HasValues(draft) || at.GetStage() != 1 || len(lease.GetSplits()) == 0 {
		return nil, nil
	}
	entry, _ := r.values.LoadOrStore(job.GetJob(), &jobValues{})
	kept := entry.(*jobValues)
	kept.mu.Lock()
	defer kept.mu.Unlock()
	if kept.all == nil || kept.digest != job.GetDigest() {
		err := planner.CheckFiles(ctx, job, planner.Deps{Store: r.Store, Roots: r.Roots})
		if err == nil {
			kept.all, err = bookmark.ReadValues(ctx, r.Store, draft)
		}
		if err != nil {
			return nil, sink.BookmarkFailure(draft.GetMarker().GetId(), err)
		}
		kept.digest = job.GetDigest()
	}
	return values.Decode(kept.all, at.GetFrom(), at.GetTo())
}

// valueRecords is the recordFinder of a lease whose records the planner has selected by value.
type valueRecords []processor.Value

// Halve returns the middle of the batch.
func (list valueRecords) Halve(context.Context, []*workpb.Split, *pb.BadRecord) ([]int64, error) {
	return middleOf(int64(len(list))), nil
}

// Each calls f for each record, with the place where the planner has found it.
func (list valueRecords) Each(_ context.Context, _ []*workpb.Split, most int, f func(source.Record) error) error {
	for _, v := range list {
		if err := f(source.Record{File: v.File, Offset: v.Offset, Start: v.Record[:min(len(v.Record), most)], Size: int64(len(v.Record))}); err != nil {
			return err
		}
	}
	return nil
}
