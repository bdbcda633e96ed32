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

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/raw"
	"github.com/millrace/millrace/internal/protocol"
	"github.com/millrace/millrace/internal/protolist"
	"github.com/millrace/millrace/internal/rpc"
)

// gRPC reveals the size of a request only after reading it. So a call may read only while it holds a permit, which
// reserves memory for the largest possible request. The call also holds the permit while it waits for its client,
// so each request must arrive within a time limit.
const (
	// permitBytes is the memory that a permit reserves, and gRPC's size limit for a request. It is larger than
	// maxRequest so that most oversized requests get our error message and not gRPC's.
	permitBytes = 4 << 20
	// minPermits is how many permits an account always gets.
	minPermits = 2
	// maxRequest limits a request, in bytes: a piece of data and its fields.
	maxRequest = protocol.MaxPieceBytes + 1<<10
	// maxRequestLists limits the memory for a request's decoded lists. The lists and two copies of the request
	// must fit into permitBytes.
	maxRequestLists = 2 << 20
	// smallMessage is the size up to which a request or an answer is covered by the call's own charge, and needs
	// no extra memory.
	smallMessage = 64 << 10
	// maxWatchRequest is the largest request for which a call is charged watchBytes.
	maxWatchRequest = 1 << 10
)

// largeAdvice ends the error for a request that is too large.
const largeAdvice = "send a large job with SubmitLargeJob, and other data in several requests"

// account is a group of methods. A caller has a separate share of the permits in each account, so
// its slow or idle streams don't delay its other calls.
type account struct {
	name    string
	arrival time.Duration // the time limit for one request, once its call has a permit
}

// requestArrival is the time limit for one request of most calls.
const requestArrival = arrivalGrace + time.Second // enough for maxRequest at minBytesPerSecond

// The accounts.
var (
	calls       = account{"calls", requestArrival}
	uploads     = account{"uploads", 20 * time.Minute}  // longer than a job waits for its files
	reflections = account{"reflection", requestArrival} // tools leave these streams open
)

func accountFor(method string) account {
	switch method {
	case pb.JobService_UploadFile_FullMethodName:
		return uploads
	case reflectionpb.ServerReflection_ServerReflectionInfo_FullMethodName, reflectionalphapb.ServerReflection_ServerReflectionInfo_FullMethodName:
		return reflections
	}
	return calls
}

// reader reads the requests of one call. It keeps the permit of a large request until the next read,
// or until the call's handler has returned.
type reader struct {
	*call
	permits *Budget
	holder  string          // the key in the permits budget: account and caller
	arrival time.Duration   // the account's time limit for one request
	ctx     context.Context // the call's context
	handled context.Context // ends when the handler returns, which may be long after a cancellation
	// keep cancels the scheduled release of the permit that was kept from the last read. It returns false if the
	// permit was already released. It is nil if no permit was kept.
	keep func() bool
}

// newReader returns the reader of an admitted call. Call done when its handler has returned.
func (g *Gate) newReader(ctx context.Context, method string) (r *reader, done func()) {
	c, a := ctx.Value(callKey{}).(*call), accountFor(method)
	r = &reader{call: c, permits: g.permits, holder: a.name + " of " + c.caller, arrival: a.arrival, ctx: ctx}
	r.handled, done = context.WithCancel(context.Background())
	return r, done
}

// read decodes the call's next request into m, using gRPC's receive function. Don't call read again after an
// error.
func (r *reader) read(receive func(any) error, m any) error {
	if r.compressed { // refused: decompression can be slow, and answers would be compressed too
		return rpc.Errorf(api.Invalid, "the coordinator doesn't accept compressed requests: turn off gRPC's compression")
	}
	if err := r.takePermit(); err != nil {
		return err
	}
	data, err := receiveWithin(r.arrival, func() (data raw.Message, err error) {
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
	if errors.Is(err, errLate) { // clients retry after Unavailable
		return rpc.Errorf(api.Unavailable, "a request did not arrive within %v, and other requests need the memory: make the call again", r.arrival)
	}
	return err
}

var errLate = errors.New("the data did not arrive in time")

// receiveWithin calls receive, and returns errLate if that takes longer than limit. The call's
// handler must then return, which ends the read.
func receiveWithin(limit time.Duration, receive func() (raw.Message, error)) (raw.Message, error) {
	var data raw.Message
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

// takePermit waits for a permit. It first releases the permit kept from the last read, so that a caller's uploads
// take turns. It waits longer than an idle call can hold a permit.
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

// decodeRequest checks a request, and decodes it. It returns the memory that m takes.
func decodeRequest(data raw.Message, m any) (int64, error) {
	if len(data) > maxRequest {
		return 0, rpc.Errorf(api.Invalid, "the request has %d bytes, and at most %d are allowed: %s", len(data), maxRequest, largeAdvice)
	}
	if encoded, ok := m.(*raw.Message); ok {
		*encoded = data
		return int64(len(data)), nil
	}
	lists, err := countLists(data, m.(proto.Message), maxRequestLists, largeAdvice)
	if err != nil {
		return 0, err
	}
	return int64(len(data)) + lists, decode(data, m.(proto.Message))
}

// countLists returns the memory that a request's lists will take once decoded. If that exceeds limit, it returns
// an error whose message ends with advice.
func countLists(data []byte, request proto.Message, limit int64, advice string) (int64, error) {
	lists, err := protolist.Bytes(data, request.ProtoReflect().Descriptor())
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

// guardedStream is a stream that receives through a reader.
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

// lowerCharge waits until the client has closed its side of the stream. The stream's window stays
// empty from then on, so the call costs only watchBytes.
func (s *guardedStream) lowerCharge() error {
	switch err := s.RecvMsg(new(raw.Message)); {
	case err == nil:
		return rpc.Errorf(api.Invalid, "the call has more than one request")
	case !errors.Is(err, io.EOF):
		return err
	}
	s.reader.releaseWindow()
	return nil
}
