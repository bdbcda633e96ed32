// Package flight serves results by Arrow Flight. It encodes the few required Flight messages itself, and sends
// record batches exactly as workers wrote them. An implementation of Server finds the result and checks access.
//
// This package is not part of the public API, and makes no compatibility promise.
package flight

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/coordinator/raw"
)

// Server provides the results.
type Server interface {
	// Info describes the named result. The name comes from the path or the command of a Flight descriptor.
	Info(ctx context.Context, name string) (Info, error)
	// Get finds the result for a ticket, and calls the function pass for each of its frames.
	Get(ctx context.Context, ticket string, pass func(frame []byte) error) error
}

// Info describes a result.
type Info struct {
	// Schema is the result's first frame.
	Schema []byte
	// Ticket identifies the result in a call to Get.
	Ticket         string
	Records, Bytes int64
}

// Full names of the methods that are served.
const (
	service       = "arrow.flight.protocol.FlightService"
	GetFlightInfo = "/" + service + "/GetFlightInfo"
	DoGet         = "/" + service + "/DoGet"
)

// Desc describes the service to gRPC. The gRPC server must use [raw.Codec].
var Desc = grpc.ServiceDesc{
	ServiceName: service,
	HandlerType: (*Server)(nil),
	Methods:     []grpc.MethodDesc{{MethodName: "GetFlightInfo", Handler: getFlightInfo}},
	Streams:     []grpc.StreamDesc{{StreamName: "DoGet", Handler: doGet, ServerStreams: true}},
	Metadata:    "Flight.proto",
}

// Field numbers in Flight.proto.
const (
	descriptorCommand = 2
	descriptorPath    = 3
	ticketBytes       = 1
	endpointTicket    = 1
	infoSchema        = 1
	infoDescriptor    = 2
	infoEndpoint      = 3
	infoRecords       = 4
	infoBytes         = 5
)

func getFlightInfo(server any, ctx context.Context, decode func(any) error, guard grpc.UnaryServerInterceptor) (any, error) {
	var descriptor raw.Message
	if err := decode(&descriptor); err != nil {
		return nil, err
	}
	answer := func(ctx context.Context, _ any) (any, error) {
		name, ok := raw.Field(descriptor, descriptorPath)
		if !ok {
			name, _ = raw.Field(descriptor, descriptorCommand)
		}
		info, err := server.(Server).Info(ctx, string(name))
		if err != nil {
			return nil, err
		}
		return info.encode(descriptor)
	}
	if guard == nil {
		return answer(ctx, &descriptor)
	}
	return guard(ctx, &descriptor, &grpc.UnaryServerInfo{Server: server, FullMethod: GetFlightInfo}, answer)
}

func (i Info) encode(descriptor []byte) (*raw.Message, error) {
	schema, _, err := IPC(i.Schema)
	if err != nil {
		return nil, err
	}
	m := raw.Append(nil, infoSchema, schema)
	m = raw.Append(m, infoDescriptor, descriptor)
	m = raw.Append(m, infoEndpoint, raw.Append(nil, endpointTicket, raw.Append(nil, ticketBytes, []byte(i.Ticket))))
	m = protowire.AppendVarint(protowire.AppendTag(m, infoRecords, protowire.VarintType), uint64(i.Records))
	m = protowire.AppendVarint(protowire.AppendTag(m, infoBytes, protowire.VarintType), uint64(i.Bytes))
	return (*raw.Message)(&m), nil
}

func doGet(server any, stream grpc.ServerStream) error {
	var ticket raw.Message
	if err := stream.RecvMsg(&ticket); err != nil {
		return err
	}
	name, _ := raw.Field(ticket, ticketBytes)
	return server.(Server).Get(stream.Context(), string(name), func(frame []byte) error {
		return stream.SendMsg((*raw.Message)(&frame))
	})
}
