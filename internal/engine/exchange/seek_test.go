package exchange

import (
	"context"
	"io"
	"testing"

	"github.com/apache/arrow-go/v18/arrow/array"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// offsetRecordingStore is a store that records where its latest read began.
type offsetRecordingStore struct {
	store.Store
	offset int64
}

func (s *offsetRecordingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	s.offset = offset
	return s.Store.Read(ctx, name, offset, length)
}

func TestReadRecordRange_StartsAtNearestSeekPoint(t *testing.T) {
	const records = 1 << 20
	in := &offsetRecordingStore{Store: store.NewMemory()}
	w := NewWriter(t.Context(), in, "o", ofRecords)
	w.IsInPipelineQueue = true
	if err := w.WriteRecords(numbers(0, records)); err != nil {
		t.Fatal(err)
	}
	o := finish(t, w)
	o.Records = records
	edge := o.SeekPoints[3].Records
	for _, first := range []int64{0, edge - 1, edge, edge + 1, records - 3} {
		next := first
		for batch, err := range ReadRecordRange(in, []*workpb.Output{o}, first, first+3).Parts[0].Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			for _, n := range batch.Column(0).(*array.Int64).Int64Values() {
				if n != next {
					t.Fatalf("got record %d, want %d", n, next)
				}
				next++
			}
		}
		if wasted := 8*first - in.offset; next != first+3 || wasted > o.ObjectBytes/4 {
			t.Errorf("from record %d: got %d records after %d other bytes", first, next-first, wasted)
		}
	}
}
