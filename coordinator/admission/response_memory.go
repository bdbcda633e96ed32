package admission

import (
	"context"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/rawproto"
)

// responseReservation is the memory reserved for a call's response. A client may read the response late or never, so
// the memory stays reserved until the last byte is written or the connection ends.
type responseReservation struct {
	gate          *Gate
	caller        string
	reservedBytes int64
}

type responseReservationKey struct{}

// ReserveResponseMemory reserves memory for a call's response before the response is built. Use it at most once per
// call. If no memory is free after acquireTimeout, it returns an *api.Error with code Full.
func ReserveResponseMemory(ctx context.Context, bytes int) error {
	reservation, ok := ctx.Value(responseReservationKey{}).(*responseReservation)
	if !ok {
		return nil
	}
	return reservation.reserve(ctx, int64(bytes))
}

// ReserveMemoryIfResponseIsLarge is like ReserveResponseMemory, for a response whose exact size is known. It reserves
// nothing if the charge for the open call covers that size.
func ReserveMemoryIfResponseIsLarge(ctx context.Context, bytes int) error {
	if bytes <= maxSmallMessageBytes {
		return nil
	}
	return ReserveResponseMemory(ctx, bytes)
}

func (r *responseReservation) reserve(ctx context.Context, bytes int64) error {
	if err := r.gate.largeMessageMemory.Acquire(ctx, r.caller, bytes); err != nil {
		return api.AsError(err)
	}
	r.reservedBytes = bytes
	return nil
}

// prepareResponse reserves memory for a large response. It returns the response in a wrapper that releases the memory
// once the response is written.
func (r *responseReservation) prepareResponse(ctx context.Context, response any) (any, error) {
	m, ok := response.(proto.Message)
	if size := proto.Size(m); r.reservedBytes == 0 && size > maxSmallMessageBytes {
		if err := r.reserve(ctx, int64(size)); err != nil {
			return nil, err
		}
	}
	if !ok || r.reservedBytes == 0 {
		return response, nil
	}

	release := sync.OnceFunc(func() { r.gate.largeMessageMemory.Release(r.caller, r.reservedBytes) })
	data, err := proto.Marshal(m)
	if err != nil {
		release()
		return nil, err
	}

	// gRPC may never report the message as written if the connection breaks, so that releases the memory too.
	connection := ctx.Value(connectionContextKey{}).(*connectionContext)
	stopWatchingConnection := context.AfterFunc(connection.ctx, release)
	onWritten := func() {
		stopWatchingConnection()
		release()
	}
	return &rawproto.MessageWithCallback{Data: data, OnWritten: onWritten}, nil
}
