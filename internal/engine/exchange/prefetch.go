package exchange

import (
	"context"
	"fmt"
	"io"
	"sync"

	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	// prefetchChunkBytes limits one read from the store.
	prefetchChunkBytes = 2 << 20
	// Up to maxConcurrentReads reads run at once, to hide a bucket's latency. No new read starts while the pending
	// reads total maxPrefetchBytes or more.
	maxConcurrentReads, maxPrefetchBytes = 16, 12 << 20
)

// outputSpan is the bytes [from, to) of an output.
type outputSpan struct {
	output   *workpb.Output
	from, to int64
}

// storedSize returns the stored size of an output's frames.
func storedSize(o *workpb.Output) int64 {
	if o.GetObject() == "" {
		return int64(len(o.GetInlineData()))
	}
	return max(o.GetObjectBytes(), 0)
}

// readBytes returns the span's bytes, unverified. The caller must not change them.
func (s outputSpan) readBytes(ctx context.Context, from store.Store) ([]byte, error) {
	if s.output.GetObject() == "" {
		return s.output.GetInlineData()[s.from:s.to], nil
	}

	object, err := from.Read(ctx, s.output.GetObject(), s.from, s.to-s.from)
	if err != nil {
		return nil, fmt.Errorf("open an output: %w", err)
	}
	defer object.Close()

	data := make([]byte, s.to-s.from)
	switch n, err := protocol.ReadChunk(object, data); {
	case n == len(data):
		return data, nil
	case err == io.EOF:
		return nil, damageError(ctx, s.output, "it is truncated")
	default:
		return nil, fmt.Errorf("read %s: %w", s.output.GetObject(), err)
	}
}

// prefetchReader reads the concatenated bytes of spans, and loads the next few chunks in the background. Bytes move
// from unrequestedSpans to pendingChunks, and from there to unreadBytes, always in order. The caller must call close.
type prefetchReader struct {
	loadCtx          context.Context // the context of the background loads
	callerCtx        context.Context
	networkWait      netwait.Meter // meters the background loads
	cancelLoads      context.CancelFunc
	store            store.Store
	unrequestedSpans []outputSpan       // the spans that have not been requested yet
	pendingChunks    []*prefetchedChunk // the chunks that have been requested but not read yet
	pendingBytes     int64              // the total size of pendingChunks
	unreadBytes      []byte
	runningLoads     sync.WaitGroup

	maxChunkBytes, maxPendingBytes int64 // the read-ahead limits, which a merge lowers
}

// prefetchedChunk is one read from the store. Its other fields are valid once done is closed.
type prefetchedChunk struct {
	done chan struct{}
	data []byte
	err  error
}

func newPrefetchReader(ctx context.Context, from store.Store, spans []outputSpan) *prefetchReader {
	r := &prefetchReader{
		callerCtx: ctx, store: from, unrequestedSpans: spans,
		maxChunkBytes: prefetchChunkBytes, maxPendingBytes: maxPrefetchBytes,
	}
	r.loadCtx, r.cancelLoads = context.WithCancel(netwait.WithMeter(ctx, &r.networkWait))
	return r
}

// startLoads starts loading more chunks, until the read-ahead limits are reached.
func (r *prefetchReader) startLoads() {
	for len(r.pendingChunks) < maxConcurrentReads && r.pendingBytes < r.maxPendingBytes && len(r.unrequestedSpans) > 0 {
		// Cut the next chunk off the first span.
		s := r.unrequestedSpans[0]
		s.to = min(s.to, s.from+r.maxChunkBytes)
		r.unrequestedSpans[0].from = s.to
		if s.to == r.unrequestedSpans[0].to {
			r.unrequestedSpans = r.unrequestedSpans[1:]
		}

		next := &prefetchedChunk{done: make(chan struct{})}
		r.pendingChunks = append(r.pendingChunks, next)
		r.pendingBytes += s.to - s.from
		r.runningLoads.Go(func() {
			defer close(next.done)
			next.data, next.err = s.readBytes(r.loadCtx, r.store)
		})
	}
}

// Read copies from one chunk.
func (r *prefetchReader) Read(p []byte) (_ int, err error) {
	for len(r.unreadBytes) == 0 {
		r.startLoads()
		if len(r.pendingChunks) == 0 {
			return 0, io.EOF
		}
		r.unreadBytes, err = r.awaitChunk(r.pendingChunks[0])
		if err != nil {
			return 0, err
		}
		r.pendingChunks[0] = nil
		r.pendingChunks = r.pendingChunks[1:]
		r.pendingBytes -= int64(len(r.unreadBytes))
	}

	n := copy(p, r.unreadBytes)
	r.unreadBytes = r.unreadBytes[n:]
	return n, nil
}

// awaitChunk waits for a chunk to load. The network meter counts only this wait as blocked time, not the whole load.
func (r *prefetchReader) awaitChunk(next *prefetchedChunk) ([]byte, error) {
	defer netwait.BeginWaitOnMeter(r.callerCtx, &r.networkWait)()
	<-next.done
	return next.data, next.err
}

// close stops the reads, and waits for them.
func (r *prefetchReader) close() {
	r.cancelLoads()
	r.runningLoads.Wait()
}
