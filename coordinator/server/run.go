package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
)

// This file runs the server's components, and stops them in a safe order. Shutdown begins when the caller's context
// ends, an operator drains the coordinator, or any component ends. It has three steps:
//
//  1. The coordinator stops, which ends its open streams and makes all of its facts durable.
//  2. The process leaves gossip. Leaving any earlier would let a standby take over too soon.
//  3. The gRPC server and the other components stop.

// errStopping is the cancellation cause with which Run stops the server's components.
var errStopping = errors.New("the coordinator is stopping")

// errDrained is the cancellation cause when an operator has drained this coordinator.
var errDrained = errors.New("an operator is draining this coordinator")

// Run serves until the context ends, and returns once all of its goroutines have ended. At shutdown, open streams
// get the status UNAVAILABLE, and the process leaves the gossip cluster. Run may be called only once.
func (s *Server) Run(ctx context.Context) error {
	ballast := allocateHeapBallast()
	defer runtime.KeepAlive(ballast)

	// The end of ctx only begins the shutdown. The components have their own contexts, so that they can stop in order.
	ctx, beginShutdown := context.WithCancelCause(ctx)
	defer beginShutdown(nil)
	s.stopAfterDrain = func() { beginShutdown(errDrained) }
	serveCtx, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	defer stopServing()
	coordinatorCtx, stopCoordinator := context.WithCancel(serveCtx)
	defer stopCoordinator()

	s.probes.checks.Store(&probeChecks{
		isHung:   s.coordinator.IsHung,
		isLeader: func() bool { return ctx.Err() == nil && s.coordinator.IsServingAsLeader() },
	})

	var components errgroup.Group
	start := func(name string, run func() error) {
		components.Go(func() error {
			err := run()
			beginShutdown(fmt.Errorf("%s has ended: %w", name, cmp.Or(err, errStopping)))
			return ignoreShutdownError(err)
		})
	}

	// Gossip starts first, because the check of the store looks for other coordinators.
	start("gossip", func() error { return s.gossip.Run(serveCtx) })
	if err := s.checkStoreMatchesCluster(ctx); err != nil {
		leaveErr := s.gossip.Leave(gossipLeaveTimeout)
		stopServing()
		componentErr := components.Wait()
		return errors.Join(err, leaveErr, componentErr, s.close())
	}

	memberUpdates := newMemberUpdateQueue(s.gossipID.name, s.coordinator.ObserveMember)
	coordinatorDone := make(chan struct{})
	start("coordinator", func() error {
		defer close(coordinatorDone)
		return s.coordinator.Run(coordinatorCtx)
	})
	start("server", func() error { return s.grpcServer.Serve(s.listener) })
	start("members", func() error { return memberUpdates.deliverUpdates(serveCtx) })
	start("certificate", func() error { return s.runCertificateRenewal(serveCtx) })
	start("telemetry", func() error {
		return s.telemetryServer.Run(serveCtx, s.certReloader, metricsCollector{s.coordinator}, s.grpcMetrics, s.logWriteLatency)
	})
	if s.leaseKeys != nil {
		components.Go(func() error {
			s.leaseKeys.ReloadOnChange(serveCtx)
			return nil
		})
	}
	s.gossip.Watch(memberUpdates.enqueue)

	s.config.warnIfExposed()
	s.config.Logger.Info("coordinator serves", "listen", s.advertisedAddr, "gossip", s.GossipAddr(),
		"store", s.config.StoreURL, "tls", s.config.TLS.IsSet(), "version", s.config.Version)
	<-ctx.Done()

	// Shut down in the order that the overview explains.
	stopCoordinator()
	<-coordinatorDone
	leaveErr := s.gossip.Leave(gossipLeaveTimeout)
	stopServing()
	s.stopGRPC()
	err := components.Wait()
	s.config.Logger.Info("coordinator stopped", "cause", context.Cause(ctx))
	return errors.Join(leaveErr, err, s.close())
}

// stopGRPC stops the gRPC server. It waits up to gracefulStopTimeout for running calls to finish.
func (s *Server) stopGRPC() {
	forceStop := time.AfterFunc(gracefulStopTimeout, s.grpcServer.Stop)
	defer forceStop.Stop()
	s.grpcServer.GracefulStop()
}

// ignoreShutdownError returns nil if err only means that a stop was requested. Otherwise it returns err.
func ignoreShutdownError(err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, grpc.ErrServerStopped) {
		return nil
	}
	return err
}
