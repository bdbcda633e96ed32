// Package admission decides which calls a coordinator accepts, and how much memory callers may use. It checks the
// caller's role before it reads a request. For each caller, it limits the open calls, the requests that are being
// received, and the large messages. It also writes the audit log. Package coordinator decides about access to
// individual jobs.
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

	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/cluster/identity"
)

const (
	// callBytes is the memory charged for each open call. It equals the stream's flow-control window, because the
	// client may fill that window.
	callBytes = 256 << 10
	// watchBytes is charged for a WatchJob call once the client has closed its side of the stream. It covers the
	// headers, the request and two goroutines.
	watchBytes = 48 << 10
	// minMessageBytes is the memory for large answers that each caller is guaranteed, even if the budget is used
	// up.
	minMessageBytes = 4 << 20
)

// NoMemory starts the error message when one of the memory budgets set by --max-memory is used up.
const NoMemory = "the coordinator has no memory left for this (--max-memory)"

// Gate decides whether to accept each gRPC call, based on the caller's role and memory use.
type Gate struct {
	log      *slog.Logger
	calls    *Budget // bytes of open calls
	permits  *Budget // permits to read a request
	messages *Budget // bytes of large submissions and answers
	chunks   *Budget // bytes of the large chunks that workers upload
}

// New returns a gate. Open calls and large messages each get a budget of the given number of bytes. Requests that
// are being received get half as much, and so do the large chunks of workers' uploads. Each caller is also guaranteed a
// few permits to read requests, and some memory for large messages, so that a few callers can't lock out the others.
func New(log *slog.Logger, memory int64) *Gate {
	g := &Gate{
		log:      log,
		calls:    NewBudget(memory, "too many calls are open"),
		permits:  NewBudget(max(memory/2/permitBytes, minPermits), "too many requests are being read"),
		messages: NewBudget(memory, NoMemory),
		chunks:   NewBudget(memory/2, NoMemory),
	}
	g.permits.minimum = minPermits
	g.messages.minimum = minMessageBytes
	return g
}

// Options returns gRPC server options that check each call before its request is read. The server that is passed
// to Guard must be created with them.
func (g *Gate) Options() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(rawproto.Codec()),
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

// admit checks the caller's role, and charges the call to the caller's budget. It returns the call's new context.
// It leaves unknown methods to the gRPC server, which rejects them.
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

// call is the state of an admitted call. It is stored in the call's context under callKey.
type call struct {
	caller     string
	compressed bool // the client has asked for compression
	// releaseWindow lowers the call's memory charge from callBytes to watchBytes. It is nil for methods that only
	// workers and coordinators may call.
	releaseWindow func()
}

type callKey struct{}

// observer is a gRPC stats handler. It creates a context for each connection, and records which calls are
// compressed.
type observer struct{}

// connection holds a context that is cancelled when a client's connection closes. It is stored in each call's
// context under connKey.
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

// HandleRPC records whether a call is compressed. gRPC calls it with the call's header, in the call's goroutine
// and before the handler starts.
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

// Caller returns the name under which a call is charged to the budgets. This is the name in the caller's
// certificate, or the remote host if there is no certificate.
func Caller(ctx context.Context) string {
	if p, ok := identity.PeerOf(ctx); ok {
		// Add a prefix, because a worker chooses its own name and could otherwise use up a user's budget.
		if !p.Has(identity.Client, identity.Operator) {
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
