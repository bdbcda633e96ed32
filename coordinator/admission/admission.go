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
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// A call passes through admission control in four steps:
//
//  1. When its headers arrive, admitCall checks the caller's role, and charges the open call to a Budget.
//  2. A requestReader acquires a read permit for each request, and checks the request's size before decoding it.
//  3. The handler runs. If the method changes the cluster, the call is written to the audit log.
//  4. A responseReservation keeps a large response charged to its caller until gRPC has written it.
//
// ServerOptions installs the first step, and NewRegistrar wraps each handler in the others.

const (
	// openCallBytes is the memory charged for each open call. It equals the stream's flow-control window, because the
	// client may fill that window.
	openCallBytes = 256 << 10
	// watchCallBytes is charged instead for a call that waits for a job (see open_calls.go). It covers the headers, the
	// request and two goroutines.
	watchCallBytes = 48 << 10
	// guaranteedMessageBytes is the memory for large responses that each caller is guaranteed, even if the budget is
	// used up.
	guaranteedMessageBytes = 4 << 20
)

// OutOfMemoryMessage starts the error message when one of the memory budgets set by --max-memory is used up.
const OutOfMemoryMessage = "the coordinator has no memory left for this (--max-memory)"

// Gate decides whether to accept each gRPC call, based on the caller's role and memory use.
type Gate struct {
	logger                 *slog.Logger
	openCallMemory         *Budget // bytes of open calls
	unreadRequestMemory    *Budget // bytes that may lie unread in the windows of calls that are charged only watchCallBytes
	requestReadPermits     *Budget // permits to read one request each
	largeMessageMemory     *Budget // bytes of large submissions and responses
	largeUploadChunkMemory *Budget // bytes of the large chunks that workers upload

	metersByLocalAddr sync.Map // maps the net.Addr of each metered connection to its *connMeter
}

// New returns a gate. Open calls and large messages each get a budget of the given number of bytes. Requests that
// are being received get half as much, and so do the large chunks of workers' uploads. The unread requests of calls that
// wait for jobs get an eighth. Each caller is also guaranteed a few permits to read requests, and some memory for large
// messages, so that a few callers can't lock out the others.
func New(logger *slog.Logger, maxMemoryBytes int64) *Gate {
	g := &Gate{
		logger:                 logger,
		openCallMemory:         NewBudget(maxMemoryBytes, "too many calls are open"),
		unreadRequestMemory:    NewBudget(maxMemoryBytes/8, OutOfMemoryMessage),
		requestReadPermits:     NewBudget(max(maxMemoryBytes/2/readPermitBytes, guaranteedReadPermits), "too many requests are being read"),
		largeMessageMemory:     NewBudget(maxMemoryBytes, OutOfMemoryMessage),
		largeUploadChunkMemory: NewBudget(maxMemoryBytes/2, OutOfMemoryMessage),
	}
	g.requestReadPermits.guaranteedPerCaller = guaranteedReadPermits
	g.largeMessageMemory.guaranteedPerCaller = guaranteedMessageBytes
	return g
}

// ServerOptions returns gRPC server options that check each call before its request is read. The server that is passed
// to NewRegistrar must be created with them, and should get its credentials from MeterCredentials.
func (g *Gate) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.ForceServerCodecV2(rawproto.Codec()),
		grpc.MaxRecvMsgSize(readPermitBytes),
		grpc.StatsHandler(statsHandler{}),
		grpc.InTapHandle(g.admitCallAtHeaders),
	}
}

// admitCallAtHeaders runs when a call's headers arrive. It audits a rejected call itself, because no handler will run.
func (g *Gate) admitCallAtHeaders(ctx context.Context, call *tap.Info) (context.Context, error) {
	ctx, err := g.admitCall(ctx, call.FullMethodName)
	if err != nil && isMutatingMethod[call.FullMethodName] {
		g.writeAuditLog(ctx, call.FullMethodName, nil, nil, err)
	}
	return ctx, err
}

// admitCall checks the caller's role, and charges the call to the caller's budget. It returns the call's new context.
// It leaves unknown methods to the gRPC server, which rejects them.
func (g *Gate) admitCall(ctx context.Context, method string) (context.Context, error) {
	allowedRoles := allowedRolesByMethod[method]
	if len(allowedRoles) == 0 {
		return ctx, nil
	}
	if err := identity.RequireRole(ctx, allowedRoles...); err != nil {
		return ctx, err
	}

	c := &admittedCall{caller: CallerName(ctx), mayWaitForJob: methodMayWaitForJob[method]}
	ctx = context.WithValue(ctx, admittedCallKey{}, c)
	if isClusterInternalMethod(method) {
		return ctx, nil
	}
	return ctx, g.chargeOpenCall(ctx, c)
}

// admittedCall is the state of an admitted call. It is stored in the call's context under admittedCallKey.
type admittedCall struct {
	caller       string
	isCompressed bool // the client has asked for compression
	// mayWaitForJob depends only on the method until the request has been read, and then on the request too.
	mayWaitForJob bool
	charge        *callCharge   // nil for methods that only workers and coordinators may call
	provenTerm    atomic.Uint64 // see ProvenTerm
	isAudited     atomic.Bool   // see AuditWaitingSubmission
}

// MayWaitForJob reports whether ctx belongs to a call that may wait for a job. A submission with a large request may
// not, because it keeps a read permit, which its caller's other calls need.
func MayWaitForJob(ctx context.Context) bool {
	call, ok := ctx.Value(admittedCallKey{}).(*admittedCall)
	return ok && call.mayWaitForJob
}

// ProvenTerm returns the variable in which a call's handler records the term for which it has proved that its
// coordinator leads. The value is 0 until then. If ctx belongs to no call, each result is a new variable.
func ProvenTerm(ctx context.Context) *atomic.Uint64 {
	if call, ok := ctx.Value(admittedCallKey{}).(*admittedCall); ok {
		return &call.provenTerm
	}
	return new(atomic.Uint64)
}

type admittedCallKey struct{}

// isClusterInternalMethod reports whether only workers and coordinators may call a method.
func isClusterInternalMethod(method string) bool {
	for _, role := range allowedRolesByMethod[method] {
		if role != identity.Worker && role != identity.Coordinator {
			return false
		}
	}
	return true
}

// CallerName returns the name under which a call is charged to the budgets. This is the name in the caller's
// certificate, or the remote host if there is no certificate.
func CallerName(ctx context.Context) string {
	if p, ok := identity.PeerFromContext(ctx); ok {
		// Add a prefix, because a worker chooses its own name and could otherwise use up a user's budget.
		if !p.HasAnyRole(identity.Client, identity.Operator) {
			return "worker " + p.Name
		}
		return p.Name
	}

	address := remoteAddress(ctx)
	if host, _, err := net.SplitHostPort(address); err == nil {
		return host
	}
	return address
}

func remoteAddress(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		return p.Addr.String()
	}
	return "unknown"
}
