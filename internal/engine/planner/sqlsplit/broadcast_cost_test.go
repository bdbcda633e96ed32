package sqlsplit

import (
	"math"
	"testing"
)

func TestBroadcastOverlap_ShrinksWithOrderedFiles(t *testing.T) {
	ordered := func(files int64) (ranges []KeyRange) {
		for i := range files {
			ranges = append(ranges, KeyRange{i * 1e9 / files, (i+1)*1e9/files - 1})
		}
		return ranges
	}
	for files := int64(16); files <= 1000; files += 1 + files/20 {
		for batches := 2; batches <= 16; batches++ {
			read, joined := broadcastOverlapFractions(ordered(files), ordered(1016-files), batches)
			if share := 1 / float64(batches); joined < 0.99*share || joined > 2*share || read > 3*share {
				t.Fatalf("%d files in %d batches read %g and join %g", files, batches, read, joined)
			}
		}
	}

	widest := []KeyRange{{math.MinInt64, math.MaxInt64}}
	if read, joined := broadcastOverlapFractions(widest, widest, 16); read != 1 || joined != 1 {
		t.Errorf("the widest range reads %g and joins %g", read, joined)
	}
}
