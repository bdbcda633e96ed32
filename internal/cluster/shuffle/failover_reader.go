package shuffle

import (
	"context"
	"errors"
	"fmt"
	"io"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// failoverReader reads an object that has a shuffle server.
type failoverReader struct {
	attemptStore           *AttemptStore
	ctx                    context.Context
	object                 string
	sourceWorker           string // the other worker from which the bytes come; empty for this worker's disk or the store
	offset, remainingBytes int64  // the next byte, and the bytes still wanted (negative: all)
	source                 io.ReadCloser
	untriedServers         []*workpb.ShuffleServer
	isReadingStore         bool
}

func (r *failoverReader) Read(into []byte) (int, error) {
	end := r.attemptStore.peerWaits.beginWait(r.sourceWorker)
	n, err := r.source.Read(into)
	end()
	r.offset += int64(n)
	if r.remainingBytes >= 0 {
		r.remainingBytes -= int64(n)
	}
	if err == nil || err == io.EOF || r.isReadingStore {
		return n, err
	}
	if err := r.openNextSource(err); err != nil || n > 0 {
		return n, err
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
		end := a.peerWaits.beginWait(r.sourceWorker)
		source, err := open(r.ctx, r.object, r.offset, r.remainingBytes)
		end()
		if err == nil {
			r.replaceSource(source)
			return nil
		}
		cause = err
	}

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
