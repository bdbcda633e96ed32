package exchange

import (
	"context"
	"fmt"
	"io"
	"sync"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	// pieceBytes limits one read from the store.
	pieceBytes = 2 << 20
	// Up to readsAhead reads run at once, to hide a bucket's latency. No new read starts while the pending reads
	// total aheadBytes or more.
	readsAhead, aheadBytes = 16, 12 << 20
)

// span is the bytes [from, to) of an output.
type span struct {
	of       *workpb.Output
	from, to int64
}

// sizeOf returns the stored size of an output's frames.
func sizeOf(o *workpb.Output) int64 {
	if o.GetObject() == "" {
		return int64(len(o.GetInlineData()))
	}
	return max(o.GetObjectBytes(), 0)
}

// load returns the span's bytes, unverified. The caller must not change them.
func (s span) load(ctx context.Context, from store.Store) ([]byte, error) {
	if s.of.GetObject() == "" {
		return s.of.GetInlineData()[s.from:s.to], nil
	}
	object, err := from.Read(ctx, s.of.GetObject(), s.from, s.to-s.from)
	if err != nil {
		return nil, fmt.Errorf("open an output: %w", err)
	}
	defer object.Close()
	data := make([]byte, s.to-s.from)
	switch n, err := protocol.ReadChunk(object, data); {
	case n == len(data):
		return data, nil
	case err == io.EOF:
		return nil, damaged(ctx, s.of, "it is truncated")
	default:
		return nil, fmt.Errorf("read %s: %w", s.of.GetObject(), err)
	}
}

// ahead reads the concatenated bytes of spans. It loads the next few pieces in the background.
type ahead struct {
	ctx     context.Context // the context of the background loads
	reader  context.Context
	link    linkwait.Meter // meters the background loads
	cancel  context.CancelFunc
	store   store.Store
	spans   []span   // the spans that have not been requested yet
	pieces  []*piece // the pieces that have been requested but not read yet
	waiting int64    // the total size of pieces
	current []byte
	loading sync.WaitGroup

	pieceBytes, mostBytes int64 // the read-ahead limits, which a merge lowers
}

// piece is one read from the store. Its other fields are valid once done is closed.
type piece struct {
	done chan struct{}
	data []byte
	err  error
}

func readAhead(ctx context.Context, from store.Store, spans []span) *ahead {
	a := &ahead{reader: ctx, store: from, spans: spans, pieceBytes: pieceBytes, mostBytes: aheadBytes}
	a.ctx, a.cancel = context.WithCancel(linkwait.With(ctx, &a.link))
	return a
}

// request starts loading more pieces, until the read-ahead limits are reached.
func (a *ahead) request() {
	for len(a.pieces) < readsAhead && a.waiting < a.mostBytes && len(a.spans) > 0 {
		s := a.spans[0]
		s.to = min(s.to, s.from+a.pieceBytes)
		a.spans[0].from = s.to
		if s.to == a.spans[0].to {
			a.spans = a.spans[1:]
		}
		next := &piece{done: make(chan struct{})}
		a.pieces = append(a.pieces, next)
		a.waiting = a.waiting + s.to - s.from
		a.loading.Go(func() {
			defer close(next.done)
			next.data, next.err = s.load(a.ctx, a.store)
		})
	}
}

// Read copies from one piece.
func (a *ahead) Read(p []byte) (_ int, err error) {
	for len(a.current) == 0 {
		a.request()
		if len(a.pieces) == 0 {
			return 0, io.EOF
		}
		a.current, err = a.await(a.pieces[0])
		if err != nil {
			return 0, err
		}
		a.pieces[0] = nil
		a.pieces = a.pieces[1:]
		a.waiting -= int64(len(a.current))
	}
	n := copy(p, a.current)
	a.current = a.current[n:]
	return n, nil
}

// await waits for a piece to load. The link meter counts only this wait as blocked time, not the whole load.
func (a *ahead) await(next *piece) ([]byte, error) {
	defer linkwait.For(a.reader, &a.link)()
	<-next.done
	return next.data, next.err
}

// close stops the reads, and waits for them.
func (a *ahead) close() {
	a.cancel()
	a.loading.Wait()
}
