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

// access is the worker's store.Store. It uses the coordinator's store directly if the worker can
// open it, and goes through the coordinator otherwise, or after direct access has failed.
type access struct {
	direct  atomic.Pointer[remote.Fallback] // nil while calls go through the coordinator
	remote  *remote.Client
	data    *remote.Link // carries the calls of remote, and the streams that the coordinator relays
	distant atomic.Bool  // the coordinator is on another machine, or its store is a bucket
	// indirect means that calls go through the coordinator because direct access is disabled or its probe has failed. It is
	// false while the first search for the store is still running.
	indirect atomic.Bool
	// toCoordinator is the network link to the coordinator. On a host of run --ssh, it leads to the user's
	// machine.
	toCoordinator linkwait.Link

	// The agent's mutex guards the fields below.
	opened     map[string]store.Store // the stores that were opened directly, by address
	probe      string                 // the name of the current coordinator's probe; see checkProbe
	stopSearch context.CancelFunc     // ends the retries of findStore
}

func (a *Agent) newAccess() *access {
	s := &access{toCoordinator: linkwait.Coordinator, opened: map[string]store.Store{}, stopSearch: func() {}}
	s.data = &remote.Link{Dial: a.config.DialLeader, GaveUp: func(ctx context.Context, err error) {
		a.log.Warn("a transfer was given up", "error", err)
		// Tell the attempt directly, because a decoder or the user's code could mistake the error for a bad record.
		_ = source.ReportFailure(ctx, err)
	}}
	if s.data.Dial == nil {
		s.data.Dial = a.config.Dial
	}
	s.remote = remote.New(a.temp.Path(), s.data)
	if a.config.Roots.Origin() != nil {
		s.toCoordinator = linkwait.Origin
	}
	return s
}

// connectStore connects to the store of a coordinator that has accepted the worker. At first, all store calls go
// through the coordinator. They become direct once findStore has read the coordinator's probe, a test object that
// identifies the store.
func (a *Agent) connectStore(coordinator string, distant bool, r *workpb.Attached) {
	if a.access == nil {
		return
	}
	s := a.access
	s.data.Attach(remote.Leader{Address: coordinator, Log: string(r.GetLog()), Term: r.GetTerm()})
	s.distant.Store(distant || a.config.Roots.Origin() != nil || location.IsURL(r.GetStore()))
	a.useProbe(r, r.GetStoreProbe())
}

// useProbe starts looking for a coordinator's probe, the test object that identifies its store. It does nothing if
// the worker has already found that probe. The name is empty until the coordinator has created the object.
func (a *Agent) useProbe(r *workpb.Attached, probe string) {
	s := a.access
	if s == nil || s.probe == probe && s.direct.Load() != nil {
		return
	}
	s.probe = probe
	s.direct.Store(nil)
	s.stopSearch()
	if a.config.OpenStore == nil || r.GetStorePrivate() {
		s.indirect.Store(true)
	} else if probe != "" {
		var search context.Context
		search, s.stopSearch = context.WithCancel(a.ctx)
		go a.findStore(search, r.GetStore(), s.probe, s.opened[r.GetStore()])
	}
}

// onAnotherMachine reports whether a connection leaves this machine.
func onAnotherMachine(p *peer.Peer) bool {
	to, _ := p.Addr.(*net.TCPAddr)
	from, _ := p.LocalAddr.(*net.TCPAddr)
	if to == nil || from == nil {
		return p.Addr.Network() == "ssh"
	}
	return !to.IP.IsLoopback() && !to.IP.Equal(from.IP)
}

// findStore tries once a minute to access the coordinator's store directly, whenever the worker lacks direct
// access, until the context search ends. The agent doesn't wait for findStore at exit, because a file system may hang.
func (a *Agent) findStore(search context.Context, address, probe string, opened store.Store) {
	for level := slog.LevelInfo; ; level = slog.LevelDebug {
		err := checkFolder(address, probe)
		if err == nil && level == slog.LevelInfo && a.inDataRoot(address) {
			a.log.Warn("the coordinator's store is in a data folder, where every job can read the results of other jobs: move it", "store", address)
		}
		if err == nil && opened == nil {
			opened, err = a.config.OpenStore(a.ctx, address)
			if opened != nil {
				a.post(func() { a.access.opened[address] = opened })
			}
		}
		if err == nil {
			err = checkProbe(a.ctx, opened, probe)
		}
		if err == nil {
			err = checkWritable(a.ctx, opened, probe+"-"+a.config.Name)
		}
		if err == nil {
			a.useDirectUntilFault(search, opened)
		} else {
			a.access.indirect.Store(true)
			a.log.Log(a.ctx, level, "outputs go through the coordinator", "store", address, "reason", err)
		}
		select {
		case <-time.After(time.Minute):
		case <-search.Done():
			return
		}
	}
}

