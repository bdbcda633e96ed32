package admission

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/raw"
)

const (
	// smallMessage is the largest message that needs no reservation, in bytes. The call's own
	// charge covers it.
	smallMessage = 64 << 10
	// maxRequest limits every request except a submission, in bytes: 1 MiB of data and its fields.
	maxRequest = 1<<20 + 1<<10
	// copies is how many copies of a message a call holds: received, decoded and stored.
	copies = 3
	// maxListBytes limits the memory for the decoded lists of one request. It has room for
	// a job with the most uploads and inline records.
	maxListBytes = 64 << 20
	// A large message must arrive within arrivalGrace plus its size at minBytesPerSecond, because
	// other callers wait for its memory.
	arrivalGrace, minBytesPerSecond = 10 * time.Second, 1 << 20
)

// incoming is gRPC's transport stream. It gives the length of a message before its content.
type incoming interface {
	ReadMessageHeader(header []byte) error
	Read(n int) (mem.BufferSlice, error)
}

// inbound reads the messages of a call, and reserves memory for each.
type inbound struct {
	gate   *Gate
	ctx    context.Context
	from   incoming
	codec  encoding.CodecV2
	caller string
	limit  int // of a message, in bytes
	head   [5]byte

	mu   sync.Mutex
	has  int64 // bytes reserved for the last message
	over bool  // the call has ended, though a read may still run
}

func (g *Gate) newInbound(ctx context.Context) *inbound {
	from := grpc.ServerTransportStreamFromContext(ctx).(incoming)
	in := &inbound{gate: g, ctx: ctx, from: from, codec: raw.Codec(), caller: Caller(ctx), limit: maxRequest}
	if method, _ := grpc.Method(ctx); method == pb.JobService_SubmitJob_FullMethodName {
		in.limit = api.MaxMessageBytes
	}
	return in
}

// read decodes the next message into m; io.EOF after the last.
func (i *inbound) read(m any) error {
	i.hold(0)
	if err := i.from.ReadMessageHeader(i.head[:]); err != nil {
		return readError(err)
	}
	size := int(binary.BigEndian.Uint32(i.head[1:]))
	switch {
	case i.head[0] != 0:
		return status.Error(codes.Unimplemented, "compressed messages are not supported")
	case size > i.limit:
		return api.Errorf(api.Invalid, "the request has %d bytes; at most %d are allowed", size, i.limit)
	case size > smallMessage:
		if err := i.gate.messages.Take(i.ctx, i.caller, copies*int64(size)); err != nil {
			return api.AsError(err)
		}
		if !i.hold(copies * int64(size)) {
			return status.Error(codes.Canceled, "the call is over")
		}
	}
	data, err := i.receive(size)
	if err != nil {
		return err
	}
	whole := data.MaterializeToBuffer(mem.DefaultBufferPool())
	data.Free()
	defer whole.Free()
	if err := i.reserveLists(whole.ReadOnlyData(), m); err != nil {
		return err
	}
	if err := i.codec.Unmarshal(mem.BufferSlice{whole}, m); err != nil {
		return status.Errorf(codes.Internal, "decode a request: %v", err)
	}
	return nil
}

// reserveLists takes more memory for a message whose decoded lists exceed its reservation. It
// doesn't wait for the memory, because the message is already here.
func (i *inbound) reserveLists(data []byte, m any) error {
	message, ok := m.(proto.Message)
	if !ok {
		return nil
	}
	lists, reserved := api.ListBytes(data, message.ProtoReflect().Descriptor()), copies*int64(len(data))
	switch {
	case lists > maxListBytes:
		return api.Errorf(api.Invalid, "the request has too many entries in its lists: put records in a file, and name folders or patterns in place of files")
	case lists <= max(reserved, callBytes):
		return nil
	}
	i.hold(0)
	if !i.gate.messages.Try(i.caller, reserved+lists) {
		return i.gate.messages.Full()
	}
	if !i.hold(reserved + lists) {
		return status.Error(codes.Canceled, "the call is over")
	}
	return nil
}

// receive reads the content of a message. It cancels the call if a large one arrives too slowly.
func (i *inbound) receive(size int) (mem.BufferSlice, error) {
	within := arrivalGrace + time.Duration(size/minBytesPerSecond)*time.Second
	if call, ok := i.ctx.Value(callKey{}).(*openCall); ok && size > smallMessage {
		late := time.AfterFunc(within, call.cancel)
		defer late.Stop()
	}
	began := time.Now()
	data, err := i.from.Read(size)
	switch {
	case err == nil:
		return data, nil
	case size > smallMessage && time.Since(began) >= within:
		return nil, api.Errorf(api.Timeout, "the %d bytes of a request did not arrive within %v, and other requests need the memory", size, within)
	}
	return nil, readError(err)
}

// readError converts a transport error into io.EOF or a gRPC status.
func readError(err error) error {
	if errors.Is(err, io.EOF) {
		return io.EOF
	}
	if _, known := status.FromError(err); known {
		return err
	}
	return status.FromContextError(err).Err()
}

// hold replaces the call's reservation. If the call has ended, it releases both and returns false.
func (i *inbound) hold(taken int64) bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	back := i.has
	if i.has = taken; i.over {
		back, i.has = back+taken, 0
	}
	if back > 0 {
		i.gate.messages.Give(i.caller, back)
	}
	return !i.over
}

// close releases the call's reservation for good.
func (i *inbound) close() {
	i.mu.Lock()
	i.over = true
	i.mu.Unlock()
	i.hold(0)
}

// metered is a stream that reads through an inbound.
type metered struct {
	grpc.ServerStream
	*inbound
}

// RecvMsg reads a message.
func (m *metered) RecvMsg(into any) error {
	err := m.read(into)
	if r, ok := into.(*pb.WatchJobRequest); ok && err == nil && proto.Size(r) <= maxWatchRequest {
		return m.releaseWindow()
	}
	return err
}

// releaseWindow waits until the client has closed its side of the stream. The window stays empty
// from then on, so the call's charge is lowered.
func (i *inbound) releaseWindow() error {
	switch err := i.from.ReadMessageHeader(i.head[:]); {
	case err == nil:
		return api.Errorf(api.Invalid, "the call has more than one request")
	case !errors.Is(err, io.EOF):
		return readError(err)
	}
	if call, ok := i.ctx.Value(callKey{}).(*openCall); ok {
		call.release()
	}
	return nil
}
