package remote

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// Client is a store that is reached through a coordinator. Its LeaderConn retries interrupted calls: an upload starts
// again from a local copy of its content (the spool), and a download resumes at its offset. It is safe for concurrent
// use.
type Client struct {
	spoolFolder string
	leaderConn  *LeaderConn
}

var _ store.Store = (*Client)(nil)

// NewClient returns a client that uses leaderConn. Create copies its content to spoolFolder, so that it can retry.
func NewClient(spoolFolder string, leaderConn *LeaderConn) *Client {
	return &Client{spoolFolder, leaderConn}
}

func (c *Client) retry(ctx context.Context, call func(workpb.StoreServiceClient) error) error {
	return c.leaderConn.CallWithRetry(ctx, func(conn grpc.ClientConnInterface) error { return call(workpb.NewStoreServiceClient(conn)) })
}

// Create implements Store. If a retry finds that the object exists, Create succeeds. Outputs have unique names, so
// an earlier try of this same call must have created the object.
func (c *Client) Create(ctx context.Context, name string, content io.Reader) error {
	spooled := newSpoolingReader(c.spoolFolder, content)
	defer spooled.close()
	return c.createFromSpool(ctx, name, spooled)
}

// createFromSpool uploads an object, and starts again from its first byte after each interruption.
func (c *Client) createFromSpool(ctx context.Context, name string, spooled *spoolingReader) error {
	err := c.retry(ctx, func(client workpb.StoreServiceClient) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel() // abort the stream on errors, so that the server doesn't see a clean end
		stream, err := client.CreateObject(ctx)
		if err != nil {
			return err
		}
		data, err := spooled.openFromStart()
		if err != nil {
			return err
		}

		err = sendObject(ctx, stream, name, data)
		if spooled.hasReadFailed() {
			return nil // a retry can't repair the content, so stop here, and report its error below
		}
		return err
	})

	switch {
	case spooled.hasReadFailed():
		err = spooled.readErr
	// An earlier try has created the object, but its response was lost.
	case spooled.openCount > 1 && status.Code(err) == codes.AlreadyExists:
		err = nil
	}
	return toStoreError("create", name, err)
}

// sendObject makes one attempt to send an object.
func sendObject(ctx context.Context, stream workpb.StoreService_CreateObjectClient, name string, content io.Reader) error {
	message := &workpb.CreateObjectRequest{Name: name, Lease: LeaseFromContext(ctx)}
	chunkLimit := watchChunkLimit(stream)
	chunk := bytes.NewBuffer(make([]byte, 0, readChunkBytes+bytes.MinRead)) // ReadFrom would otherwise double the buffer

	for {
		limit := chunkLimit.Load()
		chunk.Reset()
		n, err := chunk.ReadFrom(io.LimitReader(content, limit))
		if err != nil {
			return err
		}

		last := n < limit
		message.Data = chunk.Bytes()
		// Finish after the last chunk or a failed Send. In the second case, CloseAndRecv returns the cause.
		if stream.Send(message) != nil || last {
			_, err := stream.CloseAndRecv()
			return err
		}
		// Only the first message carries the name and the lease.
		message.Name = ""
		message.Lease = nil
	}
}

// Read implements Store. The reader resumes at its offset after an interruption.
func (c *Client) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	r := c.newReader(ctx, name, offset, length)
	if err := r.receiveChunkWithRetry(); err != nil && !errors.Is(err, io.EOF) {
		r.cancel()
		return nil, err
	}
	return r, nil
}

// newReader returns a reader that makes no call before its first Read.
func (c *Client) newReader(ctx context.Context, name string, offset, length int64) *objectReader {
	ctx, cancel := context.WithCancel(ctx)
	return &objectReader{client: c, ctx: ctx, cancel: cancel, objectName: name, offset: offset, remainingBytes: length}
}

// objectReader reads an object from a ReadObject stream.
type objectReader struct {
	client     *Client
	ctx        context.Context
	cancel     context.CancelFunc
	objectName string
	// offset is the next byte to request. remainingBytes is the number of bytes still wanted, or negative to read to
	// the end.
	offset, remainingBytes int64
	stream                 grpc.ServerStreamingClient[workpb.ReadObjectResponse]
	unreadBytes            []byte
}