// useDirectUntilFault switches the worker to direct access, and returns when a call has failed or the search ends.
// After a failure, new calls go through the coordinator.
func (a *Agent) useDirectUntilFault(search context.Context, opened store.Store) {
	working, stop := context.WithCancel(search)
	defer stop()
	direct := &remote.Fallback{Direct: opened, Relay: a.access.remote}
	direct.OnFault = func(err error) {
		if wasInUse := a.access.direct.CompareAndSwap(direct, nil); wasInUse {
			a.log.Warn("direct access to the store has failed, so outputs go through the coordinator", "error", err)
		}
		stop()
	}

	a.post(func() {
		if search.Err() == nil {
			a.access.direct.Store(direct)
			a.access.indirect.Store(false)
			a.log.Debug("outputs go directly to the store")
		}
	})
	<-working.Done()
}

// inDataRoot reports whether a store's folder lies in a data root, where jobs can read its objects as files.
func (a *Agent) inDataRoot(address string) bool {
	if a.config.Roots == nil || location.IsURL(address) {
		return false
	}
	_, err := a.config.Roots.Real(address)
	return err == nil
}

// checkWritable checks that the worker can write to a store, by creating and deleting an object. Some workers have
// read-only access.
func checkWritable(ctx context.Context, in store.Store, name string) error {
	if err := in.Create(ctx, name, strings.NewReader(name)); err != nil && !errors.Is(err, store.ErrExists) {
		return err
	}
	return in.Delete(ctx, name)
}

// checkFolder returns an error if a store's folder lacks the coordinator's probe object. The check comes before
// the store is opened, because opening it would write into the wrong folder.
func checkFolder(address, probe string) error {
	switch {
	case location.IsURL(address):
		return nil
	case !filepath.IsAbs(address):
		return fmt.Errorf("%q is valid only on the coordinator's machine", address)
	}
	_, err := os.Stat(filepath.Join(address, probe))
	return err
}

// maxProbe limits the size of a probe, in bytes.
const maxProbe = 1 << 10

// checkProbe checks that a store has the coordinator's probe. A probe is a test object whose content is its own
// name.
func checkProbe(ctx context.Context, in store.Store, probe string) error {
	object, err := in.Read(ctx, probe, 0, maxProbe)
	if err != nil {
		return err
	}
	defer object.Close()
	content, err := io.ReadAll(object)
	if err == nil && string(content) != probe {
		err = fmt.Errorf("%s differs from what the coordinator wrote", probe)
	}
	return err
}

func (s *access) current() store.Store {
	if direct := s.direct.Load(); direct != nil {
		return direct
	}
	return s.remote
}

// CrossesNetwork reports whether objects leave this machine. This is always true if the coordinator is on another
// machine, because even a folder that looks local must then be on a shared file system.
func (s *access) CrossesNetwork() bool { return s.distant.Load() || store.CrossesNetwork(s.current()) }

// link returns the network link that objects travel over. It is meaningful only if CrossesNetwork is true.
func (s *access) link() linkwait.Link {
	if s.direct.Load() != nil {
		return linkwait.Store
	}
	return s.toCoordinator
}

// Create makes an object.
func (s *access) Create(ctx context.Context, name string, content io.Reader) error {
	if s.CrossesNetwork() {
		defer linkwait.On(ctx, s.link())()
	}
	err := s.current().Create(ctx, name, content)
	if errors.Is(err, remote.ErrOutputLost) {
		// Tell the attempt directly, because the step that writes the output may replace the error with its own.
		return source.ReportFailure(ctx, err)
	}
	return err
}

// Read returns a part of an object.
func (s *access) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if !s.CrossesNetwork() {
		return s.current().Read(ctx, name, offset, length)
	}
	defer linkwait.On(ctx, s.link())()
	object, err := s.current().Read(ctx, name, offset, length)
	if err != nil {
		return nil, err
	}
	return linkwait.Reader(ctx, s.link(), object), nil
}

// List lists objects. Without direct access, it can list only the folder of a bookmark.
func (s *access) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return s.current().List(ctx, prefix, after)
}

// Delete removes an object.
func (s *access) Delete(ctx context.Context, name string) error { return s.current().Delete(ctx, name) }

// Close closes all stores and the connection. The receiver may be nil.
func (s *access) Close() error {
	if s == nil {
		return nil
	}
	var faults []error
	for _, opened := range s.opened {
		faults = append(faults, opened.Close())
	}
	s.data.Close()
	return errors.Join(faults...)
}
