package admission

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// GatedServiceRegistrar wraps a gRPC server, and adds admission control to each service that is registered through it.
type GatedServiceRegistrar struct {
	*grpc.Server
	gate *Gate
}

// NewRegistrar returns a registrar that adds admission control to the server's services. Every method of these services
// must be listed in allowedRolesByMethod.
func (g *Gate) NewRegistrar(server *grpc.Server) *GatedServiceRegistrar {
	return &GatedServiceRegistrar{Server: server, gate: g}
}

// RegisterService registers a copy of the service, in which each handler is wrapped in admission control.
func (s *GatedServiceRegistrar) RegisterService(desc *grpc.ServiceDesc, server any) {
	guarded := *desc
	guarded.Methods = make([]grpc.MethodDesc, len(desc.Methods))
	for i, method := range desc.Methods {
		name := mustFullMethodName(desc, method.MethodName)
		method.Handler = s.gate.gateUnaryHandler(name, method.Handler)
		guarded.Methods[i] = method
	}

	guarded.Streams = make([]grpc.StreamDesc, len(desc.Streams))
	for i, stream := range desc.Streams {
		// Streams that only workers and coordinators may open need no read permits, because a session would hold one
		// forever.
		switch name := mustFullMethodName(desc, stream.StreamName); {
		case !isClusterInternalMethod(name):
			stream.Handler = s.gate.gateStreamHandler(name, stream.Handler)
		case name == workpb.StoreService_CreateObject_FullMethodName:
			stream.Handler = s.gate.offerLargeUploadChunks(stream.Handler)
		}
		guarded.Streams[i] = stream
	}

	s.Server.RegisterService(&guarded, server)
}

// mustFullMethodName returns the full gRPC name of a method. It panics if the method is missing from
// allowedRolesByMethod.
func mustFullMethodName(desc *grpc.ServiceDesc, method string) string {
	name := "/" + desc.ServiceName + "/" + method
	if len(allowedRolesByMethod[name]) == 0 {
		panic(fmt.Sprintf("admission: %s has no roles, so any caller could call it", name))
	}
	return name
}

// gateUnaryHandler wraps a unary method's handler. The wrapper takes a read permit, reserves memory for the response,
// and writes the audit log.
func (g *Gate) gateUnaryHandler(method string, handle grpc.MethodHandler) grpc.MethodHandler {
	return func(server any, ctx context.Context, receive func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
		reader, done := g.newRequestReader(ctx, method)
		defer done()
		reservation := &responseReservation{gate: g, caller: reader.caller}
		ctxWithReservation := context.WithValue(ctx, responseReservationKey{}, reservation)

		var request any // kept for the audit log
		readRequest := func(m any) error {
			request = m
			return reader.readRequest(receive, m)
		}
		response, err := handle(server, ctxWithReservation, readRequest, next)
		if isMutatingMethod[method] && !reader.isAudited.Load() {
			g.writeAuditLog(ctx, method, request, response, err)
		}

		if err == nil {
			response, err = reservation.prepareResponse(ctx, response)
		} else if reservation.reservedBytes > 0 {
			g.largeMessageMemory.Release(reservation.caller, reservation.reservedBytes)
		}
		// Somebody waits for the answer to a function's call, and would rather learn of an overload at once.
		if method != pb.JobService_Call_FullMethodName {
			sleepAfterOverloadError(ctx, err)
		}
		return response, err
	}
}

// fullErrorDelay is how long an error with code Full is delayed. The delay limits the load from a client that retries
// immediately.
const fullErrorDelay = 500 * time.Millisecond

func sleepAfterOverloadError(ctx context.Context, err error) {
	if err == nil || api.CodeOf(err) != api.Full {
		return
	}
	_ = sleep.For(ctx, fullErrorDelay)
}

// gateStreamHandler wraps a streaming method's handler. The wrapper takes read permits and writes the audit log.
func (g *Gate) gateStreamHandler(method string, handle grpc.StreamHandler) grpc.StreamHandler {
	return func(server any, stream grpc.ServerStream) error {
		ctx := stream.Context()
		reader, done := g.newRequestReader(ctx, method)
		defer done()

		guarded := &gatedServerStream{ServerStream: stream, requestReader: reader}
		if !isMutatingMethod[method] {
			return handle(server, guarded)
		}

		audited := &auditedStream{ServerStream: guarded}
		err := handle(server, audited)
		g.writeAuditLog(ctx, method, nil, audited.response, err)
		sleepAfterOverloadError(ctx, err)
		return err
	}
}
