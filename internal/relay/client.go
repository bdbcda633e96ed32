package relay

import (
	"bytes"
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// linger is how long a closed connection may take to deliver its last bytes.
const linger = 10 * time.Second

// Connect waits for a partner: an executor if the lease is a keeper's, and otherwise the keeper. The context
// limits only that wait. Closing the connection unblocks its Read and Write, and the partner still gets the bytes
// that were written.
func Connect(ctx context.Context, coordinator grpc.ClientConnInterface, lease *workpb.LeaseProof) (io.ReadWriteCloser, error) {
	calling, cancel := context.WithCancel(context.WithoutCancel(ctx))
	keep := context.AfterFunc(ctx, cancel)
	stream, err := workpb.NewRelayServiceClient(coordinator).Relay(calling)
	if err == nil {
		if err = stream.Send(&workpb.RelayRequest{Proof: lease}); err == nil || errors.Is(err, io.EOF) { // Recv has the reason for EOF
			_, err = stream.Recv()
		}
	}
	if !keep() {
		err = context.Cause(ctx)
	}
	if err != nil {
		cancel()
		return nil, err
	}
	in, received := io.Pipe()
	unsent, out := io.Pipe()
	go func() {
		received.CloseWithError(download(stream, received))
		cancel()
	}()
	go func() { unsent.CloseWithError(upload(stream, unsent)) }()
	return &conn{in, out, cancel}, nil
}

// conn is a call that has a partner.
type conn struct {
	*io.PipeReader
	*io.PipeWriter
	cancel context.CancelFunc // ends the call
}

// Close closes both directions.
func (c *conn) Close() error {
	time.AfterFunc(linger, c.cancel)
	return errors.Join(c.PipeReader.Close(), c.PipeWriter.Close())
}

// download copies the partner's bytes until the call ends.
func download(from workpb.RelayService_RelayClient, to io.Writer) error {
	for {
		response, err := from.Recv()
		if err != nil {
			return err
		}
		_, _ = to.Write(response.GetData()) // after Close, discard the data but keep the call open for the upload
	}
}

// upload sends bytes until the connection is closed.
func upload(to workpb.RelayService_RelayClient, from io.Reader) error {
	buffer := make([]byte, maxData)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return to.CloseSend()
		}
		if to.Send(&workpb.RelayRequest{Data: bytes.Clone(buffer[:n])}) != nil { // Read gets the reason
			return errLost
		}
	}
}
