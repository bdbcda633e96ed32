package bookmark

import (
	"context"

	"github.com/millrace/millrace/internal/contract/protocol"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// ReadNewValues returns the NewValues that a job's first stage reads.
func ReadNewValues(ctx context.Context, s store.Store, d *workpb.BookmarkDraft) (*bookmarkpb.NewValues, error) {
	all := &bookmarkpb.NewValues{}
	if err := (&Draft{BookmarkDraft: d, store: s}).ReadKeptForReplan(ctx, protocol.BookmarkValuesKey, all); err != nil {
		return nil, err
	}
	return all, nil
}
