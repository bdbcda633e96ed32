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
	defer runtime.KeepAlive(ballast())
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s.drained = func() { cancel(errDrained) }
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	defer stopServing()
	leading, stopLeading := context.WithCancel(serving)
	defer stopLeading()
	led := make(chan struct{})
	var parts errgroup.Group
	start := func(name string, run func() error) {
		parts.Go(func() error {
			err := run()
			cancel(fmt.Errorf("%s has ended: %w", name, cmp.Or(err, errStopping)))
			return unlessStopped(err)
		})
	}
	start("gossip", func() error { return s.gossip.Run(serving) })
	if err := s.checkJoinedStore(ctx); err != nil {
		leaveErr := s.gossip.Leave(leaveWithin)
		stopServing()
		return errors.Join(err, leaveErr, parts.Wait(), s.close())
	}
	members := newMembers(s.self.name, s.coordinator.Observe)
	start("coordinator", func() error { defer close(led); return s.coordinator.Run(leading) })
	start("server", func() error { return s.grpc.Serve(s.listener) })
	start("members", func() error { return members.run(serving) })
	start("certificate", func() error { return s.keepRenewing(serving) })
	start("telemetry", func() error {
		return s.watched.Run(serving, s.reloader, collector{s.coordinator}, s.calls, s.logTimes)
	})
	if s.leaseKeys != nil {
		parts.Go(func() error { s.leaseKeys.Follow(serving); return nil })
	}
	s.gossip.Watch(members.record)
	s.config.warnExposed()
	s.config.Logger.Info("coordinator serves", "listen", s.addr, "gossip", s.GossipAddr(), "store", s.config.Store, "tls", s.config.TLS.Set(), "version", s.config.Version)
	<-ctx.Done()
	stopLeading() // this ends the open streams, so that the other components can stop
	// Wait until all facts are durable. Leaving gossip earlier would let a standby take over too soon.
	<-led
	leaveErr := s.gossip.Leave(leaveWithin)
	stopServing()
	s.stopGRPC()
	err := parts.Wait()
	s.config.Logger.Info("coordinator stopped", "cause", context.Cause(ctx))
	return errors.Join(leaveErr, err, s.close())
}

// stopGRPC stops the gRPC server. It waits up to stopWithin for running calls to finish.
func (s *Server) stopGRPC() {
	hard := time.AfterFunc(stopWithin, s.grpc.Stop)
	defer hard.Stop()
	s.grpc.GracefulStop()
}

// unlessStopped returns nil if err only means that a stop was requested. Otherwise it returns err.
func unlessStopped(err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, grpc.ErrServerStopped) {
		return nil
	}
	return err
}
