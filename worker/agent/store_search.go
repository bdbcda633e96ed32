package agent

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sleep"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// The address of the coordinator's store may mean something else on a worker: the same path can be a shared mount on
// one machine and an unrelated folder on another. The coordinator therefore writes a probe object, whose content
// is its own name. A worker uses the store directly only after it has read that object and written an object of its
// own. Until then, and again after a direct call has failed, the storeRouter sends all calls through the coordinator.

// startDirectStoreAccessLoop starts looking for the probe object with the given name. It does nothing if the worker has
// already found that object. The name is empty until the coordinator has created the object.
func (a *Agent) startDirectStoreAccessLoop(attached *workpb.Attached, probe string) {
	router := a.storeRouter
	if router == nil {
		return
	}
	if router.storeProbeObjectName == probe && router.directStore.Load() != nil {
		return
	}

	router.storeProbeObjectName = probe
	router.directStore.Store(nil)
	router.cancelDirectAccessLoop()
	if a.config.OpenStore == nil || attached.GetIsStorePrivate() {
		router.isDirectAccessUnavailable.Store(true)
		return
	}
	if probe == "" {
		return
	}

	searchCtx, cancel := context.WithCancel(a.ctx)
	router.cancelDirectAccessLoop = cancel
	address := attached.GetStoreAddress()
	go a.runDirectStoreAccessLoop(searchCtx, address, probe, router.storesByAddress[address])
}

// storeSearchInterval is the pause between two tries to access the store directly.
const storeSearchInterval = time.Minute

// runDirectStoreAccessLoop tries to access the coordinator's store directly, whenever the worker lacks direct access,
// until searchCtx ends. opened is the store if an earlier search has opened it, and otherwise nil. The agent doesn't
// wait for runDirectStoreAccessLoop at exit, because a file system may hang.
func (a *Agent) runDirectStoreAccessLoop(searchCtx context.Context, address, probe string, opened store.Store) {
	isFirstTry := true
	// checkDirectAccess opens the store if necessary. The store stays open for later tries, even if a check fails.
	checkDirectAccess := func() (err error) {
		if err := checkFolderHasProbeObject(address, probe); err != nil {
			return err
		}
		if isFirstTry && a.isInDataRoot(address) {
			a.logger.Warn("the coordinator's store is in a data folder, where every job can read the results of other jobs: move it", "store", address)
		}
		if opened == nil {
			opened, err = a.config.OpenStore(a.ctx, address)
			if opened != nil {
				a.runLocked(func() { a.storeRouter.storesByAddress[address] = opened })
			}
			if err != nil {
				return err
			}
		}
		if err := checkStoreHasProbeObject(a.ctx, opened, probe); err != nil {
			return err
		}
		return checkStoreWritable(a.ctx, opened, probe+"-"+a.config.Name)
	}

	logLevel := slog.LevelInfo
	for {
		if err := checkDirectAccess(); err != nil {
			a.storeRouter.isDirectAccessUnavailable.Store(true)
			a.logger.Log(a.ctx, logLevel, "outputs go through the coordinator", "store", address, "reason", err)
		} else {
			a.useDirectStoreUntilFailure(searchCtx, opened)
		}
		isFirstTry = false
		logLevel = slog.LevelDebug

		if err := sleep.For(searchCtx, storeSearchInterval); err != nil {
			return
		}
	}
}

// useDirectStoreUntilFailure switches the worker to direct access, and returns when a call has failed or the search
// ends. After a failure, new calls go through the coordinator.
func (a *Agent) useDirectStoreUntilFailure(searchCtx context.Context, opened store.Store) {
	directCtx, stop := context.WithCancel(searchCtx)
	defer stop()
	direct := &remote.FallbackStore{Direct: opened, ViaCoordinator: a.storeRouter.coordinatorStore}
	direct.OnDirectFailure = func(err error) {
		if wasInUse := a.storeRouter.directStore.CompareAndSwap(direct, nil); wasInUse {
			a.logger.Warn("direct access to the store has failed, so outputs go through the coordinator", "error", err)
		}
		stop()
	}

	a.runLocked(func() {
		if searchCtx.Err() == nil {
			a.storeRouter.directStore.Store(direct)
			a.storeRouter.isDirectAccessUnavailable.Store(false)
			a.logger.Debug("outputs go directly to the store")
		}
	})
	<-directCtx.Done()
}

// isInDataRoot reports whether a store's folder lies in a data root, where jobs can read its objects as files.
func (a *Agent) isInDataRoot(address string) bool {
	if a.config.DataRoots == nil || location.IsURL(address) {
		return false
	}
	_, err := a.config.DataRoots.Real(address)
	return err == nil
}

// checkFolderHasProbeObject returns an error if a store's folder lacks the coordinator's probe object. The check comes
// before the store is opened, because opening it would write into the wrong folder.
func checkFolderHasProbeObject(address, probe string) error {
	switch {
	case location.IsURL(address):
		return nil
	case !filepath.IsAbs(address):
		return fmt.Errorf("%q is valid only on the coordinator's machine", address)
	}
	_, err := os.Stat(filepath.Join(address, probe))
	return err
}

// maxProbeBytes limits the size of a probe object, in bytes.
const maxProbeBytes = 1 << 10

func checkStoreHasProbeObject(ctx context.Context, s store.Store, probe string) error {
	object, err := s.Read(ctx, probe, 0, maxProbeBytes)
	if err != nil {
		return err
	}
	defer object.Close()

	content, err := io.ReadAll(object)
	if err != nil {
		return err
	}
	if string(content) != probe {
		return fmt.Errorf("%s differs from what the coordinator wrote", probe)
	}
	return nil
}

// checkStoreWritable checks that the worker can write to a store, by creating and deleting an object. Some workers have
// read-only access.
func checkStoreWritable(ctx context.Context, s store.Store, name string) error {
	if err := s.Create(ctx, name, strings.NewReader(name)); err != nil && !errors.Is(err, store.ErrExists) {
		return err
	}
	return s.Delete(ctx, name)
}
