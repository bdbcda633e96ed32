package protocol

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The units in which a job counts its input: see Items.unit.
const (
	UnitFile       = "file"
	UnitInvocation = "invocation"
	UnitRecord     = "record"
)

// MaxItemsPerOutcome limits the items in one outcome.
const MaxItemsPerOutcome = 100

// TruncateItem returns a copy of a worker's item that is within the limits, or nil for nil.
func TruncateItem(it *pb.Item) *pb.Item {
	if it == nil {
		return nil
	}
	return &pb.Item{
		Name: Truncate(it.Name, MaxProgressTextBytes), File: Truncate(it.File, MaxProgressTextBytes), Offset: it.Offset, State: it.State,
		Attempts: it.Attempts, Time: durationpb.New(max(it.Time.AsDuration(), 0)), Error: Truncate(it.Error, MaxProgressTextBytes),
	}
}

// ItemStatesInDisplayOrder lists the states of items in the order in which they are shown, most important first.
var ItemStatesInDisplayOrder = []pb.ItemState{
	pb.ItemState_ITEM_STATE_FAILED, pb.ItemState_ITEM_STATE_RUNNING, pb.ItemState_ITEM_STATE_UNFINISHED,
	pb.ItemState_ITEM_STATE_RETRIED, pb.ItemState_ITEM_STATE_DONE,
}

// CompareItems orders items by their state. Within a state, slower items come first.
func CompareItems(a, b *pb.Item) int {
	return cmp.Or(
		slices.Index(ItemStatesInDisplayOrder, a.State)-slices.Index(ItemStatesInDisplayOrder, b.State),
		cmp.Compare(b.Time.AsDuration(), a.Time.AsDuration()),
	)
}

// BookmarkValuesKey names the part of a bookmark that holds the known values, and the object in which a job keeps its new ones.
const BookmarkValuesKey = "values"

// InputFileQuietPeriod is how long an input file of an incremental job must be unchanged to count as finished.
const InputFileQuietPeriod = 10 * time.Second

// TracksItemsByValue reports whether an incremental job knows its records by their values. Each position of its first stage is
// then a value. The draft may be nil.
func TracksItemsByValue(d *workpb.BookmarkDraft) bool { return d.GetKept()[BookmarkValuesKey] != nil }

// DefersChangedItems reports whether an incremental job, when it is continued, leaves the unfinished items whose input
// has changed to the next run. It can then commit its finished items. A job that replaces earlier rows must be complete, and
// a retry of dead letters has committed those items already.
func DefersChangedItems(d *workpb.BookmarkDraft) bool {
	replacesRows := d.GetStartsOver() || len(d.GetReplacedRuns()) > 0
	return d.GetHasItems() && !replacesRows && !d.GetRetry()
}
