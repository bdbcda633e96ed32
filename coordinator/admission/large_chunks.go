package admission

import (
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// A worker uploads an object to the coordinator's store as a stream of chunks. It starts with small chunks, which need
// no reserved memory. If the upload fills those chunks, its link is fast enough and memory is available, the
// coordinator sends a header that allows large chunks. Their memory stays reserved until the upload ends.

const (
	// largeChunkReservationBytes is reserved for an upload with large chunks. It covers three copies of a message: as
	// received, joined and decoded.
	largeChunkReservationBytes = 3 * readPermitBytes
	// maxLargeChunkTransferTime is the longest that a large chunk may take at an upload's rate so far. A worker
	// receives nothing while a chunk is in transit, and its keepalive ping may be queued behind the chunk. On a slower
	// link, the worker could therefore close a healthy connection, which it does after 40 seconds of silence.
	maxLargeChunkTransferTime = 20 * time.Second
)

// offerLargeUploadChunks wraps the handler of CreateObject, and decides whether a worker may send large chunks; see
// remote.LargeChunksHeader. Unlike a client's call, an upload never waits for memory, because it stays open for as long
// as its batch runs. Uploads that are idle or frozen can therefore only limit other uploads to small chunks.
func (g *Gate) offerLargeUploadChunks(handle grpc.StreamHandler) grpc.StreamHandler {
	return func(server any, stream grpc.ServerStream) error {
		upload := &objectUploadStream{
			ServerStream:     stream,
			largeChunkMemory: g.largeUploadChunkMemory,
			caller:           CallerName(stream.Context()),
			startedAt:        time.Now(),
		}
		err := handle(server, upload)
		if upload.hasReservedChunkMemory {
			g.largeUploadChunkMemory.Release(upload.caller, largeChunkReservationBytes)
		}
		return err
	}
}

// objectUploadStream is the stream of a CreateObject call.
type objectUploadStream struct {
	grpc.ServerStream
	largeChunkMemory       *Budget
	caller                 string
	startedAt              time.Time
	receivedBytes          int64
	hasReservedChunkMemory bool
}

// RecvMsg reads a chunk, and allows large chunks as soon as they are useful and their memory is available.
func (u *objectUploadStream) RecvMsg(m any) error {
	if err := u.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if u.hasReservedChunkMemory {
		return nil
	}

	size := len(m.(*workpb.CreateObjectRequest).GetData())
	if size > protocol.MaxRequestChunkBytes {
		return rpc.Errorf(api.Invalid, "the chunk has %d bytes, and at most %d are allowed", size, protocol.MaxRequestChunkBytes)
	}
	u.receivedBytes += int64(size)

	bytesPerSecond := float64(u.receivedBytes) / time.Since(u.startedAt).Seconds()
	isLinkTooSlow := bytesPerSecond*maxLargeChunkTransferTime.Seconds() < remote.LargeChunkBytes
	if size < remote.SmallChunkBytes || isLinkTooSlow {
		return nil
	}

	u.hasReservedChunkMemory = u.largeChunkMemory.TryAcquire(u.caller, largeChunkReservationBytes)
	if !u.hasReservedChunkMemory {
		return nil
	}
	return u.SendHeader(metadata.Pairs(remote.LargeChunksHeader, "true"))
}
