package exchange

import (
	"bytes"
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/base/netwait"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// slowNetworkStore is a store behind a simulated slow link. The link transfers one chunk each second, in the order of
// the offsets.
type slowNetworkStore struct {
	store.Store
	began time.Time
}

func (s slowNetworkStore) Read(ctx context.Context, _ string, offset, length int64) (io.ReadCloser, error) {
	defer netwait.Begin(ctx, netwait.Store)()
	time.Sleep(time.Until(s.began.Add(time.Duration(offset/prefetchChunkBytes+1) * time.Second)))
	return io.NopCloser(bytes.NewReader(make([]byte, length))), nil
}

func (slowNetworkStore) Create(ctx context.Context, _ string, content io.Reader) error {
	defer netwait.Begin(ctx, netwait.Store)()
	for chunk := make([]byte, prefetchChunkBytes); ; time.Sleep(time.Second) {
		if _, err := io.ReadFull(content, chunk); err != nil {
			return nil
		}
	}
}

func TestNetworkWait_ExcludesBackgroundTransfers(t *testing.T) {
	const chunks = 8
	// Each case returns a function that transfers one chunk, and a function that ends the transfer.
	for name, start := range map[string]func(context.Context, store.Store) (func([]byte) (int, error), func()){
		"read": func(ctx context.Context, s store.Store) (func([]byte) (int, error), func()) {
			a := newPrefetchReader(ctx, s, []outputSpan{{&workpb.Output{Object: "a"}, 0, chunks * prefetchChunkBytes}})
			return a.Read, a.close
		},
		"write": func(ctx context.Context, s store.Store) (func([]byte) (int, error), func()) {
			o := startObjectUpload(ctx, s, "a")
			return o.Write, func() { _ = o.finish(io.EOF) }
		},
	} {
		// The link is busy for eight seconds, however long the work on a chunk takes.
		for work, want := range map[time.Duration][2]time.Duration{0: {8, 8}, 2 * time.Second: {0, 1}} {
			synctest.Test(t, func(t *testing.T) {
				var meter netwait.Meter
				transfer, end := start(netwait.WithMeter(t.Context(), &meter), slowNetworkStore{began: time.Now()})
				for range chunks {
					if n, err := transfer(make([]byte, prefetchChunkBytes)); n != prefetchChunkBytes {
						t.Fatal(n, err)
					}
					time.Sleep(work)
				}
				end()
				if got, _ := meter.TotalWait(); got < want[0]*time.Second || got > want[1]*time.Second {
					t.Errorf("%s with %v of work for each chunk: waited %v", name, work, got)
				}
			})
		}
	}
}
