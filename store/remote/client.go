package remote

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
)

// pause is how long a broken call waits before it is made again.
const pause = 100 * time.Millisecond

// Client is a store behind a coordinator. A call that its coordinator does not end is
// made again until its context is done: another one may lead by then. It is safe for
// use by several goroutines.
type Client struct {
	temp string
	way  atomic.Pointer[way]
}

type way struct{ pb.StoreServiceClient }

var _ store.Store = (*Client)(nil)

// New returns a client that goes nowhere before Use. What it sends is kept in temporary
// files in a folder until it has arrived.
func New(temp string) *Client { return &Client{temp: temp} }

// Use has calls go through a connection from now on, those too that break on the one
// before.
func (c *Client) Use(conn grpc.ClientConnInterface) {
	c.way.Store(&way{pb.NewStoreServiceClient(conn)})
}

// insist makes a call until it is answered.
func (c *Client) insist(ctx context.Context, call func(pb.StoreServiceClient) error) error {
	for {
		err := error(api.Errorf(api.Unavailable, "no coordinator is known yet"))
		if way := c.way.Load(); way != nil {
			err = call(way)
		}
		if !broken(err) || ctx.Err() != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pause):
		}
	}
}

// broken says whether a call may end otherwise when it is made again: its coordinator is
// gone or leads no more, or its connection was closed for another one.
func broken(err error) bool {
	if err == nil {
		return false
	}
	code := api.CodeOf(err)
	return code == api.Unavailable || code == api.NotLeader || code == api.Cancelled
}

// Create makes an object. An attempt's outputs have names of their own, so one that is
// there after a broken call is what that call has made.
func (c *Client) Create(ctx context.Context, name string, content io.Reader) error {
	kept := keep(c.temp, content)
	defer kept.close()
	tries := 0
	err := c.insist(ctx, func(client pb.StoreServiceClient) error {
		again, err := kept.open()
		if err != nil {
			return err
		}
		tries++
		if err = send(ctx, client, name, again); kept.failed() {
			return nil
		}
		return err
	})
	switch {
	case kept.failed():
		err = kept.over
	case tries > 1 && status.Code(err) == codes.AlreadyExists:
		err = nil
	}
	return named("create", name, err)
}

// send sends an object once.
func send(ctx context.Context, client pb.StoreServiceClient, name string, content io.Reader) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // what breaks off must not look like an end
	stream, err := client.CreateObject(ctx, grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	message, piece := &pb.CreateObjectRequest{Name: name, Lease: leaseOf(ctx)}, make([]byte, pieceBytes)
	for {
		n, err := io.ReadFull(content, piece)
		over := errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
		if err != nil && !over {
			return err
		}
		message.Data = piece[:n]
		if stream.Send(message) != nil || over { // its end says why
			_, err := stream.CloseAndRecv()
			return err
		}
		message.Name, message.Lease = "", nil
	}
}

// Read returns a part of an object. Where it breaks off it is read on from there.
func (c *Client) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancel(ctx)
	r := &reader{client: c, ctx: ctx, cancel: cancel, name: name, at: offset, left: length}
	if err := r.fill(); err != nil && !errors.Is(err, io.EOF) {
		cancel()
		return nil, err
	}
	return r, nil
}

// reader reads an object that is being sent.
type reader struct {
	client   *Client
	ctx      context.Context
	cancel   context.CancelFunc
	name     string
	at, left int64 // where to read on, and how much; negative for all that follows
	stream   grpc.ServerStreamingClient[pb.ReadObjectResponse]
	rest     []byte
}

// Read gives what has come.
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

// Close ends the reading.
func (r *reader) Close() error {
	r.cancel()
	return nil
}

// fill waits for the next piece. It is io.EOF behind the last.
func (r *reader) fill() error {
	if r.left == 0 {
		return io.EOF
	}
	err := r.client.insist(r.ctx, func(client pb.StoreServiceClient) error {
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
	return named("read", r.name, err)
}

func (r *reader) receive(client pb.StoreServiceClient) (err error) {
	if r.stream == nil {
		request := &pb.ReadObjectRequest{Name: r.name, Offset: r.at, Lease: leaseOf(r.ctx)}
		if r.left > 0 {
			request.Length = proto.Int64(r.left)
		}
		if r.stream, err = client.ReadObject(r.ctx, request, grpc.WaitForReady(true)); err != nil {
			return err
		}
	}
	piece, err := r.stream.Recv()
	if err != nil {
		return err
	}
	r.rest = piece.GetData()
	r.at += int64(len(r.rest))
	if r.left > 0 {
		r.left = max(r.left-int64(len(r.rest)), 0)
	}
	return nil
}

// List is not offered: workers are told what to read.
func (c *Client) List(context.Context, string, string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		yield(store.Object{}, fmt.Errorf("list a store through its coordinator: %w", errors.ErrUnsupported))
	}
}

// Delete removes an object.
func (c *Client) Delete(ctx context.Context, name string) error {
	return named("delete", name, c.insist(ctx, func(client pb.StoreServiceClient) error {
		_, err := client.DeleteObject(ctx, &pb.DeleteObjectRequest{Name: name, Lease: leaseOf(ctx)}, grpc.WaitForReady(true))
		return err
	}))
}

// Close does nothing: connections are closed by who made them.
func (c *Client) Close() error { return nil }

// named is the error of a call as a store says it.
func named(what, name string, err error) error {
	if err == nil {
		return nil
	}
	switch status.Code(err) {
	case codes.AlreadyExists:
		err = store.ErrExists
	case codes.NotFound:
		err = store.ErrMissing
	}
	return fmt.Errorf("%s %s through the coordinator: %w", what, name, err)
}
