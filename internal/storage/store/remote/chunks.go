package remote

import (
	"sync/atomic"

	"google.golang.org/grpc"
)

// A coordinator's flow-control window is only 256 KiB, because gRPC has one window size for all calls, and every
// client's call is charged for it. However, gRPC extends a stream's window to cover the message that is being read, so
// an upload moves about one message per round trip, and larger messages make it faster.
//
// An upload starts with small chunks. If the server has reserved memory for large chunks, it says so in its response
// header, and the client switches to them. Neither side waits for the other, which means that the upload simply
// continues with small chunks if the server has no memory to spare, or if either side doesn't implement the header.
const (
	// SmallChunkBytes is the initial amount of data in each message of CreateObject. The first message fits into the
	// window together with its name and lease, so it arrives without a round trip.
	SmallChunkBytes = 248 << 10
	// LargeChunkBytes is the amount after LargeChunksHeader has arrived. It is below gRPC's message limit of 4 MiB.
	LargeChunkBytes = 4<<20 - 64<<10
	// LargeChunksHeader is the key of the response header that allows large chunks for the rest of the call.
	LargeChunksHeader = "millrace-large-chunks"
)

// watchChunkLimit returns the number of bytes that a stream's next chunk may contain, and keeps that number up to
// date until the stream ends.
func watchChunkLimit(stream grpc.ClientStream) *atomic.Int64 {
	var limit atomic.Int64
	limit.Store(SmallChunkBytes)
	go func() {
		if header, err := stream.Header(); err == nil && len(header.Get(LargeChunksHeader)) > 0 {
			limit.Store(LargeChunkBytes)
		}
	}()
	return &limit
}
