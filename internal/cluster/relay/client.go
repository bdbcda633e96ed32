package relay

import (
	"bytes"
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// closeGracePeriod is how long a closed connection may take to deliver its last bytes.
const closeGracePeriod = 10 * time.Second

// Connect returns a relayed connection between a stream's driver and one of its executors. The lease says which of
// the two the caller is, and Connect waits for the other side. The context limits only that wait. Closing the
// connection unblocks its Read and Write, and the other side still gets the bytes that were written.
func Connect(ctx context.Context, coordinator grpc.ClientConnInterface, lease *workpb.LeaseProof) (io.ReadWriteCloser, error) {
	// The call outlives ctx, so ctx may cancel it only until it has been paired.
	callCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	detachFromCtx := context.AfterFunc(ctx, cancel)
	stream, err := openRelayAndAwaitPeer(callCtx, coordinator, lease)
	if detachedInTime := detachFromCtx(); !detachedInTime {
		err = context.Cause(ctx)
	}
	if err != nil {
		cancel()
		return nil, err
	}

	incomingReader, incomingWriter := io.Pipe()
	outgoingReader, outgoingWriter := io.Pipe()
	go func() {
		incomingWriter.CloseWithError(copyFromStream(stream, incomingWriter))
		cancel()
	}()
	go func() { outgoingReader.CloseWithError(copyToStream(stream, outgoingReader)) }()
	return &relayedConn{PipeReader: incomingReader, PipeWriter: outgoingWriter, cancelCall: cancel}, nil
}

// openRelayAndAwaitPeer starts a Relay call and presents the lease. It then waits for the server's first message, which
// is empty and signals that the other side has connected.
func openRelayAndAwaitPeer(
	ctx context.Context, coordinator grpc.ClientConnInterface, lease *workpb.LeaseProof,
) (workpb.RelayService_RelayClient, error) {
	stream, err := workpb.NewRelayServiceClient(coordinator).Relay(ctx)
	if err != nil {
		return nil, err
	}
	// If Send returns EOF, the call has failed, and Recv returns the reason.
	if err := stream.Send(&workpb.RelayRequest{Proof: lease}); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if _, err := stream.Recv(); err != nil {
		return nil, err
	}
	return stream, nil
}

// relayedConn is a Relay call that the server has paired with another worker's call.
type relayedConn struct {
	*io.PipeReader
	*io.PipeWriter
	cancelCall context.CancelFunc
}

// Close closes both directions. The call continues for at most closeGracePeriod, to deliver what was written.
func (c *relayedConn) Close() error {
	time.AfterFunc(closeGracePeriod, c.cancelCall)
	return errors.Join(c.PipeReader.Close(), c.PipeWriter.Close())
}

// copyFromStream copies the bytes from the other worker until the call ends.
func copyFromStream(from workpb.RelayService_RelayClient, to io.Writer) error {
	for {
		response, err := from.Recv()
		if err != nil {
			return err
		}
		// After Close, this write fails. Keep receiving anyway, so that the call stays open until copyToStream has
		// finished.
		_, _ = to.Write(response.GetData())
	}
}

// copyToStream sends bytes until the connection is closed.
func copyToStream(to workpb.RelayService_RelayClient, from io.Reader) error {
	buffer := make([]byte, maxMessageDataBytes)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return to.CloseSend()
		}
		// Drop the error from Send, because the connection's Read reports why the call failed.
		if err := to.Send(&workpb.RelayRequest{Data: bytes.Clone(buffer[:n])}); err != nil {
			return errPeerLost
		}
	}
}