// Read returns received bytes, and waits if there are none.
func (r *objectReader) Read(into []byte) (int, error) {
	if len(r.unreadBytes) == 0 && len(into) > 0 {
		if err := r.receiveChunkWithRetry(); err != nil {
			return 0, err
		}
	}
	n := copy(into, r.unreadBytes)
	r.unreadBytes = r.unreadBytes[n:]
	return n, nil
}

// Close cancels the stream.
func (r *objectReader) Close() error {
	r.cancel()
	return nil
}

// receiveChunkWithRetry receives the next chunk. It returns io.EOF after the last one.
func (r *objectReader) receiveChunkWithRetry() error {
	if r.remainingBytes == 0 {
		return io.EOF
	}
	err := r.client.retry(r.ctx, func(client workpb.StoreServiceClient) error {
		err := r.receiveChunk(client)
		if err != nil {
			r.stream = nil
		}
		return err
	})
	if errors.Is(err, io.EOF) {
		r.remainingBytes = 0
		return io.EOF
	}
	return toStoreError("read", r.objectName, err)
}

// receiveChunk receives the next chunk into unreadBytes. If there is no stream, it opens one at the current offset.
func (r *objectReader) receiveChunk(client workpb.StoreServiceClient) (err error) {
	if r.stream == nil {
		request := &workpb.ReadObjectRequest{Name: r.objectName, Offset: r.offset, Lease: LeaseFromContext(r.ctx)}
		if r.remainingBytes > 0 {
			request.Length = proto.Int64(r.remainingBytes)
		}
		r.stream, err = client.ReadObject(r.ctx, request)
		if err != nil {
			return err
		}
	}

	chunk, err := r.stream.Recv()
	if err != nil {
		return err
	}
	r.unreadBytes = chunk.GetData()
	r.advanceOffset(len(r.unreadBytes))
	return nil
}

// advanceOffset removes n bytes from the start of the range that is still to be requested.
func (r *objectReader) advanceOffset(n int) {
	r.offset += int64(n)
	if r.remainingBytes > 0 {
		r.remainingBytes = max(r.remainingBytes-int64(n), 0)
	}
}

// List implements Store, but works only for the folder of a bookmark or of a stream's state. The returned objects have
// only their Name set.
func (c *Client) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		request := &workpb.ListObjectsRequest{Prefix: prefix, StartAfter: after, Lease: LeaseFromContext(ctx)}
		for page := (&workpb.ListObjectsResponse{HasMore: true}); page.HasMore; {
			err := c.retry(ctx, func(client workpb.StoreServiceClient) (err error) {
				page, err = client.ListObjects(ctx, request)
				return err
			})
			if err != nil {
				yield(store.Object{}, toStoreError("list", prefix, err))
				return
			}

			for _, name := range page.Names {
				request.StartAfter = name
				if !yield(store.Object{Name: name}, nil) {
					return
				}
			}
		}
	}
}

// Delete implements Store.
func (c *Client) Delete(ctx context.Context, name string) error {
	return toStoreError("delete", name, c.retry(ctx, func(client workpb.StoreServiceClient) error {
		_, err := client.DeleteObject(ctx, &workpb.DeleteObjectRequest{Name: name, Lease: LeaseFromContext(ctx)})
		return err
	}))
}

// AuthorizePeerRead asks the coordinator whether another worker may read an output from this worker.
func (c *Client) AuthorizePeerRead(ctx context.Context, r *workpb.CheckReaderRequest) error {
	return c.retry(ctx, func(client workpb.StoreServiceClient) error {
		_, err := client.CheckReader(ctx, r)
		return err
	})
}

// Close does nothing: the caller of NewClient owns the connection.
func (c *Client) Close() error { return nil }

// toStoreError converts a gRPC error to the errors of package store, and adds context.
func toStoreError(op, name string, err error) error {
	if err == nil {
		return nil
	}
	switch status.Code(err) {
	case codes.AlreadyExists:
		err = store.ErrExists
	case codes.NotFound:
		err = store.ErrMissing
	case codes.OutOfRange:
		err = store.FullError{Reason: status.Convert(err).Message()}
	case codes.PermissionDenied:
		err = fmt.Errorf("%w: %w", fs.ErrPermission, err)
	}
	return fmt.Errorf("%s %s through the coordinator: %w", op, name, err)
}
