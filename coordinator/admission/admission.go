// Package admission decides which calls a coordinator accepts, and how much memory callers may use.
// It checks the caller's role before it reads a call, and limits each caller's open calls, requests
// being read, and large messages. It also writes the audit log; access to single jobs is decided
// elsewhere.
//
// This package is not part of the public API, and makes no compatibility promise.
package admission

import (
	"context"
	"log/slog"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/tap"

	"github.com/millrace/millrace/coordinator/raw"
	"github.com/millrace/millrace/internal/identity"
)

const (
	// callBytes is charged for an open call: its client may fill the stream's window.
	callBytes = 256 << 10
	// watchBytes is charged for a WatchJob call once the client has closed its side of the stream. It covers the
	// headers, the request and two goroutines.
	watchBytes = 48 << 10
	// minMessageBytes is the memory for large answers that a caller always gets.
	minMessageBytes = 4 << 20
)

// NoMemory is the start of the error message for a budget that --max-memory limits.
const NoMemory = "the coordinator has no memory left for this (--max-memory)"

// Gate admits calls.
type Gate struct {
	log      *slog.Logger
	calls    *Budget // bytes of open calls
	permits  *Budget // permits to read a request
	messages *Budget // bytes of large submissions and answers
}

// New returns a gate. The argument memory is the budget for open calls, and also the budget for large messages, in
// bytes. Requests that are being read get half as much. In addition, each caller is guaranteed a minimum of
// permits and of memory for large messages, so that a few callers can't lock out the others.
func New(log *slog.Logger, memory int64) *Gate {
	g := &Gate{
		log:      log,
		calls:    NewBudget(memory, "too many calls are open"),
		permits:  NewBudget(max(memory/2/permitBytes, minPermits), "too many requests are being read"),
		messages: NewBudget(memory, NoMemory),
	}
	g.permits.minimum, g.messages.minimum = minPermits, minMessageBytes
	return g
}

// Options returns the options for the server that is passed to Guard. They make the server check each call before
// it reads the request.
func (g *Gate) Options() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(raw.Codec()),
		grpc.MaxRecvMsgSize(permitBytes),
		grpc.StatsHandler(observer{}),
		grpc.InTapHandle(func(ctx context.Context, call *tap.Info) (context.Context, error) {
			ctx, err := g.admit(ctx, call.FullMethodName)
			if err != nil && changing[call.FullMethodName] {
				g.audit(ctx, call.FullMethodName, nil, nil, err)
			}
			return ctx, err
		}),
	}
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
	c := &call{caller: Caller(ctx)}
	if !trusted(method) {
		if !g.calls.Try(c.caller, callBytes) {
			return ctx, g.calls.Full()
		}
		c.releaseWindow = sync.OnceFunc(func() { g.calls.Give(c.caller, callBytes-watchBytes) })
		context.AfterFunc(ctx, func() {
			c.releaseWindow()
			g.calls.Give(c.caller, watchBytes)
		})
	}
	return context.WithValue(ctx, callKey{}, c), nil
}

// call is an admitted call. Its context holds it under callKey.
type call struct {
	caller        string
	compressed    bool   // the client has asked for compression
	releaseWindow func() // lowers the charge from callBytes to watchBytes; nil for a trusted method
}

type callKey struct{}

// observer is a gRPC stats handler. It gives each connection its context, and notes which calls
// are compressed.
type observer struct{}

// connection holds a context that ends with the connection. A call's context holds it under connKey.
type connection struct {
	ctx context.Context
	end context.CancelFunc
}

type connKey struct{}

func (observer) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	ctx, end := context.WithCancel(ctx)
	return context.WithValue(ctx, connKey{}, &connection{ctx, end})
}

func (observer) HandleConn(ctx context.Context, s stats.ConnStats) {
	if _, ended := s.(*stats.ConnEnd); ended {
		ctx.Value(connKey{}).(*connection).end()
	}
}

func (observer) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

// HandleRPC gets a call's header in the call's goroutine, before its handler starts.
func (observer) HandleRPC(ctx context.Context, s stats.RPCStats) {
	if header, ok := s.(*stats.InHeader); ok && header.Compression != "" && header.Compression != encoding.Identity {
		if c, admitted := ctx.Value(callKey{}).(*call); admitted {
			c.compressed = true
		}
	}
}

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
