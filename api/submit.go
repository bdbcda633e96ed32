package api

import (
	"context"
	"crypto/rand"
	"time"

	"go.opentelemetry.io/otel/propagation"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
)

// SubmitOption says more of a submission than the job itself does.
type SubmitOption func(*pb.SubmitJobRequest)

// KeepFor keeps the job and its result for d once it has ended: until then the
// result can be read as often as wanted. Without it the coordinator's own time
// counts.
func KeepFor(d time.Duration) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.KeepFor = durationpb.New(d) }
}

// ReadOnce has the result streamed while the job runs, to one reader; it goes as
// it is read.
func ReadOnce() SubmitOption { return KeepFor(0) }

// Rereading says that the reader of a ReadOnce result can discard the rows that it has read.
// The job may then start again with wider column types after it has sent rows. The result
// ends with an error of code Stale, and the reader opens it again.
func Rereading() SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.Rereads = true }
}

// As names who submits, where there is no certificate that does; at most 63
// bytes.
func As(user string) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.User = user }
}

// FinishBy says when the job should be done: as many workers are wanted as that takes.
func FinishBy(t time.Time) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.FinishBy = timestamppb.New(t) }
}

// Replacing has a job that never ends take the place of another one: it goes on where that
// one is, once it has read what that one has read.
func Replacing(id string) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.Replaces = id }
}

// Submit adds a job. Submitting again with the same key answers with the job
// that has it; the key is the caller's own choice. Where it is empty each call makes
// a job of its own, but never two: a random key goes along.
func (c *Client) Submit(ctx context.Context, spec *pb.JobSpec, key string, options ...SubmitOption) (*pb.Job, error) {
	return c.submit(ctx, &pb.SubmitJobRequest{Spec: spec, Key: key}, options)
}

// Plan adds a job that ends, done, once its plan is made; Explain tells it.
func (c *Client) Plan(ctx context.Context, spec *pb.JobSpec, options ...SubmitOption) (*pb.Job, error) {
	return c.submit(ctx, &pb.SubmitJobRequest{Spec: spec, PlanOnly: true}, options)
}

func (c *Client) submit(ctx context.Context, request *pb.SubmitJobRequest, options []SubmitOption) (*pb.Job, error) {
	for _, option := range options {
		option(request)
	}
	if err := hashUploads(ctx, request.GetUploads()); err != nil {
		return nil, wire(err)
	}
	if request.Key == "" {
		request.Key = rand.Text()
	}
	answer, err := c.jobs.SubmitJob(traced(ctx), request)
	return answer.GetJob(), wire(err)
}

// traced has a call tell which trace ctx belongs to, if any, so that the job does too.
func traced(ctx context.Context) context.Context {
	names := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, names)
	for key, value := range names {
		ctx = metadata.AppendToOutgoingContext(ctx, key, value)
	}
	return ctx
}
