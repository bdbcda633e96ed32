package admission

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionalphapb "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// gRPC reveals the size of a request only after reading it. So a call may read only while it holds a permit, which
// reserves memory for the largest possible request. The call also holds the permit while it waits for its client,
// so each request must arrive within a time limit.
const (
	// permitBytes is the memory reserved for reading one request. It is also the size limit that gRPC enforces. It
	// is larger than maxRequest, so that most oversized requests get Millrace's error message instead of gRPC's.
	permitBytes = 4 << 20
	// minPermits is how many read permits each caller is guaranteed in each account (group of methods).
	minPermits = 2
	// maxRequest limits the size of a request, in bytes. It has room for one piece of data plus the request's
	// other fields.
	maxRequest = protocol.MaxPieceBytes + 1<<10
	// maxRequestLists limits the memory for a request's decoded lists. The lists and two copies of the request
	// must fit into permitBytes.
	maxRequestLists = 2 << 20
	// smallMessage is the size up to which a request or an answer needs no extra memory from a budget. The fixed
	// charge for each open call covers it.
	smallMessage = 64 << 10
	// maxWatchRequest is a size limit for WatchJob requests. Only a call with a request up to this size gets the
	// lower charge watchBytes.
	maxWatchRequest = 1 << 10
)

// largeAdvice is appended to the error message for a request that is too large.
const largeAdvice = "send a large job with SubmitLargeJob, and other data in several requests"

// account is a group of methods that share read permits. A caller has a separate share of permits in each account,
// so its slow or idle streams don't delay its other calls.
type account struct {
	name    string
	arrival time.Duration // the time limit for one request, once its call has a permit
}

// requestArrival is how long one request may take to arrive. It applies to most calls.
const requestArrival = arrivalGrace + time.Second // enough for maxRequest at minBytesPerSecond

// The accounts.
var (
	calls = account{"calls", requestArrival}
	// The time limit for an upload's request is longer than a job waits for its files.
	uploads = account{"uploads", 20 * time.Minute}
	// Reflection has its own account, because tools leave its streams open.
	reflections = account{"reflection", requestArrival}
)

func accountFor(method string) account {
	switch method {
	case pb.JobService_UploadFile_FullMethodName:
		return uploads
	case reflectionpb.ServerReflection_ServerReflectionInfo_FullMethodName,
		reflectionalphapb.ServerReflection_ServerReflectionInfo_FullMethodName:
		return reflections
	}
	return calls
}

// reader reads the requests of one call. After reading a large request, it keeps its permit until the next read,
// or until the call's handler has returned.
type reader struct {
	*call
	permits *Budget
	holder  string          // the key in the permits budget: account and caller
	arrival time.Duration   // the account's time limit for one request
	ctx     context.Context // the call's context
	handled context.Context // ends when the handler returns, which may be long after a cancellation
	// keep is set if the last read has kept its permit, which is then scheduled for release. Calling keep cancels
	// that release, and returns false if the release has already happened.
	keep func() bool
}

// newReader returns the reader for an admitted call. The caller must call the returned function when the call's
// handler has returned.
func (g *Gate) newReader(ctx context.Context, method string) (r *reader, done func()) {
	c := ctx.Value(callKey{}).(*call)
	a := accountFor(method)
	r = &reader{call: c, permits: g.permits, holder: a.name + " of " + c.caller, arrival: a.arrival, ctx: ctx}
	r.handled, done = context.WithCancel(context.Background())
	return r, done
}

// read decodes the call's next request into m, using gRPC's receive function. Don't call read again after an
// error.
func (r *reader) read(receive func(any) error, m any) error {
	// Refuse compressed requests. Decompression can be slow, and gRPC would compress the answers too.
	if r.compressed {
		return rpc.Errorf(api.Invalid, "the coordinator doesn't accept compressed requests: turn off gRPC's compression")
	}
	if err := r.takePermit(); err != nil {
		return err
	}
	data, err := receiveWithin(r.arrival, func() (data rawproto.Message, err error) {
		err = receive(&data)
		return data, err
	})
	var size int64
	if err == nil {
		size, err = decodeRequest(data, m)
	}
	if err != nil || size <= smallMessage {
		r.givePermit()
	} else {
		r.keep = context.AfterFunc(r.handled, r.givePermit)
	}
	// Use the code Unavailable for a late request, so that the client retries.
	if errors.Is(err, errLate) {
		return rpc.Errorf(api.Unavailable, "a request did not arrive within %v, and other requests need the memory: make the call again", r.arrival)
	}
	return err
}

