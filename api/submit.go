package api

import (
	"context"
	"crypto/rand"
	"slices"
	"time"

	"go.opentelemetry.io/otel/propagation"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// SubmitOption is an option of Submit. Options hold the settings that are not part of the job's spec.
type SubmitOption func(*pb.SubmitJobRequest)

// KeepFor keeps the job and its result for d after the job ends. The result can be read
// repeatedly in that time. The default is the coordinator's setting.
func KeepFor(d time.Duration) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.KeepFor = durationpb.New(d) }
}

// ReadOnce makes the job's result readable only once. The result is streamed to one reader while the job runs, and
// each part is deleted after it has been read.
func ReadOnce() SubmitOption { return KeepFor(0) }

// As sets the submitting user's name, of at most 63 bytes. A client certificate overrides it.
func As(user string) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.User = user }
}

// FinishBy sets the job's target completion time. For autoscaling, the job then requests only as many workers as it
// needs to finish by that time. A job that misses the target keeps running.
func FinishBy(t time.Time) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.FinishBy = timestamppb.New(t) }
}

// Replacing makes the new stream replace the stream with the given ID. The new stream first rereads the old
// stream's input without producing results, and then continues from the old stream's position.
func Replacing(id string) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.Replaces = id }
}

// Submit adds a job. The key makes the call safe to repeat: if a job with this key exists, Submit returns that
// job. If that job has ended without completing its work, Submit also retries it, with the limits in spec. If
// the key is empty, the client sends a random request ID, so that its internal retries never add a second job.
func (c *Client) Submit(ctx context.Context, spec *pb.JobSpec, key string, options ...SubmitOption) (*pb.Job, error) {
	response, err := c.Ensure(ctx, spec, key, options...)
	return response.GetJob(), err
}

// Ensure is like Submit, but returns the full response, which says whether a job with this key already existed and
// whether it was retried.
func (c *Client) Ensure(ctx context.Context, spec *pb.JobSpec, key string, options ...SubmitOption) (*pb.SubmitJobResponse, error) {
	request := &pb.SubmitJobRequest{Spec: spec, Key: key}
	if key != "" || !jobspec.ResultGoesToClient(spec.GetSink()) {
		jobspec.WithClientOptions(&workpb.ClientOptions{RealPaths: jobspec.ResolveSymlinkedPaths(spec)})(request)
	}
	return c.submit(ctx, request, options)
}

// Plan submits a job that is only planned, not run. It reports the planning errors that the real job would have,
// such as a missing file or an unknown column.
func (c *Client) Plan(ctx context.Context, spec *pb.JobSpec, options ...SubmitOption) (*pb.Job, error) {
	response, err := c.submit(ctx, &pb.SubmitJobRequest{Spec: spec, PlanOnly: true}, options)
	return response.GetJob(), err
}

// submit completes a request and sends it, in one call or in chunks, depending on its size.
func (c *Client) submit(ctx context.Context, request *pb.SubmitJobRequest, options []SubmitOption) (*pb.SubmitJobResponse, error) {
	for _, option := range options {
		option(request)
	}
	if err := fillUploadHashes(ctx, request.GetUploads()); err != nil {
		return nil, toClientError(err)
	}
	if request.RequestId == "" {
		request.RequestId = rand.Text()
	}

	if proto.Size(request) > maxUnarySubmissionBytes {
		response, err := c.submitLarge(withTraceMetadata(ctx), request)
		return response, toClientError(err)
	}
	response, err := c.jobService.SubmitJob(withTraceMetadata(ctx), request)
	return response, toClientError(err)
}

// maxUnarySubmissionBytes is the size in bytes of the largest request that is sent with SubmitJob. Larger requests are
// sent in chunks. SubmitJob also limits the number of list entries, but a valid job of this size can't reach that
// limit.
const maxUnarySubmissionBytes = 64 << 10

// submitLarge sends a request in chunks. It retries failures by the same rules as a unary call.
func (c *Client) submitLarge(ctx context.Context, request *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
	encoded, err := proto.Marshal(request)
	if err != nil {
		return nil, errorf(Invalid, "encode the job: %v", err)
	}

	var response *pb.SubmitJobResponse
	err = c.retryCall(ctx, pb.JobService_SubmitLargeJob_FullMethodName, func() (sent bool, err error) {
		var server peer.Peer
		response, err = c.sendSubmissionChunks(ctx, encoded, grpc.Peer(&server))
		return server.Addr != nil, err
	})
	return response, err
}

// sendSubmissionChunks makes one call of SubmitLargeJob, whose first message has the size, and the others the data.
func (c *Client) sendSubmissionChunks(ctx context.Context, encoded []byte, options ...grpc.CallOption) (*pb.SubmitJobResponse, error) {
	stream, err := c.jobService.SubmitLargeJob(ctx, options...)
	if err != nil {
		return nil, err
	}

	// A failed Send only stops the loop, because CloseAndRecv returns the real cause.
	sendErr := stream.Send(&pb.SubmitLargeJobRequest{SizeBytes: int64(len(encoded))})
	for chunk := range slices.Chunk(encoded, protocol.MaxRequestChunkBytes) {
		if sendErr != nil {
			break
		}
		sendErr = stream.Send(&pb.SubmitLargeJobRequest{Data: chunk})
	}

	response, err := stream.CloseAndRecv()
	if err != nil {
		return nil, err
	}
	return &pb.SubmitJobResponse{
		Job:            response.Job,
		Existed:        response.Existed,
		Retry:          response.Retry,
		Forgotten:      response.Forgotten,
		ChangesIgnored: response.ChangesIgnored,
	}, nil
}

// withTraceMetadata adds the trace context of ctx to the call's metadata, so that the job joins the
// trace.
func withTraceMetadata(ctx context.Context) context.Context {
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, carrier)
	for key, value := range carrier {
		ctx = metadata.AppendToOutgoingContext(ctx, key, value)
	}
	return ctx
}
