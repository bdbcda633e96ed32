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

// Which of several coordinators leads is decided by the store, if that excludes
// others. One process alone can't test that: so each two that meet do it together.

// raceWithin is how long another coordinator may take to come to the store.
const raceWithin = time.Minute

// storeRaces are the other coordinators of the fleet.
type storeRaces struct {
	store  store.Store
	self   process
	logger *slog.Logger
	unfit  chan error // holds why this coordinator must end
	work   sync.WaitGroup
	met    map[process]bool
}

func newStoreRaces(s *Server) *storeRaces {
	return &storeRaces{store: s.store, self: s.self, logger: s.config.Logger, unfit: make(chan error, 1), met: make(map[process]bool)}
}

// meet tests the store together with a coordinator that is new.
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
			r.unfit <- fmt.Errorf("another coordinator, %s, uses the same store: %w", m.Name, err)
		case errors.Is(err, context.DeadlineExceeded):
			r.logger.Warn("another coordinator of this fleet seems to use a different store: unless it has just stopped, jobs and "+
				"workers are split between the two; stop one of them, or give both the same --store", "name", m.Name, "addresses", m.Addresses)
		case err != nil && ctx.Err() == nil:
			r.logger.Error("the store was tested together with another coordinator", "name", m.Name, "error", err)
		}
	})
}

// pair is the name of what two processes do together.
func (p process) pair(q process) string {
	return fmt.Sprintf("%d-%d", min(p.incarnation, q.incarnation), max(p.incarnation, q.incarnation))
}

// run returns when the context ends, or this coordinator must.
func (r *storeRaces) run(ctx context.Context) error {
	defer r.work.Wait()
	select {
	case err := <-r.unfit:
		return err
	case <-ctx.Done():
		return nil
	}
}
