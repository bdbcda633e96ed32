package admission

import (
	"context"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/stats"
)

// statsHandler is a gRPC stats handler. It creates a context for each connection, and records which calls are
// compressed.
type statsHandler struct{}

// connectionContext holds a context that is cancelled when a client's connection closes. It is stored in each call's
// context under connectionContextKey.
type connectionContext struct {
	ctx    context.Context
	cancel context.CancelFunc
}

type connectionContextKey struct{}

func (statsHandler) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	return context.WithValue(ctx, connectionContextKey{}, &connectionContext{ctx: ctx, cancel: cancel})
}

func (statsHandler) HandleConn(ctx context.Context, s stats.ConnStats) {
	if _, ended := s.(*stats.ConnEnd); ended {
		ctx.Value(connectionContextKey{}).(*connectionContext).cancel()
	}
}

func (statsHandler) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

// HandleRPC records whether a call is compressed. gRPC calls it with the call's header, in the call's goroutine
// and before the handler starts.
func (statsHandler) HandleRPC(ctx context.Context, s stats.RPCStats) {
	header, ok := s.(*stats.InHeader)
	if !ok || header.Compression == "" || header.Compression == encoding.Identity {
		return
	}
	if call, ok := ctx.Value(admittedCallKey{}).(*admittedCall); ok {
		call.isCompressed = true
	}
}
