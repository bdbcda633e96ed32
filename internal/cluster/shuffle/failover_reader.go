package shuffle

import (
	"context"
	"errors"
	"fmt"
	"io"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// failoverReader reads an output that may exist in three places: on the worker that produced it, on that worker's
// partner, and in the store, if it has been migrated or repaired. When a source fails, the reader continues at the
// same offset in the next one, so its caller sees one uninterrupted stream. The store is the last resort.
type failoverReader struct {
	attemptStore   *AttemptStore
	ctx            context.Context
	object         string
	sourceWorker   string // the other worker from which the bytes come; empty for this worker's disk or the store
	offset         int64  // of the next byte
	remainingBytes int64  // negative if the read continues to the end of the object
	source         io.ReadCloser
	untriedServers []*workpb.ShuffleServer
	isReadingStore bool
}

func (r *failoverReader) Read(into []byte) (int, error) {
	endWait := r.attemptStore.peerReadWaits.beginWait(r.sourceWorker)
	n, err := r.source.Read(into)
	endWait()
	r.offset += int64(n)
	if r.remainingBytes >= 0 {
		r.remainingBytes -= int64(n)
	}
	if err == nil || err == io.EOF || r.isReadingStore {
		return n, err
	}

	// The source has failed, and there is another one to try.
	if err := r.openNextSource(err); err != nil {
		return n, err
	}
	if n > 0 {
		return n, nil
	}
	return r.Read(into)
}

// openNextSource continues the read from the next copy. The cause is the failure of the previous source, if any.
func (r *failoverReader) openNextSource(cause error) error {
	a := r.attemptStore
	for len(r.untriedServers) > 0 {
		server := r.untriedServers[0]
		r.untriedServers = r.untriedServers[1:]
		r.sourceWorker = ""
		open := a.server.openLocalRange
		if server.GetWorker() != a.server.config.WorkerName {
			r.sourceWorker = server.GetWorker()
			open = a.peers[peerKeyForReads(server)].openRange
		}

		endWait := a.peerReadWaits.beginWait(r.sourceWorker)
		source, err := open(r.ctx, r.object, r.offset, r.remainingBytes)
		endWait()
		if err == nil {
			r.replaceSource(source)
			return nil
		}
		cause = err
	}

	// No worker can serve the output, but one of them may have uploaded it.
	if err := r.ctx.Err(); err != nil {
		return err
	}
	stored, err := a.Store.Read(r.ctx, r.object, r.offset, r.remainingBytes)
	// Don't pass on ErrMissing, because callers would conclude that the store is damaged.
	if errors.Is(err, store.ErrMissing) {
		if a.firstUnreadableInput.CompareAndSwap(nil, &r.object) {
			a.server.config.Logger.Info("an output can't be fetched", "shuffle_servers", a.serversByInput[r.object], "error", cause)
		}
		return fmt.Errorf("fetch %s from the workers %v: %v", r.object, a.workersWithCopy(r.object), cause)
	}
	if err != nil {
		return err
	}

	r.replaceSource(stored)
	r.isReadingStore = true
	r.sourceWorker = ""
	return nil
}

func (r *failoverReader) replaceSource(source io.ReadCloser) {
	if r.source != nil {
		r.source.Close()
	}
	r.source = source
}

func (r *failoverReader) Close() error { return r.source.Close() }
