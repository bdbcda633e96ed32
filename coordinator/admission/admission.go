// Package admission decides which calls a coordinator accepts, and how much memory callers may use.
// It checks the caller's role before it reads a call, and reserves memory before it reads a large
// message. It also writes the audit log; access to single jobs is decided elsewhere.
//
// This package is not part of the public API, and makes no compatibility promise.
package admission

import (
	"context"
	"log/slog"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"github.com/millrace/millrace/internal/identity"
)

const (
	// callBytes is charged for an open call: its client may fill the stream's window.
	callBytes = 256 << 10
	// watchBytes is charged for a WatchJob call once its client can send no more. It covers the
	// headers, the request and two goroutines.
	watchBytes = 48 << 10
	// maxWatchRequest is the largest request that gets this lower charge, in bytes.
	maxWatchRequest = 1 << 10
)

// NoMemory starts the error for a budget that --max-memory limits.
const NoMemory = "the coordinator has no memory left for this (--max-memory)"

// Gate admits calls.
type Gate struct {
	log      *slog.Logger
	calls    *Budget
	messages *Budget
}

// New returns a gate. Open calls and large messages may each use memory bytes.
func New(log *slog.Logger, memory int64) *Gate {
	return &Gate{log, NewBudget(memory, "too many calls are open"), NewBudget(memory, NoMemory)}
}

// Options make a server check each call before it reads the request.
func (g *Gate) Options() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.StatsHandler(connections{}), grpc.InTapHandle(func(ctx context.Context, call *tap.Info) (context.Context, error) {
		ctx, err := g.admit(ctx, call.FullMethodName)
		if err != nil && changing[call.FullMethodName] {
			g.audit(ctx, call.FullMethodName, nil, nil, err)
		}
		return ctx, err
	})}
}

// admit checks the caller's role, and charges the call to its budget. It returns the call's new
// context. The server itself rejects unknown methods.
func (g *Gate) admit(ctx context.Context, method string) (context.Context, error) {
	may := roles[method]
	if len(may) == 0 {
		return ctx, nil
	}
	if err := identity.Require(ctx, may...); err != nil {
		return ctx, err
	}
	if trusted(method) {
		return ctx, nil
	}
	caller := Caller(ctx)
	if !g.calls.Try(caller, callBytes) {
		return ctx, g.calls.Full()
	}
	c := &openCall{release: sync.OnceFunc(func() { g.calls.Give(caller, callBytes-watchBytes) })}
	context.AfterFunc(ctx, func() {
		c.release()
		g.calls.Give(caller, watchBytes)
	})
	ctx, c.cancel = context.WithCancel(ctx)
	return context.WithValue(ctx, callKey{}, c), nil
}

// openCall is an admitted call. Its context holds it under callKey.
type openCall struct {
	cancel  context.CancelFunc
	release func() // lowers its charge from callBytes to watchBytes
}

type callKey struct{}

// trusted reports whether only workers and coordinators may call a method.
func trusted(method string) bool {
	for _, role := range roles[method] {
		if role != identity.Worker && role != identity.Coordinator {
			return false
		}
	}
	return true
}

// Caller returns the name that budgets charge for a call: the name in the certificate, or else the
// remote host.
func Caller(ctx context.Context) string {
	if p, ok := identity.PeerOf(ctx); ok {
		if !p.Has(identity.Client, identity.Operator) { // a worker chooses its own name
			return "worker " + p.Name
		}
		return p.Name
	}
	from := origin(ctx)
	if host, _, err := net.SplitHostPort(from); err == nil {
		return host
	}
	return from
}

// origin returns the remote address of a call.
func origin(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		return p.Addr.String()
	}
	return "unknown"
}
