package admission

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionalphapb "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"
	"google.golang.org/protobuf/proto"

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
	// readPermitBytes is the memory reserved for reading one request. It is also the size limit that gRPC enforces. It
	// is larger than maxRequestBytes, so that most oversized requests get Millrace's error message instead of gRPC's.
	readPermitBytes = 4 << 20
	// guaranteedReadPermits is how many read permits each caller is guaranteed in each readPermitGroup.
	guaranteedReadPermits = 2
	// maxRequestBytes limits the size of a request, in bytes. It has room for one chunk of data plus the request's
	// other fields.
	maxRequestBytes = protocol.MaxRequestChunkBytes + 1<<10
	// maxRequestListBytes limits the memory for a request's decoded lists. The lists and two copies of the request
	// must fit into readPermitBytes.
	maxRequestListBytes = 2 << 20
	// maxSmallMessageBytes is the size up to which a request or a response needs no extra memory from a budget. The
	// fixed charge for each open call covers it.
	maxSmallMessageBytes = 64 << 10
)

// oversizedRequestAdvice is appended to the error message for a request that is too large.
const oversizedRequestAdvice = "send a job's input as an upload (SubmitJobRequest.uploads) in chunks of at most 1 MiB, and a job that is large without its input with SubmitLargeJob"

// OversizedCallAdvice takes the place of oversizedRequestAdvice for a call to a deployed function.
const OversizedCallAdvice = "divide the items among several calls, and pass a large item by reference, for example as a path"

// readPermitGroup is a group of methods that share read permits. A caller has a separate share of permits in each
// group, so its slow or idle streams don't delay its other calls.
type readPermitGroup struct {
	name           string
	receiveTimeout time.Duration // the time limit for one request, once its call has a permit
}

// defaultReceiveTimeout is how long one request may take to arrive. It applies to most calls.
const defaultReceiveTimeout = receiveGracePeriod + time.Second // enough for maxRequestBytes at minReceiveBytesPerSecond

// The groups of methods that share read permits.
var (
	defaultMethodGroup = readPermitGroup{name: "calls", receiveTimeout: defaultReceiveTimeout}
	// The time limit for an upload's request is longer than a job waits for its files.
	uploadMethodGroup = readPermitGroup{name: "uploads", receiveTimeout: 20 * time.Minute}
	// Reflection has its own group, because tools leave its streams open.
	reflectionMethodGroup = readPermitGroup{name: "reflection", receiveTimeout: defaultReceiveTimeout}
)

func readPermitGroupForMethod(method string) readPermitGroup {
	switch method {
	case pb.JobService_UploadFile_FullMethodName:
		return uploadMethodGroup
	case reflectionpb.ServerReflection_ServerReflectionInfo_FullMethodName,
		reflectionalphapb.ServerReflection_ServerReflectionInfo_FullMethodName:
		return reflectionMethodGroup
	}
	return defaultMethodGroup
}

// requestReader reads the requests of one call. After reading a large request, it keeps its permit until the next read,
// or until the call's handler has returned.
type requestReader struct {
	*admittedCall
	readPermits       *Budget
	groupAndCallerKey string          // the key in readPermits
	receiveTimeout    time.Duration   // the readPermitGroup's time limit for one request
	callCtx           context.Context // the call's context
	handlerCtx        context.Context // ends when the handler returns, which may be long after a cancellation
	// cancelDeferredPermitRelease is set if the last read has kept its permit, which is then scheduled for release.
	// Calling it cancels that release, and returns false if the release has already happened.
	cancelDeferredPermitRelease func() bool
}

// newRequestReader returns the reader for an admitted call. The caller must call the returned function when the call's
// handler has returned.
func (g *Gate) newRequestReader(ctx context.Context, method string) (r *requestReader, done func()) {
	call := ctx.Value(admittedCallKey{}).(*admittedCall)
	group := readPermitGroupForMethod(method)
	r = &requestReader{
		admittedCall:      call,
		readPermits:       g.requestReadPermits,
		groupAndCallerKey: group.name + " of " + call.caller,
		receiveTimeout:    group.receiveTimeout,
		callCtx:           ctx,
	}
	r.handlerCtx, done = context.WithCancel(context.Background())
	return r, done
}

