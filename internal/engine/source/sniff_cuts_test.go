package source

import (
	"slices"
	"testing"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// rankedRows implements only the Rank of processor.DeletedRows.
type rankedRows struct {
	processor.DeletedRows
	rows []int64
}

func (r rankedRows) Rank(row int64) int64 {
	n, _ := slices.BinarySearch(r.rows, row+1)
	return int64(n)
}

func TestRowGroupCuts_ExcludeDeletedRows(t *testing.T) {
	// The second of the four groups is deleted whole, and the first and the third lose a row at their edges.
	deleted := rankedRows{rows: []int64{2, 3, 4, 5, 6}}
	f := &workpb.Fragment{SizeBytes: 1, Records: 7}
	if got := rowGroupCuts(f, []int64{3, 3, 3, 3}, 1, deleted); !slices.Equal(got, []int64{2, 4}) {
		t.Errorf("the cuts are %v, want 2 and 4", got)
	}
}

// A file of 20,000 row groups lies among 10,000 files of two groups. Each group has 10 rows and one byte.
func TestRowGroupCuts_AreProportionalToFileSize(t *testing.T) {
	cutsOf := func(groups int) []int64 {
		f := &workpb.Fragment{SizeBytes: int64(groups), Records: int64(10 * groups)}
		return rowGroupCuts(f, slices.Repeat([]int64{10}, groups), 40_000, processor.NoDeletedRows{})
	}
	large, small := cutsOf(20_000), cutsOf(2)
	if all := len(large) + 10_000*len(small); len(large) < maxRowGroupCuts/4 || all > maxRowGroupCuts {
		t.Errorf("the large file has %d cuts, and all files have %d", len(large), all)
	}
	if slices.ContainsFunc(large, func(at int64) bool { return at%10 != 0 }) {
		t.Error("a cut lies inside a row group")
	}
}
