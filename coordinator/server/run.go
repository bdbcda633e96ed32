package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/gossip"
)

// errStopping is the cause when Run stops its parts.
var errStopping = errors.New("the coordinator is stopping")

// errDrained is the cause when an operator has drained this coordinator.
var errDrained = errors.New("an operator drains this coordinator")

// Run serves until the context ends, and returns when all its goroutines have ended. Open streams
// get UNAVAILABLE, and the process leaves the gossip. Call it once.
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
	storeRaces := newStoreRaces(s)
	members := newMembers(s.self.name, func(ctx context.Context, m gossip.Member) {
		s.coordinator.Observe(m)
		storeRaces.meet(ctx, m)
	})
	parts := []struct {
		name string
		run  func() error
	}{
		{"coordinator", func() error { defer close(led); return s.coordinator.Run(leading) }},
		{"server", func() error { return s.grpc.Serve(s.listener) }},
		{"gossip", func() error { return s.gossip.Run(serving) }},
		{"lease keys", func() error { return s.followLeaseKeys(serving) }},
		{"members", func() error { return members.run(serving) }},
		{"store", func() error { return storeRaces.run(serving) }},
		{"certificate", func() error { return s.keepRenewing(serving) }},
		{"telemetry", func() error { return s.serveTelemetry(serving) }},
	}
	ended := make(chan error, len(parts))
	for _, part := range parts {
		go func() {
			err := part.run()
			cancel(fmt.Errorf("%s has ended: %w", part.name, cmp.Or(err, errStopping)))
			ended <- err
		}()
	}
	s.gossip.Watch(members.record)
	s.config.warnExposed()
	s.config.Logger.Info("coordinator serves", "listen", s.addr, "gossip", s.GossipAddr(), "store", s.config.Store, "tls", s.config.TLS.Set(), "version", s.config.Version)
	<-ctx.Done()
	stopLeading() // ends the streams, so that the other parts can stop
	<-led         // a standby must not take over before all facts are durable
	faults := []error{s.gossip.Leave(leaveWithin)}
	stopServing()
	s.stopGRPC()
	for range parts {
		faults = append(faults, unlessStopped(<-ended))
	}
	s.config.Logger.Info("coordinator stopped", "cause", context.Cause(ctx))
	return errors.Join(append(faults, s.close())...)
}

// stopGRPC gives running calls stopWithin to finish.
func (s *Server) stopGRPC() {
	hard := time.AfterFunc(stopWithin, s.grpc.Stop)
	defer hard.Stop()
	s.grpc.GracefulStop()
}

// unlessStopped returns an error, unless it only reports a requested stop.
func unlessStopped(err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, grpc.ErrServerStopped) {
		return nil
	}
	return err
}
