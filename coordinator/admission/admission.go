// Package admission decides who may call what of a coordinator, and how much memory
// callers may take: by the role in their certificate before anything of a call is
// read, and by what is left for others before a large message is. It writes down who
// has changed something. Whose job it is, and what a call means, is decided elsewhere.
package admission

import (
	"context"
	"log/slog"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"github.com/millrace/millrace/identity"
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

// NoMemory is what is wrong when --max-memory is used up.
const NoMemory = "the coordinator has no memory left for this (--max-memory)"

// Gate lets calls in.
type Gate struct {
	log        *slog.Logger
	calls      *Budget
	messages   *Budget
	maxMessage int
}

// New makes a door. Calls that are open, and large messages on their way, may each take
// so many bytes of memory; no message has more than maxMessage.
func New(log *slog.Logger, memory int64, maxMessage int) *Gate {
	return &Gate{log, NewBudget(memory, "too many calls are open"), NewBudget(memory, NoMemory), maxMessage}
}

// Options have a server refuse calls before it reads anything of them.
func (d *Gate) Options() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.StatsHandler(connections{}), grpc.InTapHandle(func(ctx context.Context, call *tap.Info) (context.Context, error) {
		ctx, err := d.admit(ctx, call.FullMethodName)
		if err != nil && changing[call.FullMethodName] {
			d.audit(ctx, call.FullMethodName, nil, nil, err)
		}
		return ctx, err
	})}
}

// admit refuses a call that its caller's certificate does not permit, or that is one too
// many. What is not served at all, the server refuses itself. The context that it returns is
// the call's from then on, and has the means to end it.
func (d *Gate) admit(ctx context.Context, method string) (context.Context, error) {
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
	who := Caller(ctx)
	if !d.calls.Try(who, callBytes) {
		return ctx, d.calls.Full()
	}
	c := &openCall{release: sync.OnceFunc(func() { d.calls.Give(who, callBytes-watchBytes) })}
	context.AfterFunc(ctx, func() {
		c.release()
		d.calls.Give(who, watchBytes)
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

// trusted says whether only those call a method who are a part of the cluster.
func trusted(method string) bool {
	for _, role := range roles[method] {
		if role != identity.Worker && role != identity.Coordinator {
			return false
		}
	}
	return true
}

// Caller is who is told apart from others: the name in a certificate, or where a call
// comes from.
func Caller(ctx context.Context) string {
	if p, ok := identity.PeerOf(ctx); ok {
		if !p.Has(identity.Client, identity.Operator) { // who has chosen the name himself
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

// origin is the address that a call comes from.
func origin(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		return p.Addr.String()
	}
	return "unknown"
}
