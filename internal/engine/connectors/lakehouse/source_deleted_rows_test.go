package lakehouse

import (
	"math"
	"slices"
	"testing"

	"github.com/RoaringBitmap/roaring/v2/roaring64"
)

func TestDeletedRows_ExcerptRenumbersRows(t *testing.T) {
	// Two billion deleted rows follow the first few.
	rows := roaring64.BitmapOf(1, 4, 5, 9, 10)
	rows.AddRange(100, math.MaxInt32)
	deleted := deletedRowsBitmap{rows}
	if got := slices.Collect(deleted.Between(4, 10)); !slices.Equal(got, []int64{4, 5, 9}) {
		t.Errorf("the deleted rows in [4, 10) are %v", got)
	}

	excerpt := deleted.Excerpt(func(yield func(from, to int64) bool) { _ = yield(3, 5) && yield(9, 12) && yield(99, 101) })
	if got := slices.Collect(excerpt.Between(0, math.MaxInt32)); !slices.Equal(got, []int64{1, 2, 3, 6}) {
		t.Errorf("the excerpt's deleted rows are %v", got)
	}
}
