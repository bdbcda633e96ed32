package agent

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// storeRouter is the worker's store.Store. It uses the coordinator's store directly if the worker can
// open it, and goes through the coordinator otherwise, or after direct access has failed.
type storeRouter struct {
	directStore       atomic.Pointer[remote.Fallback] // nil while calls go through the coordinator
	coordinatorStore  *remote.Client
	dataLink          *remote.Link // carries the calls of coordinatorStore, and the streams that the coordinator relays
	isStoreOffMachine atomic.Bool  // the coordinator is on another machine, or its store is a bucket
	// isDirectUnavailable means that calls go through the coordinator because direct access is disabled or its probe
	// has failed. It is false while the first search for the store is still running.
	isDirectUnavailable atomic.Bool
	// coordinatorLinkKind is the network link to the coordinator. On a host of run --ssh, it leads to the user's
	// machine.
	coordinatorLinkKind linkwait.Link

	// The agent's mutex guards the fields below.
	storesByAddress   map[string]store.Store // the stores that were opened directly
	probeObjectName   string                 // the name of the current coordinator's probe; see checkStoreHasProbe
	cancelStoreSearch context.CancelFunc     // ends the retries of runStoreSearch
}

func (a *Agent) newStoreRouter() *storeRouter {
	router := &storeRouter{
		coordinatorLinkKind: linkwait.Coordinator,
		storesByAddress:     map[string]store.Store{},
		cancelStoreSearch:   func() {},
	}
	if a.config.DataRoots.Origin() != nil {
		router.coordinatorLinkKind = linkwait.Origin
	}

	router.dataLink = &remote.Link{Dial: a.config.DialLeader, GaveUp: func(ctx context.Context, err error) {
		a.log.Warn("a transfer was given up", "error", err)
		// Notify the attempt directly, because a decoder or the user's code could mistake the error for a bad record.
		_ = source.ReportFailure(ctx, err)
	}}
	if router.dataLink.Dial == nil {
		router.dataLink.Dial = a.config.Dial
	}
	router.coordinatorStore = remote.New(a.tempFolder.Path(), router.dataLink)
	return router
}

// connectStore routes store calls to a coordinator that has accepted the worker, and starts the search for direct
// access.
func (a *Agent) connectStore(coordinator string, isOffMachine bool, attached *workpb.Attached) {
	if a.storeRouter == nil {
		return
	}
	router := a.storeRouter
	router.dataLink.Attach(remote.Leader{Address: coordinator, Log: string(attached.GetLogName()), Term: attached.GetTerm()})
	isBucket := location.IsURL(attached.GetStoreAddress())
	isSSHHost := a.config.DataRoots.Origin() != nil
	router.isStoreOffMachine.Store(isOffMachine || isSSHHost || isBucket)
	a.startStoreSearch(attached, attached.GetStoreProbe())
}

// startStoreSearch starts looking for the probe with the given name. It does nothing if
// the worker has already found that probe. The name is empty until the coordinator has created the object.
func (a *Agent) startStoreSearch(attached *workpb.Attached, probe string) {
	router := a.storeRouter
	if router == nil {
		return
	}
	if router.probeObjectName == probe && router.directStore.Load() != nil {
		return
	}

	router.probeObjectName = probe
	router.directStore.Store(nil)
	router.cancelStoreSearch()
	if a.config.OpenStore == nil || attached.GetIsStorePrivate() {
		router.isDirectUnavailable.Store(true)
		return
	}
	if probe == "" {
		return
	}

	searchCtx, cancel := context.WithCancel(a.ctx)
	router.cancelStoreSearch = cancel
	address := attached.GetStoreAddress()
	go a.runStoreSearch(searchCtx, address, probe, router.storesByAddress[address])
}

// isPeerOnOtherMachine reports whether a connection leaves this machine.
func isPeerOnOtherMachine(p *peer.Peer) bool {
	to, _ := p.Addr.(*net.TCPAddr)
	from, _ := p.LocalAddr.(*net.TCPAddr)
	if to == nil || from == nil {
		return p.Addr.Network() == "ssh"
	}
	return !to.IP.IsLoopback() && !to.IP.Equal(from.IP)
}

// storeSearchInterval is the pause between two tries to access the store directly.
const storeSearchInterval = time.Minute

