package agent

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/remote"
)

// access is the worker's way to the coordinator's store: by itself, where it sees the
// same one, and else through the coordinator. It is a store.Store.
type access struct {
	direct atomic.Pointer[store.Store] // nil while it goes through the coordinator
	remote *remote.Client

	// The agent's goroutine alone uses these.
	conn   Conn                   // of remote, apart from the session's, so that renewals never wait
	opened map[string]store.Store // by address
	probe  string                 // what was looked for last
	again  *time.Timer            // until it is looked for again
}

func newAccess(temp string) *access {
	return &access{remote: remote.New(temp), opened: map[string]store.Store{}}
}

// reach finds the way to the store of the coordinator that has taken the worker. Until its
// probe is found here, which is no proof for another coordinator's, everything goes through
// the coordinator.
func (a *Agent) reach(coordinator string, r *pb.Attached) {
	if a.access == nil {
		return
	}
	conn, err := a.config.Dial(coordinator)
	if err != nil {
		a.log.Warn("no connection for outputs", "coordinator", coordinator, "error", err)
		return
	}
	s := a.access
	s.remote.Use(conn)
	if s.conn != nil {
		s.conn.Close() // what it says of calls that end they say themselves, and are made again
	}
	s.conn = conn
	if s.probe == r.GetStoreProbe() && s.direct.Load() != nil {
		return
	}
	s.probe = r.GetStoreProbe()
	s.direct.Store(nil)
	if a.config.OpenStore != nil && r.GetStore() != "" && !r.GetStorePrivate() {
		go a.look(r.GetStore(), s.probe, s.opened[r.GetStore()], slog.LevelInfo)
	}
}

// look looks for the coordinator's store here. Nobody waits for it at the end: on a file
// system that hangs it never does.
func (a *Agent) look(address, probe string, opened store.Store, tells slog.Level) {
	err := visible(address, probe)
	if err == nil && tells == slog.LevelInfo && a.serves(address) {
		a.log.Warn("the coordinator's store is in a data folder, where every job can read the results of other jobs: move it", "store", address)
	}
	if err == nil && opened == nil {
		opened, err = a.config.OpenStore(a.ctx, address)
	}
	if err == nil {
		err = find(a.ctx, opened, probe)
	}
	if err == nil {
		err = try(a.ctx, opened, probe+"-"+a.config.Name)
	}
	a.knock(func() {
		if opened != nil {
			a.access.opened[address] = opened
		}
		if err != nil {
			a.log.Log(a.ctx, tells, "outputs go through the coordinator", "store", address, "reason", err)
			if a.access.again != nil {
				a.access.again.Stop()
			}
			a.access.again = time.AfterFunc(lookAgain, func() { a.lookAgain(address, probe) })
		} else if a.access.probe == probe {
			a.access.direct.Store(&opened)
		}
	})
}

// serves says whether jobs can read a store as files.
func (a *Agent) serves(address string) bool {
	if a.config.Roots == nil || strings.Contains(address, "://") {
		return false
	}
	_, err := a.config.Roots.Real(address)
	return err == nil
}

// lookAgain is after how long a store is looked for again.
const lookAgain = time.Minute

// lookAgain looks for a store that was not to be used, if it still is the coordinator's.
func (a *Agent) lookAgain(address, probe string) {
	if a.ctx.Err() != nil {
		return
	}
	a.knock(func() {
		if s := a.access; s.probe == probe && s.direct.Load() == nil {
			go a.look(address, probe, s.opened[address], slog.LevelDebug)
		}
	})
}

// try says whether one may write to a store: many may only read.
func try(ctx context.Context, in store.Store, name string) error {
	if err := in.Create(ctx, name, strings.NewReader(name)); err != nil && !errors.Is(err, store.ErrExists) {
		return err
	}
	return in.Delete(ctx, name)
}

// visible refuses a folder that is not here, or is another one: to open a store there
// would write into it.
func visible(address, probe string) error {
	switch {
	case strings.Contains(address, "://"):
		return nil
	case !filepath.IsAbs(address):
		return fmt.Errorf("%q is valid only on the coordinator's machine", address)
	}
	_, err := os.Stat(filepath.Join(address, probe))
	return err
}

// maxProbe is how long a probe may be, in bytes.
const maxProbe = 1 << 10

// find says whether a store has a probe: an object whose content is its name.
func find(ctx context.Context, in store.Store, probe string) error {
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

func (s *access) now() store.Store {
	if direct := s.direct.Load(); direct != nil {
		return *direct
	}
	return s.remote
}

// Path is where an object lies as a file; empty where the store is no folder that is seen.
func (s *access) Path(name string) string {
	if folder, ok := s.now().(*store.Folder); ok {
		return folder.Path(name)
	}
	return ""
}

// Create makes an object.
func (s *access) Create(ctx context.Context, name string, content io.Reader) error {
	return s.now().Create(ctx, name, content)
}

// Read returns a part of an object.
func (s *access) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	return s.now().Read(ctx, name, offset, length)
}

// List returns objects, where the store is seen.
func (s *access) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return s.now().List(ctx, prefix, after)
}

// Delete removes an object.
func (s *access) Delete(ctx context.Context, name string) error { return s.now().Delete(ctx, name) }

// Close lets go of every way; nil has none.
func (s *access) Close() error {
	if s == nil {
		return nil
	}
	var faults []error
	for _, opened := range s.opened {
		faults = append(faults, opened.Close())
	}
	if s.conn != nil {
		faults = append(faults, s.conn.Close())
	}
	return errors.Join(faults...)
}