var errLate = errors.New("the data did not arrive in time")

// receiveWithin calls the function receive, and returns errLate if it doesn't finish within the time limit. The
// call's handler must then return, because only that unblocks the pending read.
func receiveWithin(limit time.Duration, receive func() (rawproto.Message, error)) (rawproto.Message, error) {
	var data rawproto.Message
	received := make(chan error, 1)
	go func() {
		var err error
		data, err = receive()
		received <- err
	}()
	select {
	case err := <-received:
		return data, err
	case <-time.After(limit):
		return nil, errLate
	}
}

// takePermit waits for a permit to read a request. It first releases the permit kept from the last read, so that a
// caller's uploads take turns. Its timeout is longer than the time for which an idle call can hold a permit.
func (r *reader) takePermit() error {
	if r.keep != nil && r.keep() {
		r.givePermit()
	}
	r.keep = nil
	if err := r.permits.wait(r.ctx, r.holder, 1, 2*r.arrival); err != nil {
		return api.AsError(err)
	}
	return nil
}

func (r *reader) givePermit() { r.permits.Give(r.holder, 1) }

// decodeRequest validates an encoded request, and decodes it into m. It returns how much memory the decoded
// request uses.
func decodeRequest(data rawproto.Message, m any) (int64, error) {
	if len(data) > maxRequest {
		return 0, rpc.Errorf(api.Invalid, "the request has %d bytes, and at most %d are allowed: %s", len(data), maxRequest, largeAdvice)
	}
	lists, err := countLists(data, m.(proto.Message), maxRequestLists, largeAdvice)
	if err != nil {
		return 0, err
	}
	return int64(len(data)) + lists, decode(data, m.(proto.Message))
}

// countLists returns how much memory a request's repeated fields will use once they are decoded. If that exceeds
// the limit, it returns an error, and appends the given advice to the error's message.
func countLists(data []byte, request proto.Message, limit int64, advice string) (int64, error) {
	lists, err := rawproto.DecodedListBytes(data, request.ProtoReflect().Descriptor())
	switch {
	case err != nil:
		return 0, rpc.Errorf(api.Invalid, "%v: encode the request as one message, and don't join encoded messages", err)
	case lists > limit:
		return 0, rpc.Errorf(api.Invalid, "the request has too many entries in its lists: %s", advice)
	}
	return lists, nil
}

func decode(data []byte, into proto.Message) error {
	if err := proto.Unmarshal(data, into); err != nil {
		return rpc.Errorf(api.Invalid, "the request can't be decoded: %v", err)
	}
	return nil
}

// guardedStream is a server stream that reads its requests through a reader, which enforces the size and time
// limits.
type guardedStream struct {
	grpc.ServerStream
	reader *reader
}

// RecvMsg reads a request.
func (s *guardedStream) RecvMsg(m any) error {
	err := s.reader.read(s.ServerStream.RecvMsg, m)
	if r, ok := m.(*pb.WatchJobRequest); ok && err == nil && proto.Size(r) <= maxWatchRequest {
		return s.lowerCharge()
	}
	return err
}

// lowerCharge waits until the client has closed its side of the stream, and then lowers the call's memory charge
// to watchBytes. The client can send no more data, so the stream's window stays empty.
func (s *guardedStream) lowerCharge() error {
	switch err := s.RecvMsg(&emptypb.Empty{}); {
	case err == nil:
		return rpc.Errorf(api.Invalid, "the call has more than one request")
	case !errors.Is(err, io.EOF):
		return err
	}
	s.reader.releaseWindow()
	return nil
}