// runStoreSearch tries to access the coordinator's store directly, whenever the worker lacks direct access, until
// searchCtx ends. opened is the store if an earlier search has opened it, and otherwise nil. The agent doesn't wait for
// runStoreSearch at exit, because a file system may hang.
func (a *Agent) runStoreSearch(searchCtx context.Context, address, probe string, opened store.Store) {
	isFirstTry := true
	// checkDirectAccess opens the store if necessary. The store stays open for later tries, even if a check fails.
	checkDirectAccess := func() (err error) {
		if err := checkFolderHasProbe(address, probe); err != nil {
			return err
		}
		if isFirstTry && a.isInDataRoot(address) {
			a.log.Warn("the coordinator's store is in a data folder, where every job can read the results of other jobs: move it", "store", address)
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
		if err := checkStoreHasProbe(a.ctx, opened, probe); err != nil {
			return err
		}
		return checkStoreWritable(a.ctx, opened, probe+"-"+a.config.Name)
	}

	logLevel := slog.LevelInfo
	for {
		if err := checkDirectAccess(); err != nil {
			a.storeRouter.isDirectUnavailable.Store(true)
			a.log.Log(a.ctx, logLevel, "outputs go through the coordinator", "store", address, "reason", err)
		} else {
			a.useDirectStoreUntilFailure(searchCtx, opened)
		}
		isFirstTry = false
		logLevel = slog.LevelDebug

		select {
		case <-time.After(storeSearchInterval):
		case <-searchCtx.Done():
			return
		}
	}
}

// useDirectStoreUntilFailure switches the worker to direct access, and returns when a call has failed or the search
// ends. After a failure, new calls go through the coordinator.
func (a *Agent) useDirectStoreUntilFailure(searchCtx context.Context, opened store.Store) {
	directCtx, stop := context.WithCancel(searchCtx)
	defer stop()
	direct := &remote.Fallback{Direct: opened, Relay: a.storeRouter.coordinatorStore}
	direct.OnFault = func(err error) {
		if wasInUse := a.storeRouter.directStore.CompareAndSwap(direct, nil); wasInUse {
			a.log.Warn("direct access to the store has failed, so outputs go through the coordinator", "error", err)
		}
		stop()
	}

	a.runLocked(func() {
		if searchCtx.Err() == nil {
			a.storeRouter.directStore.Store(direct)
			a.storeRouter.isDirectUnavailable.Store(false)
			a.log.Debug("outputs go directly to the store")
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

// checkStoreWritable checks that the worker can write to a store, by creating and deleting an object. Some workers have
// read-only access.
func checkStoreWritable(ctx context.Context, s store.Store, name string) error {
	if err := s.Create(ctx, name, strings.NewReader(name)); err != nil && !errors.Is(err, store.ErrExists) {
		return err
	}
	return s.Delete(ctx, name)
}

// checkFolderHasProbe returns an error if a store's folder lacks the coordinator's probe object. The check comes before
// the store is opened, because opening it would write into the wrong folder.
func checkFolderHasProbe(address, probe string) error {
	switch {
	case location.IsURL(address):
		return nil
	case !filepath.IsAbs(address):
		return fmt.Errorf("%q is valid only on the coordinator's machine", address)
	}
	_, err := os.Stat(filepath.Join(address, probe))
	return err
}

// maxProbeBytes limits the size of a probe, in bytes.
const maxProbeBytes = 1 << 10

// checkStoreHasProbe checks that a store has the coordinator's probe. A probe is a test object whose content is its own
// name.
func checkStoreHasProbe(ctx context.Context, s store.Store, probe string) error {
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

// activeStore returns the store that new calls should use.
func (s *storeRouter) activeStore() store.Store {
	if direct := s.directStore.Load(); direct != nil {
		return direct
	}
	return s.coordinatorStore
}

// CrossesNetwork reports whether objects leave this machine. This is always true if the coordinator is on another
// machine, because even a folder that looks local must then be on a shared file system.
func (s *storeRouter) CrossesNetwork() bool {
	return s.isStoreOffMachine.Load() || store.CrossesNetwork(s.activeStore())
}

// activeLinkKind returns the network link that objects travel over. It is meaningful only if CrossesNetwork is true.
func (s *storeRouter) activeLinkKind() linkwait.Link {
	if s.directStore.Load() != nil {
		return linkwait.Store
	}
	return s.coordinatorLinkKind
}

// Create makes an object.
func (s *storeRouter) Create(ctx context.Context, name string, content io.Reader) error {
	if s.CrossesNetwork() {
		stopWaiting := linkwait.On(ctx, s.activeLinkKind())
		defer stopWaiting()
	}
	err := s.activeStore().Create(ctx, name, content)
	if errors.Is(err, remote.ErrOutputLost) {
		// Notify the attempt directly, because the step that writes the output may replace the error with its own.
		return source.ReportFailure(ctx, err)
	}
	return err
}

// Read returns a part of an object.
func (s *storeRouter) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if !s.CrossesNetwork() {
		return s.activeStore().Read(ctx, name, offset, length)
	}

	stopWaiting := linkwait.On(ctx, s.activeLinkKind())
	defer stopWaiting()
	object, err := s.activeStore().Read(ctx, name, offset, length)
	if err != nil {
		return nil, err
	}
	return linkwait.Reader(ctx, s.activeLinkKind(), object), nil
}

// List lists objects. Without direct access, it can list only the folder of a bookmark.
func (s *storeRouter) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return s.activeStore().List(ctx, prefix, after)
}

// Delete removes an object.
func (s *storeRouter) Delete(ctx context.Context, name string) error {
	return s.activeStore().Delete(ctx, name)
}

// Close closes all stores and the connection. The receiver may be nil.
func (s *storeRouter) Close() error {
	if s == nil {
		return nil
	}
	var errs []error
	for _, opened := range s.storesByAddress {
		errs = append(errs, opened.Close())
	}
	s.dataLink.Close()
	return errors.Join(errs...)
}
