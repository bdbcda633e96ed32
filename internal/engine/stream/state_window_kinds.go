package stream

import (
	"context"
	"fmt"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Most of the package treats windows as tumbling: each record belongs to exactly one. This file handles the two other
// kinds. Hopping windows overlap, such as windows of ten minutes that start every minute. A session window has no fixed
// length, and grows for as long as its records keep arriving.

// hasHoppingWindows reports whether a stream has hopping windows, so that each record belongs to several windows. Such
// a record is reported as late if its oldest window is closed, but is still included in its open windows.
func hasHoppingWindows(plan *workpb.StreamStep) bool {
	return plan.GetWindow().GetKind() == workpb.WindowKind_WINDOW_KIND_HOPPING
}

// hasSessionWindows reports whether a stream has session windows.
func hasSessionWindows(plan *workpb.StreamStep) bool {
	return plan.GetWindow().GetKind() == workpb.WindowKind_WINDOW_KIND_SESSION
}

// dropClosedHoppingWindows drops the partial aggregates of the hopping windows that start before bound, and returns the
// rest. It releases the given batches.
func dropClosedHoppingWindows(partials []arrow.RecordBatch, bound watermark.UnixMicros) (open []arrow.RecordBatch) {
	for _, batch := range partials {
		starts := batch.Column(int(batch.NumCols()) - 1).(*array.Int64)
		from := 0 // the first row after the last dropped one
		for i, start := range starts.Int64Values() {
			if starts.IsNull(i) || watermark.UnixMicros(start) >= bound {
				continue
			}
			if i > from {
				open = append(open, batch.NewSlice(int64(from), int64(i)))
			}
			from = i + 1
		}
		open = append(open, batch.NewSlice(int64(from), batch.NumRows()))
		batch.Release()
	}
	return open
}

// mergeSessions merges newly added rows into the session windows that they extend. Without this merge, such a
// session would look finished and be closed too early.
func (s *queryState) mergeSessions(ctx context.Context) error {
	if !hasSessionWindows(s.plan) || s.rowCount == s.rowsAfterCompaction {
		return nil
	}
	return s.rewriteTable(ctx, s.plan.GetCombine().GetSql().GetQuery())
}

// previousWindowStart returns the start of the window that precedes the window with the given start.
//
// windowStartFor returns the oldest window that contains a time. For windows of 10 minutes that start every minute, it
// maps 12:00 to 11:51, an overlap of 9 minutes. The window at 12:00 is then the oldest from 12:09 on, so the instant
// before that yields the previous window, 11:59.
func (s *queryState) previousWindowStart(ctx context.Context, start int64) (int64, error) {
	oldest, err := s.windowStartFor(ctx, start)
	if err != nil {
		return 0, err
	}
	overlap := start - oldest // 0 unless the windows hop
	return s.windowStartFor(ctx, start+overlap-1)
}

// earliestWindowTime converts an event time to the time in which windows are defined. If that is a local time, the result
// is the earliest that any record from then on can have, or MinTime if the query gives such records no time.
func (s *queryState) earliestWindowTime(ctx context.Context, at watermark.UnixMicros) (watermark.UnixMicros, error) {
	query := s.plan.GetWindow().GetEarliestLocalTime()
	if query == "" {
		return at, nil
	}
	local, found, err := s.queryInt64(ctx, query, fmt.Sprint(int64(at)))
	if !found {
		return watermark.MinTime, err
	}
	return watermark.UnixMicros(local), err
}
