package admission

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Services wraps a gRPC server, and adds admission control to each service that is registered through it.
type Services struct {
	*grpc.Server
	gate *Gate
}

// Guard returns a registrar that adds admission control to the server's services. Every method of these services
// must be listed in the table named roles.
func (g *Gate) Guard(server *grpc.Server) *Services { return &Services{server, g} }

// RegisterService adds a service.
func (s *Services) RegisterService(desc *grpc.ServiceDesc, server any) {
	guarded := *desc
	guarded.Methods = make([]grpc.MethodDesc, len(desc.Methods))
	for i, method := range desc.Methods {
		name := fullName(desc, method.MethodName)
		method.Handler = s.gate.unary(name, method.Handler)
		guarded.Methods[i] = method
	}
	guarded.Streams = make([]grpc.StreamDesc, len(desc.Streams))
	for i, stream := range desc.Streams {
		// Streams that only workers and coordinators may open are exempt, because a session would hold a permit
		// forever.
		if name := fullName(desc, stream.StreamName); !trusted(name) {
			stream.Handler = s.gate.stream(name, stream.Handler)
		} else if name == workpb.StoreService_CreateObject_FullMethodName {
			stream.Handler = s.gate.offerLargeChunks(stream.Handler)
		}
		guarded.Streams[i] = stream
	}
	s.Server.RegisterService(&guarded, server)
}

// fullName returns the full gRPC name of a method. It panics if the method is missing from the table named roles.
func fullName(desc *grpc.ServiceDesc, method string) string {
	name := "/" + desc.ServiceName + "/" + method
	if len(roles[name]) == 0 {
		panic(fmt.Sprintf("admission: %s has no roles, so any caller could call it", name))
	}
	return name
}

// unary wraps a unary method's handler. The wrapper takes a permit, reserves memory for the answer, and writes the
// audit log.
func (g *Gate) unary(name string, handle grpc.MethodHandler) grpc.MethodHandler {
	return func(server any, ctx context.Context, receive func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
		var request any
		in, done := g.newReader(ctx, name)
		defer done()
		out := &outbound{gate: g, caller: in.caller}
		answer, err := handle(
			server,
			context.WithValue(ctx, outboundKey{}, out),
			func(m any) error { request = m; return in.read(receive, m) },
			next,
		)
		if changing[name] {
			g.audit(ctx, name, request, answer, err)
		}
		if err == nil {
			answer, err = out.send(ctx, answer)
		} else if out.has > 0 {
			g.messages.Give(out.caller, out.has)
		}
		holdIfFull(ctx, err)
		return answer, err
	}
}

// holdFor is how long an error with code Full is delayed. The delay limits the load from a client that retries
// immediately.
const holdFor = 500 * time.Millisecond

func holdIfFull(ctx context.Context, err error) {
	if err == nil || api.CodeOf(err) != api.Full {
		return
	}
	select {
	case <-time.After(holdFor):
	case <-ctx.Done():
	}
}

// stream wraps a streaming method's handler. The wrapper takes permits and writes the audit log.
func (g *Gate) stream(name string, handle grpc.StreamHandler) grpc.StreamHandler {
	return func(server any, stream grpc.ServerStream) error {
		ctx := stream.Context()
		in, done := g.newReader(ctx, name)
		defer done()
		guarded := &guardedStream{stream, in}
		if !changing[name] {
			return handle(server, guarded)
		}
		audited := &auditedStream{ServerStream: guarded}
		err := handle(server, audited)
		g.audit(ctx, name, nil, audited.answer, err)
		holdIfFull(ctx, err)
		return err
	}
}
