package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/millrace/millrace/internal/gossip"
	"github.com/millrace/millrace/internal/store"
)

// The store elects the leader, so only one of two concurrent creates may succeed. One process can't
// test that alone, so each pair of coordinators tests it together.

// raceWithin is how long to wait for the other coordinator to join the test.
const raceWithin = time.Minute

// raceStore tests the store together with another coordinator. If the store fails the test, the
// younger process gets the error, and must stop.
func (s *Server) raceStore(ctx context.Context, other gossip.Member) error {
	ctx, cancel := context.WithTimeout(ctx, raceWithin)
	defer cancel()
	own := s.self.incarnation
	err := store.Race(ctx, s.store, fmt.Sprintf("%d-%d", min(own, other.Incarnation), max(own, other.Incarnation))) // the same name in both
	switch {
	case errors.Is(err, store.ErrUnfit) && other.Incarnation < own:
		return fmt.Errorf("another coordinator, %s, uses the same store: %w", other.Name, err)
	case errors.Is(err, context.DeadlineExceeded):
		s.config.Logger.Warn("another coordinator of this fleet seems to use a different store: unless it has just stopped, jobs and "+
			"workers are split between the two; stop one of them, or give both the same --store", "name", other.Name, "addresses", other.Addresses)
	case err != nil && ctx.Err() == nil:
		s.config.Logger.Error("the store was tested together with another coordinator", "name", other.Name, "error", err)
	}
	return nil
}
