package remote

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// retryDelay is the wait before a retry.
const retryDelay = 100 * time.Millisecond

// Client is a store that is reached through a coordinator. It retries interrupted calls until
// their context ends, because another coordinator may take over. It is safe for concurrent
// use.
type Client struct {
	temp string
	stub atomic.Pointer[stub]
}

type stub struct{ workpb.StoreServiceClient }

var _ store.Store = (*Client)(nil)

// New returns a client whose calls wait until Use is called. Create spools its content to the
// folder temp, so that it can retry.
func New(temp string) *Client { return &Client{temp: temp} }

// Use sets the connection for new calls and for retries.
func (c *Client) Use(conn grpc.ClientConnInterface) {
	c.stub.Store(&stub{workpb.NewStoreServiceClient(conn)})
}

// retry repeats a call until it succeeds or fails permanently, or ctx ends.
func (c *Client) retry(ctx context.Context, call func(workpb.StoreServiceClient) error) error {
	for {
		err := error(rpc.Errorf(api.Unavailable, "no coordinator is known yet"))
		if stub := c.stub.Load(); stub != nil {
			err = call(stub)
		}
		if !retryable(err) || ctx.Err() != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(retryDelay):
		}
	}
}

// retryable reports whether a failed call should be retried. That is the case if the coordinator is unreachable or
// no longer the leader, or if the connection was replaced during the call.
func retryable(err error) bool {
	if err == nil {
		return false
	}
	code := api.CodeOf(err)
	return code == api.Unavailable || code == api.NotLeader || code == api.Cancelled
}

// Create implements Store. If a retry finds that the object exists, Create succeeds. Outputs have unique names, so
// an earlier try of this same call must have created the object.
func (c *Client) Create(ctx context.Context, name string, content io.Reader) error {
	spooled := newSpool(c.temp, content)
	defer spooled.close()
	tries := 0
	err := c.retry(ctx, func(client workpb.StoreServiceClient) error {
		data, err := spooled.open()
		if err != nil {
			return err
		}
		tries++
		err = send(ctx, client, name, data)
		if spooled.failed() {
			return nil
		}
		return err
	})
	switch {
	case spooled.failed():
		err = spooled.readErr
	case tries > 1 && status.Code(err) == codes.AlreadyExists:
		err = nil
	}
	return storeError("create", name, err)
}

// send makes one attempt to send an object.
func send(ctx context.Context, client workpb.StoreServiceClient, name string, content io.Reader) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // abort the stream on errors, so that the server doesn't see a clean end
	stream, err := client.CreateObject(ctx, grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	message := &workpb.CreateObjectRequest{Name: name, Lease: LeaseOf(ctx)}
	chunk := make([]byte, chunkBytes)
	for {
		n, err := protocol.ReadChunk(content, chunk)
		last := err == io.EOF
		if err != nil && !last {
			return err
		}
		message.Data = chunk[:n]
		// Finish after the last chunk or a failed Send. In the second case, CloseAndRecv returns the cause.
		if stream.Send(message) != nil || last {
			_, err := stream.CloseAndRecv()
			return err
		}
		message.Name = ""
		message.Lease = nil
	}
}

// Read implements Store. The reader resumes at its offset after an interruption.
func (c *Client) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancel(ctx)
	r := &reader{client: c, ctx: ctx, cancel: cancel, name: name, offset: offset, left: length}
	if err := r.fill(); err != nil && !errors.Is(err, io.EOF) {
		cancel()
		return nil, err
	}
	return r, nil
}

// reader reads an object from a ReadObject stream.
type reader struct {
	client *Client
	ctx    context.Context
	cancel context.CancelFunc
	name   string
	// offset is the next byte to request. left is the number of bytes still wanted, or negative to read to the
	// end.
	offset, left int64
	stream       grpc.ServerStreamingClient[workpb.ReadObjectResponse]
	rest         []byte
}

// Read returns received bytes, and waits if there are none.
func (r *reader) Read(into []byte) (int, error) {
	if len(r.rest) == 0 && len(into) > 0 {
		if err := r.fill(); err != nil {
			return 0, err
		}
	}
	n := copy(into, r.rest)
	r.rest = r.rest[n:]
	return n, nil
}

// Close cancels the stream.
func (r *reader) Close() error {
	r.cancel()
	return nil
}

// fill receives the next chunk. It returns io.EOF after the last one.
func (r *reader) fill() error {
	if r.left == 0 {
		return io.EOF
	}
	err := r.client.retry(r.ctx, func(client workpb.StoreServiceClient) error {
		err := r.receive(client)
		if err != nil {
			r.stream = nil
		}
		return err
	})
	if errors.Is(err, io.EOF) {
		r.left = 0
		return io.EOF
	}
	return storeError("read", r.name, err)
}

func (r *reader) receive(client workpb.StoreServiceClient) (err error) {
	if r.stream == nil {
		request := &workpb.ReadObjectRequest{Name: r.name, Offset: r.offset, Lease: LeaseOf(r.ctx)}
		if r.left > 0 {
			request.Length = proto.Int64(r.left)
		}
		r.stream, err = client.ReadObject(r.ctx, request, grpc.WaitForReady(true))
		if err != nil {
			return err
		}
	}
	chunk, err := r.stream.Recv()
	if err != nil {
		return err
	}
	r.rest = chunk.GetData()
	r.offset += int64(len(r.rest))
	if r.left > 0 {
		r.left = max(r.left-int64(len(r.rest)), 0)
	}
	return nil
}

// List implements Store, but works only for a bookmark's folder. The returned objects have only their Name set.
func (c *Client) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		request := &workpb.ListObjectsRequest{Prefix: prefix, After: after, Lease: LeaseOf(ctx)}
		for page := (&workpb.ListObjectsResponse{More: true}); page.More; {
			err := c.retry(ctx, func(client workpb.StoreServiceClient) (err error) {
				page, err = client.ListObjects(ctx, request, grpc.WaitForReady(true))
				return err
			})
			if err != nil {
				yield(store.Object{}, storeError("list", prefix, err))
				return
			}
			for _, request.After = range page.Names {
				if !yield(store.Object{Name: request.After}, nil) {
					return
				}
			}
		}
	}
}

// Delete implements Store.
func (c *Client) Delete(ctx context.Context, name string) error {
	return storeError("delete", name, c.retry(ctx, func(client workpb.StoreServiceClient) error {
		_, err := client.DeleteObject(ctx, &workpb.DeleteObjectRequest{Name: name, Lease: LeaseOf(ctx)}, grpc.WaitForReady(true))
		return err
	}))
}

// CheckReader asks the coordinator whether another worker may read an output from this worker.
func (c *Client) CheckReader(ctx context.Context, r *workpb.CheckReaderRequest) error {
	return c.retry(ctx, func(client workpb.StoreServiceClient) error {
		_, err := client.CheckReader(ctx, r, grpc.WaitForReady(true))
		return err
	})
}

// Close does nothing: the caller of Use owns the connection.
func (c *Client) Close() error { return nil }

// storeError converts a gRPC error to the errors of package store, and adds context.
func storeError(op, name string, err error) error {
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
