package server

import (
	"context"
	"math"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"

	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/cluster/identity"
)

const (
	// maxPendingHandshakes limits the number of connections that are still in their handshake, so that their peer is
	// not known yet.
	maxPendingHandshakes = 2_048
	// connectionsPerWorker is how many connections are allowed for each worker: one for its session, one for the
	// store, and a spare for reconnecting.
	connectionsPerWorker = 3
	// memoryBytesPerConnection scales the connection limit with --max-memory. A caller may have --max-memory divided by
	// memoryBytesPerConnection connections.
	memoryBytesPerConnection = 512 << 10
)

// limitConnections limits the listener's connections, and returns the options that the gRPC server needs for this.
// Handshakes get an eighth of the process's file descriptors, and known peers get half. The rest is for the store,
// gossip and metrics.
func (s *Server) limitConnections() []grpc.ServerOption {
	maxFiles := connlimit.MaxFiles()
	maxHandshakes := min(maxFiles/8, maxPendingHandshakes)
	maxKnownPeers := maxFiles / 2
	limited := connlimit.Listen(s.listener, maxHandshakes, maxKnownPeers, s.config.Logger)
	s.listener = limited

	maxMemoryBytes, maxWorkers := s.coordinator.MemoryAndSessionLimits()
	return []grpc.ServerOption{grpc.StatsHandler(connectionTracker{
		listener:         limited,
		maxPerCaller:     int(min(maxMemoryBytes/memoryBytesPerConnection, math.MaxInt32)),
		maxForAllWorkers: maxWorkers * connectionsPerWorker,
	})}
}

// connectionTracker is a gRPC stats handler. It tells the listener when gRPC has finished a handshake or closed a
// connection.
type connectionTracker struct {
	listener         *connlimit.Listener
	maxPerCaller     int
	maxForAllWorkers int
}

// HandleConn updates the caller's connection count when a connection begins or ends.
func (c connectionTracker) HandleConn(ctx context.Context, event stats.ConnStats) {
	from, _ := peer.FromContext(ctx)
	switch event.(type) {
	case *stats.ConnBegin:
		c.listener.Admit(from.Addr, admission.CallerName(ctx), c.maxConnectionsForCaller(ctx))
	case *stats.ConnEnd:
		c.listener.RecordClosed(from.Addr)
	}
}

// maxConnectionsForCaller returns how many connections a caller may have. The limit is higher if all workers of a
// cluster may appear as this one caller. Without TLS, that applies to any host. With TLS, it applies to a worker
// certificate that is not bound to one worker's name.
func (c connectionTracker) maxConnectionsForCaller(ctx context.Context) int {
	mayBeWorker := identity.RequireRole(ctx, identity.Worker) == nil
	if mayBeWorker && identity.RequireNameMatchesCert(ctx, "") == nil { // only a certificate that allows any name allows ""
		return c.maxPerCaller + c.maxForAllWorkers
	}
	return c.maxPerCaller
}

// TagConn does nothing.
func (connectionTracker) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return ctx
}

// TagRPC does nothing.
func (connectionTracker) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

// HandleRPC does nothing.
func (connectionTracker) HandleRPC(context.Context, stats.RPCStats) {}
