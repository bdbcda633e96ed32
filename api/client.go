package api

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	pb "github.com/millrace/millrace/api/millracev1"
)

// MaxMessageBytes is the largest message that client and coordinator exchange:
// a plan with very many files is the largest there is.
const MaxMessageBytes = 64 << 20

// A coordinator that is silent for probeAfter is asked whether it lives, and has
// probeAnswer to say so: one that is frozen breaks no connection.
const probeAfter, probeAnswer = 10 * time.Second, 5 * time.Second

// Client submits jobs and follows them. Every error that it returns is an
// *Error. It can be used by several goroutines at once.
type Client struct {
	jobs  pb.JobServiceClient
	fleet pb.FleetServiceClient
	conn  grpc.ClientConnInterface
	way   *way // nil when the connection is the caller's
}

// Dial makes a client of the coordinator at addr ("host:port"), without TLS
// unless an option says otherwise. Of several coordinators with one store all that
// are known may be named, with commas between them: calls go to the one that leads,
// and, when that is gone, to its heir. Nothing is sent yet: a wrong address shows
// with the first call.
func Dial(addr string, opts ...grpc.DialOption) (*Client, error) {
	defaults := []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(MaxMessageBytes), grpc.MaxCallSendMsgSize(MaxMessageBytes)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: probeAfter, Timeout: probeAnswer}),
	}
	way, err := newWay(addr, append(defaults, opts...))
	if err != nil {
		return nil, err
	}
	client := NewClient(way)
	client.way = way
	return client, nil
}

// NewClient makes a client over a connection, which stays the caller's.
func NewClient(conn grpc.ClientConnInterface) *Client {
	return &Client{jobs: pb.NewJobServiceClient(conn), fleet: pb.NewFleetServiceClient(conn), conn: conn}
}

// Conn is the connection that calls go over, for services that have no methods here.
func (c *Client) Conn() grpc.ClientConnInterface { return c.conn }

// Close ends the connection that Dial made.
func (c *Client) Close() error {
	if c.way == nil {
		return nil
	}
	return c.way.Close()
}

// Get tells how a job is.
func (c *Client) Get(ctx context.Context, id string) (*pb.Job, error) {
	answer, err := c.jobs.GetJob(ctx, &pb.GetJobRequest{Id: id})
	return answer.GetJob(), wire(err)
}

// List tells of the newest jobs, newest first: at most limit, at most 1,000,
// and 100 for 0.
func (c *Client) List(ctx context.Context, limit int) ([]*pb.Job, error) {
	return c.Find(ctx, &pb.ListJobsRequest{Limit: uint32(max(limit, 0))})
}

// Find lists the jobs that match a filter, newest first.
func (c *Client) Find(ctx context.Context, filter *pb.ListJobsRequest) ([]*pb.Job, error) {
	answer, err := c.jobs.ListJobs(ctx, filter)
	return answer.GetJobs(), wire(err)
}

// Cancel ends a job; why is for people.
func (c *Client) Cancel(ctx context.Context, id, why string) (*pb.Job, error) {
	answer, err := c.jobs.CancelJob(ctx, &pb.CancelJobRequest{Id: id, Reason: why})
	return answer.GetJob(), wire(err)
}

// Pause stops new leases of a job; what runs finishes.
func (c *Client) Pause(ctx context.Context, id string) (*pb.Job, error) {
	answer, err := c.jobs.PauseJob(ctx, &pb.PauseJobRequest{Id: id})
	return answer.GetJob(), wire(err)
}

// Resume ends a pause.
func (c *Client) Resume(ctx context.Context, id string) (*pb.Job, error) {
	answer, err := c.jobs.ResumeJob(ctx, &pb.ResumeJobRequest{Id: id})
	return answer.GetJob(), wire(err)
}

// Explain tells a job's plan, and why what waits is waiting.
func (c *Client) Explain(ctx context.Context, id string) (*pb.ExplainJobResponse, error) {
	answer, err := c.jobs.ExplainJob(ctx, &pb.ExplainJobRequest{Id: id})
	return answer, wire(err)
}

// Running tells the batches of a job that workers have, the oldest first, at most 1,000.
func (c *Client) Running(ctx context.Context, id string) ([]*pb.RunningBatch, error) {
	answer, err := c.jobs.ExplainJob(ctx, &pb.ExplainJobRequest{Id: id, Running: true})
	return answer.GetRunning(), wire(err)
}

// Batch gives a batch of a job as a worker gets it, so that it can be run alone.
func (c *Client) Batch(ctx context.Context, of *pb.GetBatchRequest) (*pb.GetBatchResponse, error) {
	answer, err := c.jobs.GetBatch(ctx, of)
	return answer, wire(err)
}

// Remove forgets a job that has ended, and its result with it.
func (c *Client) Remove(ctx context.Context, id string) error {
	_, err := c.jobs.RemoveJob(ctx, &pb.RemoveJobRequest{Id: id})
	return wire(err)
}

// wire is AsError for a return value: nil stays a nil error.
func wire(err error) error {
	if err == nil {
		return nil
	}
	return AsError(err)
}
