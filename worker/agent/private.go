package agent

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// privateCheckWait is how long the first session waits while the worker checks that it can't read a private store.
// With a bucket or a stuck mount, the check can take longer; it then continues in the background.
const privateCheckWait = time.Second

var errReadsPrivate = errors.New("this worker can read the coordinator's private store")

// privateStore holds the state of checkPrivate, which verifies that the worker can't read a private store. That
// check only finds mistakes in a cluster's setup, because a hostile worker can lie.
type privateStore struct {
	probe    atomic.Value // the name of the probe object that was checked last
	readable atomic.Bool
}

// checkPrivate ends the session if the coordinator's store should be private but this worker can read it. The
// worker reports this in its next attach, and the coordinator then refuses the worker.
func (a *Agent) checkPrivate(ctx context.Context, r *workpb.Attached, probe string) error {
	if !r.GetStorePrivate() || probe == "" {
		return nil
	}
	before := a.private.probe.Swap(probe)
	if before == probe {
		return nil
	}
	wait, done := context.WithTimeout(ctx, privateCheckWait)
	go func() {
		defer done()
		if a.canRead(r.GetStore(), probe) {
			a.private.readable.Store(true)
			a.post(a.disconnect)
		}
	}()
	if before == nil { // wait only for the first check, so that a failover isn't delayed
		<-wait.Done()
	}
	if a.private.readable.Load() {
		return errReadsPrivate
	}
	return nil
}

// canRead reports whether the worker can read the probe, a test object in the coordinator's store. If the store is
// a folder, canRead reads the file directly, because opening the folder as a store needs write access.
func (a *Agent) canRead(address, probe string) bool {
	if !location.IsURL(address) {
		content, err := os.ReadFile(filepath.Join(address, probe))
		return err == nil && string(content) == probe
	}
	if a.config.OpenStore == nil {
		return false
	}
	bucket, err := a.config.OpenStore(a.ctx, address)
	if err != nil {
		return false
	}
	defer bucket.Close()
	return checkProbe(a.ctx, bucket, probe) == nil
}
