package admission

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/raw"
	"github.com/millrace/millrace/internal/protolist"
)

// gRPC tells the size of a request only after it has read it. So a call reads only while it has a
// permit, which stands for the largest request. Each caller has two accounts of permits: one for
// calls with many requests, such as uploads, which may hold theirs for long, and one for the rest.
const (
	// permitBytes is the memory of a permit, and the most that gRPC reads of any request. gRPC
	// refuses more in its own words, so this leaves room above maxRequest for a better error.
	permitBytes = 4 << 20
	// minPermits is how many permits an account always gets.
	minPermits = 2
	// maxUploadWait is how long a call with many requests waits for a permit. On a slow link, the
	// caller's other uploads hold theirs for a long time.
	maxUploadWait = 10 * time.Minute
	// maxRequest limits a request, in bytes: a piece of data and its fields.
	maxRequest = api.MaxPieceBytes + 1<<10
	// maxRequestLists limits the memory for a request's decoded lists. They fit into the permit
	// beside two copies of the request.
	maxRequestLists = 2 << 20
	// smallMessage is the most memory that a request or an answer takes under the call's own charge.
	smallMessage = 64 << 10
	// maxWatchRequest is the largest request for which a call is charged watchBytes.
	maxWatchRequest = 1 << 10
)

// largeAdvice ends the error for a request that is too large.
const largeAdvice = "send a large job with SubmitLargeJob, and other data in several requests"

// reader reads the requests of one call. It keeps the permit of a large request until the next read,
// or until the call's handler has returned.
type reader struct {
	*call
	permits *Budget
	account string          // in permits
	wait    time.Duration   // for a permit
	ctx     context.Context // the call's
	handled context.Context // ends when the handler returns, which may be long after a cancellation
	// keep cancels the return of the kept permit, and reports whether it was in time. It is nil
	// without such a permit.
	keep func() bool
}

// newReader returns the reader of an admitted call. Call done when its handler has returned.
func (g *Gate) newReader(ctx context.Context, manyRequests bool) (r *reader, done func()) {
	c := ctx.Value(callKey{}).(*call)
	r = &reader{call: c, permits: g.permits, account: "calls of " + c.caller, wait: maxWait, ctx: ctx}
	if manyRequests {
		r.account, r.wait = "uploads of "+c.caller, maxUploadWait
	}
	r.handled, done = context.WithCancel(context.Background())
	return r, done
}

// read decodes the call's next request into m. Receive is gRPC's function for that.
func (r *reader) read(receive func(any) error, m any) error {
	if r.compressed { // a few bytes could take long to expand, and answers would be compressed too
		return api.Errorf(api.Invalid, "the coordinator doesn't accept compressed requests: turn off gRPC's compression")
	}
	if err := r.takePermit(); err != nil {
		return err
	}
	size, err := receiveInto(receive, m)
	if err != nil || size <= smallMessage {
		r.givePermit()
	} else {
		r.keep = context.AfterFunc(r.handled, r.givePermit)
	}
	return err
}

// takePermit waits for a permit. It returns a kept one first, so that a caller's uploads take
// turns.
func (r *reader) takePermit() error {
	if r.keep != nil && r.keep() {
		r.givePermit()
	}
	r.keep = nil
	if err := r.permits.wait(r.ctx, r.account, 1, r.wait); err != nil {
		return api.AsError(err)
	}
	return nil
}

func (r *reader) givePermit() { r.permits.Give(r.account, 1) }

// receiveInto receives a request, checks it, and decodes it. It returns the memory that m takes.
func receiveInto(receive func(any) error, m any) (int64, error) {
	var data raw.Message
	if err := receive(&data); err != nil {
		return 0, err
	}
	if len(data) > maxRequest {
		return 0, api.Errorf(api.Invalid, "the request has %d bytes, and at most %d are allowed: %s", len(data), maxRequest, largeAdvice)
	}
	if encoded, ok := m.(*raw.Message); ok {
		*encoded = data
		return int64(len(data)), nil
	}
	lists, err := decode(data, m.(proto.Message), maxRequestLists, largeAdvice)
	return int64(len(data)) + lists, err
}

// decode decodes a request whose lists take at most maxLists bytes, and returns what they take.
// Advice ends the error for longer lists.
func decode(data []byte, into proto.Message, maxLists int64, advice string) (int64, error) {
	lists, err := protolist.Bytes(data, into.ProtoReflect().Descriptor())
	switch {
	case err != nil:
		return 0, api.Errorf(api.Invalid, "%v: encode the request as one message, and don't join encoded messages", err)
	case lists > maxLists:
		return 0, api.Errorf(api.Invalid, "the request has too many entries in its lists: %s", advice)
	}
	if err := proto.Unmarshal(data, into); err != nil {
		return 0, api.Errorf(api.Invalid, "the request can't be decoded: %v", err)
	}
	return lists, nil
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
		return api.Errorf(api.Invalid, "the call has more than one request")
	case !errors.Is(err, io.EOF):
		return err
	}
	s.reader.releaseWindow()
	return nil
}
