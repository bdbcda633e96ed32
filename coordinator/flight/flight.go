// Package flight serves results by Arrow Flight. It encodes the few Flight messages that this
// needs, and passes record batches as the bytes that workers wrote. Its Server finds the result and
// checks access.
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
	// Info describes the result that a descriptor's path or command names.
	Info(ctx context.Context, name string) (Info, error)
	// Get calls pass for each frame of the result that a ticket names.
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

// Desc describes the service to gRPC. The server must have [raw.Codec].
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