// readRequest decodes the call's next request into m, using gRPC's receive function. Don't call it again after an
// error.
func (r *requestReader) readRequest(receive func(any) error, m any) error {
	// Refuse compressed requests. Decompression can be slow, and gRPC would compress the responses too.
	if r.isCompressed {
		return rpc.Errorf(api.Invalid, "the coordinator doesn't accept compressed requests: turn off gRPC's compression")
	}
	if err := r.acquireReadPermit(); err != nil {
		return err
	}

	data, err := receiveWithTimeout(r.receiveTimeout, func() (data rawproto.Message, err error) {
		err = receive(&data)
		return data, err
	})
	if err != nil {
		r.releaseReadPermit()
		if errors.Is(err, errReceiveTimeout) { // the code Unavailable makes the client retry
			return rpc.Errorf(api.Unavailable, "a request did not arrive within %v, and other requests need the memory: make the call again", r.receiveTimeout)
		}
		return err
	}

	size, err := validateAndDecodeRequest(data, m)
	if err == nil && r.mayWaitForJob {
		err = r.adjustChargeToRequest(m, size)
	}
	if _, isFunctionCall := m.(*pb.CallRequest); err != nil || size <= maxSmallMessageBytes || isFunctionCall {
		r.releaseReadPermit()
		return err
	}

	// A large request keeps its permit, which accounts for its memory while the handler uses it.
	r.cancelDeferredPermitRelease = context.AfterFunc(r.handlerCtx, r.releaseReadPermit)
	return nil
}

var errReceiveTimeout = errors.New("the data did not arrive in time")

// receiveWithTimeout calls the function receive, and returns errReceiveTimeout if it doesn't finish within the time
// limit. The call's handler must then return, because only that unblocks the pending read.
func receiveWithTimeout(timeout time.Duration, receive func() (rawproto.Message, error)) (rawproto.Message, error) {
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
	case <-time.After(timeout):
		return nil, errReceiveTimeout
	}
}

// acquireReadPermit waits for a permit to read a request. It first releases the permit kept from the last read, so that
// a caller's uploads take turns. Its timeout is longer than the time for which an idle call can hold a permit.
func (r *requestReader) acquireReadPermit() error {
	if r.cancelDeferredPermitRelease != nil {
		if stillHeld := r.cancelDeferredPermitRelease(); stillHeld {
			r.releaseReadPermit()
		}
		r.cancelDeferredPermitRelease = nil
	}

	ctx := r.callCtx
	if r.charge != nil && r.charge.meter != nil {
		ctx = r.charge.untilRefused
		defer r.charge.meter.remove(r.charge) // the permit covers the window from now on
	}
	if err := r.readPermits.acquireWithTimeout(ctx, r.groupAndCallerKey, 1, 2*r.receiveTimeout); err != nil {
		return api.AsError(err)
	}
	return nil
}

func (r *requestReader) releaseReadPermit() { r.readPermits.Release(r.groupAndCallerKey, 1) }

// validateAndDecodeRequest validates an encoded request, and decodes it into m. It returns how much memory the decoded
// request uses.
func validateAndDecodeRequest(data rawproto.Message, m any) (int64, error) {
	advice := oversizedRequestAdvice
	if _, isFunctionCall := m.(*pb.CallRequest); isFunctionCall {
		advice = OversizedCallAdvice // its handler limits its size
	} else if len(data) > maxRequestBytes {
		return 0, rpc.Errorf(api.Invalid, "the request has %d bytes, and at most %d are allowed: %s", len(data), maxRequestBytes, advice)
	}
	listBytes, err := checkRepeatedFieldMemory(data, m.(proto.Message), maxRequestListBytes, advice)
	if err != nil {
		return 0, err
	}
	return int64(len(data)) + listBytes, unmarshalRequest(data, m.(proto.Message))
}

// checkRepeatedFieldMemory returns how much memory a request's repeated fields will use once they are decoded. If that
// exceeds the limit, it returns an error, and appends the given advice to the error's message.
func checkRepeatedFieldMemory(data []byte, request proto.Message, maxBytes int64, advice string) (int64, error) {
	listBytes, err := rawproto.EstimateRepeatedFieldMemory(data, request.ProtoReflect().Descriptor())
	switch {
	case err != nil:
		return 0, rpc.Errorf(api.Invalid, "%v: encode the request as one message, and don't join encoded messages", err)
	case listBytes > maxBytes:
		return 0, rpc.Errorf(api.Invalid, "the request has too many entries in its lists: %s", advice)
	}
	return listBytes, nil
}

func unmarshalRequest(data []byte, into proto.Message) error {
	if err := proto.Unmarshal(data, into); err != nil {
		return rpc.Errorf(api.Invalid, "the request can't be decoded: %v", err)
	}
	return nil
}

// gatedServerStream is a server stream that reads its requests through a requestReader, which enforces the size and
// time limits.
type gatedServerStream struct {
	grpc.ServerStream
	requestReader *requestReader
}

// RecvMsg reads a request.
func (s *gatedServerStream) RecvMsg(m any) error {
	return s.requestReader.readRequest(s.ServerStream.RecvMsg, m)
}
