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

// errStopping is the cancellation cause with which Run stops the server's components.
var errStopping = errors.New("the coordinator is stopping")

// errDrained is the cancellation cause when an operator has drained this coordinator.
var errDrained = errors.New("an operator drains this coordinator")

// Run serves until the context ends, and returns once all of its goroutines have ended. At shutdown, open streams
// get the status UNAVAILABLE, and the process leaves the gossip cluster. Run may be called only once.
func (s *Server) Run(ctx context.Context) error {
	defer runtime.KeepAlive(allocateHeapBallast())
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s.stopAfterDrain = func() { cancel(errDrained) }
	serveCtx, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	defer stopServing()
	coordinatorCtx, stopCoordinator := context.WithCancel(serveCtx)
	defer stopCoordinator()
	coordinatorDone := make(chan struct{})
	var components errgroup.Group
	start := func(name string, run func() error) {
		components.Go(func() error {
			err := run()
			cancel(fmt.Errorf("%s has ended: %w", name, cmp.Or(err, errStopping)))
			return ignoreShutdownError(err)
		})
	}
	start("gossip", func() error { return s.gossip.Run(serveCtx) })
	if err := s.checkStoreMatchesCluster(ctx); err != nil {
		leaveErr := s.gossip.Leave(gossipLeaveTimeout)
		stopServing()
		return errors.Join(err, leaveErr, components.Wait(), s.close())
	}
	memberUpdates := newMemberUpdateQueue(s.gossipID.name, s.coordinator.ObserveMember)
	start("coordinator", func() error { defer close(coordinatorDone); return s.coordinator.Run(coordinatorCtx) })
	start("server", func() error { return s.grpcServer.Serve(s.listener) })
	start("members", func() error { return memberUpdates.deliverUpdates(serveCtx) })
	start("certificate", func() error { return s.runCertificateRenewal(serveCtx) })
	start("telemetry", func() error {
		return s.telemetryServer.Run(serveCtx, s.certReloader, metricsCollector{s.coordinator}, s.grpcMetrics, s.logWriteLatency)
	})
	if s.leaseKeys != nil {
		components.Go(func() error { s.leaseKeys.ReloadOnChange(serveCtx); return nil })
	}
	s.gossip.Watch(memberUpdates.enqueue)
	s.config.warnIfExposed()
	s.config.Logger.Info("coordinator serves", "listen", s.advertisedAddr, "gossip", s.GossipAddr(), "store", s.config.StoreURL, "tls", s.config.TLS.Set(), "version", s.config.Version)
	<-ctx.Done()
	stopCoordinator() // this ends the open streams, so that the other components can stop
	// Wait until all facts are durable. Leaving gossip earlier would let a standby take over too soon.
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
