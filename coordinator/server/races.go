package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/millrace/millrace/gossip"
	"github.com/millrace/millrace/store"
)

// The store elects the leader, so only one of two concurrent creates may succeed. One process can't
// test that alone, so each pair of coordinators tests it together.

// raceWithin is how long to wait for the other coordinator to join the test.
const raceWithin = time.Minute

// storeRaces tests the store together with each other coordinator.
type storeRaces struct {
	store  store.Store
	self   process
	logger *slog.Logger
	unfit  chan error // gets the error if the store fails the test
	work   sync.WaitGroup
	met    map[process]bool
}

func newStoreRaces(s *Server) *storeRaces {
	return &storeRaces{store: s.store, self: s.self, logger: s.config.Logger, unfit: make(chan error, 1), met: make(map[process]bool)}
}

// meet starts the test with a coordinator that gossip reports for the first time.
func (r *storeRaces) meet(ctx context.Context, m gossip.Member) {
	other := process{m.Name, m.Incarnation}
	if m.Role != gossip.Coordinator || m.Opinion != gossip.Alive || r.met[other] {
		return
	}
	r.met[other] = true
	r.work.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, raceWithin)
		defer cancel()
		err := store.Race(ctx, r.store, r.self.pair(other))
		switch {
		case errors.Is(err, store.ErrUnfit) && other.incarnation < r.self.incarnation:
			select {
			case r.unfit <- fmt.Errorf("another coordinator, %s, uses the same store: %w", m.Name, err):
			default: // one error is enough to stop
			}
		case errors.Is(err, context.DeadlineExceeded):
			r.logger.Warn("another coordinator of this fleet seems to use a different store: unless it has just stopped, jobs and "+
				"workers are split between the two; stop one of them, or give both the same --store", "name", m.Name, "addresses", m.Addresses)
		case err != nil && ctx.Err() == nil:
			r.logger.Error("the store was tested together with another coordinator", "name", m.Name, "error", err)
		}
	})
}

// pair returns a name for the test that is the same in both processes.
func (p process) pair(q process) string {
	return fmt.Sprintf("%d-%d", min(p.incarnation, q.incarnation), max(p.incarnation, q.incarnation))
}

// run returns when the context ends or the store fails a test.
func (r *storeRaces) run(ctx context.Context) error {
	defer r.work.Wait()
	select {
	case err := <-r.unfit:
		return err
	case <-ctx.Done():
		return nil
	}
}
