package bookmark

import (
	"context"

	"github.com/millrace/millrace/internal/contract/protocol"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// ReadNewValues returns the input of an incremental job that identifies its records by their values: those values that
// no earlier run has processed. The planner has saved them with the draft, and the job's first stage reads them.
func ReadNewValues(ctx context.Context, s store.Store, d *workpb.BookmarkDraft) (*bookmarkpb.NewValues, error) {
	draft := &Draft{BookmarkDraft: d, store: s}
	values := &bookmarkpb.NewValues{}
	if err := draft.ReadKeptForReplan(ctx, protocol.BookmarkValuesKey, values); err != nil {
		return nil, err
	}
	return values, nil
}
