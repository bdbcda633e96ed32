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

// MaxItemsPerOutcome limits how many items a worker lists in the outcome of one batch.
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

// BookmarkValuesKey is the key under which a bookmark stores the values that it has already processed. It also names
// the object in which a job saves its new values.
const BookmarkValuesKey = "values"

// InputFileQuietPeriod is how long an input file of an incremental job must be unchanged to count as finished.
const InputFileQuietPeriod = 10 * time.Second

// TracksItemsByValue reports whether an incremental job recognizes processed records by their values instead of by file
// offsets. Each position in its first stage's input is then one value. The draft, which is the job's planned commit to
// its bookmark, may be nil.
func TracksItemsByValue(d *workpb.BookmarkDraft) bool { return d.GetKept()[BookmarkValuesKey] != nil }

// DefersChangedItems reports whether a resumed incremental job leaves unfinished items to the next run if their input
// has changed, so that it can still commit its finished items. That is impossible for a job that replaces earlier rows,
// which must be complete. It is unnecessary for a retry of dead letters, whose finished items are already committed.
func DefersChangedItems(d *workpb.BookmarkDraft) bool {
	replacesRows := d.GetStartsOver() || len(d.GetReplacedRuns()) > 0
	return d.GetHasItems() && !replacesRows && !d.GetRetry()
}
