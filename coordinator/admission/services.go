package admission

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
)

// Services is a server whose methods are served behind the door.
type Services struct {
	*grpc.Server
	gate *Gate
}

// Guard has services registered that are served behind the door. Their methods must be in
// the table of roles.
func (d *Gate) Guard(server *grpc.Server) *Services { return &Services{server, d} }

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
		if name := fullName(desc, stream.StreamName); !trusted(name) { // whose messages go by the thousand
			stream.Handler = s.gate.stream(stream.Handler)
		}
		guarded.Streams[i] = stream
	}
	s.Server.RegisterService(&guarded, server)
}

// fullName is the name of a method as calls have it.
func fullName(desc *grpc.ServiceDesc, method string) string {
	name := "/" + desc.ServiceName + "/" + method
	if len(roles[name]) == 0 {
		panic(fmt.Sprintf("admission: %s is in no table, so that everybody could call it", name))
	}
	return name
}

// unary has a method read its request so that there is memory for it, and writes down what
// it has changed.
func (d *Gate) unary(name string, handle grpc.MethodHandler) grpc.MethodHandler {
	return func(server any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
		var request any
		in := d.newInbound(ctx)
		if in != nil {
			decode = in.read
			defer in.close()
		}
		out := &outbound{gate: d, who: Caller(ctx)}
		answer, err := handle(server, context.WithValue(ctx, outboundKey{}, out), func(m any) error { request = m; return decode(m) }, next)
		if changing[name] {
			d.audit(ctx, name, request, answer, err)
		}
		if err == nil {
			answer, err = out.send(ctx, answer)
		} else if out.has > 0 {
			d.messages.Give(out.who, out.has)
		}
		if err != nil && api.CodeOf(err) == api.Full {
			hold(ctx)
		}
		return answer, err
	}
}

// holdFor is how long somebody waits to hear that there is no room: who asks again at once takes
// the time of others.
const holdFor = 500 * time.Millisecond

func hold(ctx context.Context) {
	enough := time.NewTimer(holdFor)
	defer enough.Stop()
	select {
	case <-enough.C:
	case <-ctx.Done():
	}
}

// stream does the same for the messages of a stream.
func (d *Gate) stream(handle grpc.StreamHandler) grpc.StreamHandler {
	return func(server any, stream grpc.ServerStream) error {
		in := d.newInbound(stream.Context())
		if in == nil {
			return handle(server, stream)
		}
		defer in.close()
		return handle(server, &metered{stream, in})
	}
}
