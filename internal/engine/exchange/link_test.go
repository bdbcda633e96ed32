package exchange

import (
	"bytes"
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/base/linkwait"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// linkedStore is a store behind a simulated slow link. The link transfers one piece each second, in the order of
// the offsets.
type linkedStore struct {
	store.Store
	began time.Time
}

func (s linkedStore) Read(ctx context.Context, _ string, offset, length int64) (io.ReadCloser, error) {
	defer linkwait.On(ctx, linkwait.Store)()
	time.Sleep(time.Until(s.began.Add(time.Duration(offset/pieceBytes+1) * time.Second)))
	return io.NopCloser(bytes.NewReader(make([]byte, length))), nil
}

func (linkedStore) Create(ctx context.Context, _ string, content io.Reader) error {
	defer linkwait.On(ctx, linkwait.Store)()
	for piece := make([]byte, pieceBytes); ; time.Sleep(time.Second) {
		if _, err := io.ReadFull(content, piece); err != nil {
			return nil
		}
	}
}

func TestATransferBesideTheWorkIsNoWait(t *testing.T) {
	const pieces = 8
	// Each case returns a function that transfers one piece, and a function that ends the transfer.
	for name, start := range map[string]func(context.Context, store.Store) (func([]byte) (int, error), func()){
		"read": func(ctx context.Context, s store.Store) (func([]byte) (int, error), func()) {
			a := readAhead(ctx, s, []span{{&workpb.Output{Object: "a"}, 0, pieces * pieceBytes}})
			return a.Read, a.close
		},
		"write": func(ctx context.Context, s store.Store) (func([]byte) (int, error), func()) {
			o := create(ctx, s, "a")
			return o.Write, func() { _ = o.finish(io.EOF) }
		},
	} {
		// The link is busy for eight seconds, however long the work on a piece takes.
		for work, want := range map[time.Duration][2]time.Duration{0: {8, 8}, 2 * time.Second: {0, 1}} {
			synctest.Test(t, func(t *testing.T) {
				var meter linkwait.Meter
				transfer, end := start(linkwait.With(t.Context(), &meter), linkedStore{began: time.Now()})
				for range pieces {
					if n, err := transfer(make([]byte, pieceBytes)); n != pieceBytes {
						t.Fatal(n, err)
					}
					time.Sleep(work)
				}
				end()
				if got, _ := meter.Waited(); got < want[0]*time.Second || got > want[1]*time.Second {
					t.Errorf("%s with %v of work for each piece: waited %v", name, work, got)
				}
			})
		}
	}
}
