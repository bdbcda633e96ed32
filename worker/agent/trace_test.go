package agent

import (
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In a small job, all batches have spans. In a large job, only a few do.
func TestTracing_SamplesBatchesOfLargeJobs(t *testing.T) {
	traced := 0
	for n := uint32(1); n <= 1_000_000; n++ {
		if shouldTraceLease(&workpb.Lease{Batch: n, Attempt: 1}) {
			traced++
		}
		if n == 1024 && traced != 1024 {
			t.Errorf("%d of the first 1,024 batches", traced)
		}
	}
	if traced < 5000 || traced > 6500 {
		t.Errorf("%d of a million batches", traced)
	}
	if shouldTraceLease(&workpb.Lease{Batch: 1, Attempt: 1000}) {
		t.Error("the thousandth attempt has a span")
	}
}
