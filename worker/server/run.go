package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/worker/agent"
)

const (
	// gossipLeaveTimeout is the timeout for announcing through gossip that the worker leaves.
	gossipLeaveTimeout = time.Second
	// maintenanceInterval is the time between two rounds of runMaintenanceLoop.
	maintenanceInterval = 10 * time.Second
)

// errWorkerLeft is logged as the cause when the worker stops without an error.
var errWorkerLeft = errors.New("the worker has left")

// Run runs the worker, and may be called once. It returns nil after a drain, and an error if a
// coordinator refuses the worker permanently. If ctx ends, Run stops everything at once and returns
// the context's cause.
func (s *Server) Run(parent context.Context) error {
	ctx, stop := context.WithCancelCause(parent)
	defer stop(nil)

	// Gossip and maintenance outlive ctx, so that they keep running until the agent has stopped.
	background, stopBackground := context.WithCancel(context.WithoutCancel(ctx))
	defer stopBackground()
	leaveGossip := s.runGossip(background, stop)
	var tasks sync.WaitGroup
	tasks.Go(func() { s.runMaintenanceLoop(background) })
	s.config.Logger.Info("worker starts", "worker", s.config.Name, "incarnation", s.incarnation, "gossip", s.GossipAddr(),
		"slots", s.config.Slots, "tls", s.certReloader != nil, "version", s.config.versionAndBuild())
	tasks.Go(func() { s.dataRoots.CheckBucketAccess(background, s.warnUnlistableRoot) })

	err := s.agent.Run(ctx)
	if errors.Is(err, agent.ErrNoCoordinator) && !s.config.Tunneled {
		tried := append(s.coordinatorFinder.candidateAddresses(), "gossip at "+strings.Join(s.config.Join, ", "))
		err = fmt.Errorf("%w; it tried %s: check that the coordinator runs, its --advertise, and firewalls", err, strings.Join(tried, ", "))
	}

	errs := []error{withoutCanceled(err)}
	if errors.Is(err, context.Canceled) {
		// The cause is nil if the worker stopped because gossip ended. Gossip's error is added below.
		errs = append(errs, context.Cause(parent))
	}
	s.config.Logger.Info("worker stops", "worker", s.config.Name, "cause", cmp.Or(errors.Join(errs...), errWorkerLeft))

	errs = append(errs, leaveGossip())
	stopBackground()
	tasks.Wait()
	errs = append(errs, s.dataRoots.Close())
	return errors.Join(errs...)
}

// runGossip starts the worker's gossip, unless the worker has none. Gossip runs until the returned function leave
// is called. When gossip ends, it calls the function stop.
func (s *Server) runGossip(ctx context.Context, stop context.CancelCauseFunc) (leave func() error) {
	if s.gossip == nil {
		return func() error { return nil }
	}

	ctx, cancel := context.WithCancel(ctx)
	gossipDone := make(chan error, 1)
	go func() {
		err := s.gossip.Run(ctx)
		stop(fmt.Errorf("gossip has ended: %w", cmp.Or(err, errWorkerLeft)))
		gossipDone <- err
	}()
	s.gossip.Watch(s.handleGossipUpdate)
	s.config.warnIfExposed()

	return func() error {
		// This error is harmless, because the other members' failure detectors will notice that the worker is
		// gone.
		if err := s.gossip.Leave(gossipLeaveTimeout); err != nil {
			s.config.Logger.Info("the worker could not announce that it is leaving", "worker", s.config.Name, "error", err)
		}
		cancel()
		return withoutCanceled(<-gossipDone)
	}
}

func (s *Server) warnUnlistableRoot(root string, err error) {
	s.config.Logger.Warn("a data root can't be listed, so jobs that use it may fail: check --data-root",
		"worker", s.config.Name, "root", root, "error", err)
}

// handleGossipUpdate notifies the agent of a new leader. It uses a goroutine, because gossip must not block.
func (s *Server) handleGossipUpdate(m gossip.Member) {
	isNewLeader := s.coordinatorFinder.recordGossipMember(m)
	if isNewLeader {
		go s.agent.NotifyLeaderElected(m.LeaderLogName[:], m.LeaderTerm)
	}
}

// runMaintenanceLoop runs periodic tasks. If no coordinator is known, it logs a warning. Otherwise it renews the
// worker's certificate when that is due.
func (s *Server) runMaintenanceLoop(ctx context.Context) {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}

		if len(s.coordinatorFinder.candidateAddresses()) == 0 {
			s.config.Logger.Warn("no coordinator found yet; the worker keeps looking", "worker", s.config.Name, "join", s.config.Join,
				"gossip", s.GossipAddr())
			continue
		}
		if err := s.renewCertificateIfDue(ctx); err != nil {
			s.config.Logger.Warn("no certificate", "worker", s.config.Name, "error", err)
		}
	}
}

// withoutCanceled removes context.Canceled from an error, including an error from errors.Join.
func withoutCanceled(err error) error {
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		var remaining []error
		for _, e := range joined.Unwrap() {
			remaining = append(remaining, withoutCanceled(e))
		}
		return errors.Join(remaining...)
	}
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}
