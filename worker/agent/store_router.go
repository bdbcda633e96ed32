package agent

import (
	"context"
	"errors"
	"io"
	"iter"
	"sync/atomic"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// storeRouter is the worker's store.Store. It uses the coordinator's store directly if the worker can
// open it, and goes through the coordinator otherwise, or after direct access has failed.
type storeRouter struct {
	directStore       atomic.Pointer[remote.FallbackStore] // nil while calls go through the coordinator
	coordinatorStore  *remote.Client
	isStoreOffMachine atomic.Bool // the coordinator is on another machine, or its store is a bucket
	// isDirectAccessUnavailable means that calls go through the coordinator because direct access is disabled or the
	// check for it has failed. It is false while the first search for the store is still running.
	isDirectAccessUnavailable atomic.Bool
	// coordinatorNetworkPath is the network path to the coordinator. On a host of run --ssh, it leads to the user's
	// machine.
	coordinatorNetworkPath netwait.Destination

	// The agent's mutex guards the fields below.
	storesByAddress        map[string]store.Store // the stores that were opened directly
	storeProbeObjectName   string                 // from the current coordinator; see checkStoreHasProbeObject
	cancelDirectAccessLoop context.CancelFunc     // ends the retries of runDirectStoreAccessLoop
}

func (a *Agent) newStoreRouter() *storeRouter {
	router := &storeRouter{
		coordinatorNetworkPath: netwait.Coordinator,
		storesByAddress:        map[string]store.Store{},
		cancelDirectAccessLoop: func() {},
	}
	if a.config.DataRoots.Origin() != nil {
		router.coordinatorNetworkPath = netwait.SSHClient
	}
	router.coordinatorStore = remote.NewClient(a.tempFolder.Path(), a.dataConn)
	return router
}

// newDataConn returns the worker's data connection, which dials only when it is first used.
func (a *Agent) newDataConn() *remote.LeaderConn {
	conn := &remote.LeaderConn{Dial: a.config.DialLeader, OnTransferAbandoned: func(ctx context.Context, err error) {
		a.logger.Warn("a transfer was given up", "error", err)
		// Notify the attempt directly, because a decoder or the user's code could mistake the error for a bad record.
		_ = source.RecordRequestError(ctx, err)
	}}
	if conn.Dial == nil {
		conn.Dial = a.config.Dial
	}
	return conn
}

// connectStore routes store calls to a coordinator that has accepted the worker, and searches for direct access.
func (a *Agent) connectStore(coordinator string, isOffMachine bool, attached *workpb.Attached) {
	a.dataConn.StartSession(remote.Leader{Address: coordinator, LogName: string(attached.GetLogName()), Term: attached.GetTerm()})
	router := a.storeRouter
	if router == nil {
		return
	}
	isBucket := location.IsURL(attached.GetStoreAddress())
	isSSHHost := a.config.DataRoots.Origin() != nil
	router.isStoreOffMachine.Store(isOffMachine || isSSHHost || isBucket)
	a.startDirectStoreAccessLoop(attached, attached.GetStoreProbe())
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

// activeNetworkPath returns the network path that objects travel over. It is meaningful only if CrossesNetwork is true.
func (s *storeRouter) activeNetworkPath() netwait.Destination {
	if s.directStore.Load() != nil {
		return netwait.Store
	}
	return s.coordinatorNetworkPath
}

// Create makes an object.
func (s *storeRouter) Create(ctx context.Context, name string, content io.Reader) error {
	if s.CrossesNetwork() {
		stopWaiting := netwait.Begin(ctx, s.activeNetworkPath())
		defer stopWaiting()
	}
	err := s.activeStore().Create(ctx, name, content)
	if errors.Is(err, remote.ErrOutputLost) {
		// Notify the attempt directly, because the step that writes the output may replace the error with its own.
		return source.RecordRequestError(ctx, err)
	}
	return err
}

// Read returns a part of an object.
func (s *storeRouter) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if !s.CrossesNetwork() {
		return s.activeStore().Read(ctx, name, offset, length)
	}

	stopWaiting := netwait.Begin(ctx, s.activeNetworkPath())
	defer stopWaiting()
	object, err := s.activeStore().Read(ctx, name, offset, length)
	if err != nil {
		return nil, err
	}
	return netwait.NewMeteredReader(ctx, s.activeNetworkPath(), object), nil
}

// List lists objects. Without direct access, it can list only the folder of a bookmark or of a stream's state.
func (s *storeRouter) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return s.activeStore().List(ctx, prefix, after)
}

// Delete removes an object.
func (s *storeRouter) Delete(ctx context.Context, name string) error {
	return s.activeStore().Delete(ctx, name)
}

// Close closes all stores. The receiver may be nil.
func (s *storeRouter) Close() error {
	if s == nil {
		return nil
	}
	var errs []error
	for _, opened := range s.storesByAddress {
		errs = append(errs, opened.Close())
	}
	return errors.Join(errs...)
}
