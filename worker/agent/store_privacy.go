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

// A coordinator can declare its store private, which means that workers must reach it only through the coordinator,
// where their access is checked. To detect a setup that defeats this, a worker tries to read the coordinator's probe
// object, a test object in the store, and must fail. The check only finds mistakes, because a hostile worker can lie.

// privacyCheckWaitLimit is how long the first session waits while the worker checks that it can't read a private store.
// With a bucket or a stuck mount, the check can take longer; it then continues in the background.
const privacyCheckWaitLimit = time.Second

var errPrivateStoreReadable = errors.New("this worker can read the coordinator's private store")

// storePrivacyCheck holds the state of checkPrivateStoreUnreadable.
type storePrivacyCheck struct {
	lastCheckedProbeObject atomic.Value // the name of the probe object that was checked last
	canReadPrivateStore    atomic.Bool
}

// checkPrivateStoreUnreadable ends the session if the coordinator's store should be private but this worker can read
// it. The worker reports this in its next attach, and the coordinator then refuses the worker.
func (a *Agent) checkPrivateStoreUnreadable(ctx context.Context, attached *workpb.Attached, probe string) error {
	if !attached.GetIsStorePrivate() || probe == "" {
		return nil
	}
	previousProbe := a.storePrivacyCheck.lastCheckedProbeObject.Swap(probe)
	if previousProbe == probe {
		return nil
	}

	checkCtx, finishCheck := context.WithTimeout(ctx, privacyCheckWaitLimit)
	go func() {
		defer finishCheck()
		if a.canReadStoreProbeObject(attached.GetStoreAddress(), probe) {
			a.storePrivacyCheck.canReadPrivateStore.Store(true)
			a.runLocked(a.closeSessionConn)
		}
	}()
	if previousProbe == nil { // wait only for the first check, so that a failover isn't delayed
		<-checkCtx.Done()
	}

	if a.storePrivacyCheck.canReadPrivateStore.Load() {
		return errPrivateStoreReadable
	}
	return nil
}

// canReadStoreProbeObject reports whether the worker can read the probe object in the coordinator's store. If the store
// is a folder, canReadStoreProbeObject reads the file directly, because opening the folder as a store needs write
// access.
func (a *Agent) canReadStoreProbeObject(address, probe string) bool {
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
	return checkStoreHasProbeObject(a.ctx, bucket, probe) == nil
}
