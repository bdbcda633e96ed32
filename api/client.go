package api

import (
	"context"
	"crypto/rand"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Client submits and watches jobs, and calls functions through [Call]. Every error that it returns is an *Error. It is
// safe for concurrent use.
type Client struct {
	jobService   pb.JobServiceClient
	fleetService pb.FleetServiceClient
	conn         grpc.ClientConnInterface
	retrier
	// allowsStaleReads is true if the leader may answer from memory. See AllowStale.
	allowsStaleReads bool
	stopRenewing     func() // nil unless the client renews a login
}

// NewClient returns a client that uses conn. The caller closes conn. The client repeats a call while the coordinator is
// busy, but only a client from [Dial] follows a failover.
func NewClient(conn grpc.ClientConnInterface) *Client {
	r := retrier{outageReporter: &outageReporter{}}
	return newClient(callerOwnedConn{conn, r}, r)
}

// newClient returns a client for a connection that retries its unary calls with r.
func newClient(conn grpc.ClientConnInterface, r retrier) *Client {
	return &Client{jobService: pb.NewJobServiceClient(conn), fleetService: pb.NewFleetServiceClient(conn), conn: conn, retrier: r}
}

// Conn returns the client's connection, for calls that have no method here.
func (c *Client) Conn() grpc.ClientConnInterface { return c.conn }

// Close closes the connections that Dial opened. If the client is renewing its login, Close first waits for that, for at
// most five seconds, so that even a short-lived program stays logged in.
func (c *Client) Close() error {
	if c.stopRenewing != nil {
		c.stopRenewing()
	}
	if c.leaderConn == nil {
		return nil
	}
	return c.leaderConn.Close()
}

// AllowStale returns a client for polling, which shares c's connections. The leader answers this client's Get,
// GetByKey, List, Find, Workers and Fleet calls from memory, without writing to the store. Around a failover, an answer
// may be outdated, or show a change that is then lost.
//
// Reading results, logs and dead letters through this client writes nothing either. Such reads don't delay a job's
// expiry, and don't consume a read-once result.
func (c *Client) AllowStale() *Client {
	polling := *c
	polling.allowsStaleReads = true
	return &polling
}

// Get returns the current state of a job.
func (c *Client) Get(ctx context.Context, id string) (*pb.Job, error) {
	response, err := c.jobService.GetJob(ctx, &pb.GetJobRequest{Id: id, AllowStale: c.allowsStaleReads})
	return response.GetJob(), toClientError(err)
}

// GetByKey returns the current state of the caller's job that was submitted with a key. Unlike a repeated Submit, it
// never starts or retries a job. The user is the name that was passed to [As], if any, and is ignored with TLS. The
// error has the code NotFound if the key is unknown, or if its job is no longer kept.
func (c *Client) GetByKey(ctx context.Context, key, user string) (*pb.Job, error) {
	if key == "" {
		return nil, errorf(Invalid, "the key is empty; pass the key with which the job was submitted")
	}
	response, err := c.jobService.GetJob(ctx, &pb.GetJobRequest{Key: key, User: user, AllowStale: c.allowsStaleReads})
	return response.GetJob(), toClientError(err)
}

// List returns up to limit jobs, newest first. A limit of 0 means 100, and the maximum is
// 1,000.
func (c *Client) List(ctx context.Context, limit int) ([]*pb.Job, error) {
	return c.Find(ctx, &pb.ListJobsRequest{PageSize: uint32(max(limit, 0))})
}

// Find returns one page of the jobs that match a filter, newest first.
func (c *Client) Find(ctx context.Context, filter *pb.ListJobsRequest) ([]*pb.Job, error) {
	response, err := c.Page(ctx, filter)
	return response.GetJobs(), err
}

// Page is like Find, but also returns the total number of matching jobs, and the token of the next page.
func (c *Client) Page(ctx context.Context, filter *pb.ListJobsRequest) (*pb.ListJobsResponse, error) {
	request := &pb.ListJobsRequest{AllowStale: c.allowsStaleReads}
	proto.Merge(request, filter)
	response, err := c.jobService.ListJobs(ctx, request)
	return response, toClientError(err)
}

// Inspect returns an overview of the cluster, plus the requested jobs and workers. The leader answers from memory,
// so the answer may be outdated around a failover (see AllowStale).
func (c *Client) Inspect(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	response, err := pb.NewInspectServiceClient(c.conn).Inspect(ctx, request)
	return response, toClientError(err)
}

// Cancel cancels a job. The reason is shown to users.
func (c *Client) Cancel(ctx context.Context, id, reason string) (*pb.Job, error) {
	response, err := c.jobService.CancelJob(ctx, &pb.CancelJobRequest{Id: id, Reason: reason})
	return response.GetJob(), toClientError(err)
}

// Pause stops assigning a job's batches to workers. Batches that are already running finish.
func (c *Client) Pause(ctx context.Context, id string) (*pb.Job, error) {
	response, err := c.jobService.PauseJob(ctx, &pb.PauseJobRequest{Id: id})
	return response.GetJob(), toClientError(err)
}

// Resume continues a paused job.
func (c *Client) Resume(ctx context.Context, id string) (*pb.Job, error) {
	response, err := c.jobService.ResumeJob(ctx, &pb.ResumeJobRequest{Id: id})
	return response.GetJob(), toClientError(err)
}

// Update changes the priority, weight, concurrency, rate, delay or timeout of a running finite job, without
// interrupting its batches.
func (c *Client) Update(ctx context.Context, request *pb.UpdateJobRequest) (*pb.Job, error) {
	response, err := c.jobService.UpdateJob(ctx, request)
	return response.GetJob(), toClientError(err)
}

// DropDeadLetters deletes a job's dead letters.
func (c *Client) DropDeadLetters(ctx context.Context, id string) error {
	_, err := c.jobService.DropDeadLetters(ctx, &pb.DropDeadLettersRequest{Id: id})
	return toClientError(err)
}

// Retry continues a job that failed, was cancelled or has dead letters. Finished batches don't
// run again. Retry returns immediately; use Watch to follow the job.
func (c *Client) Retry(ctx context.Context, id string) (*pb.RetryJobResponse, error) {
	return c.RetryWith(ctx, &pb.RetryJobRequest{Id: id})
}

// RetryWith is like Retry, but also applies changes to the job. It fills in the missing hashes of
// request.Programs. If the returned job is waiting for uploads, pass request.Programs to Upload.
func (c *Client) RetryWith(ctx context.Context, request *pb.RetryJobRequest) (*pb.RetryJobResponse, error) {
	if err := fillUploadHashes(ctx, request.GetPrograms()); err != nil {
		return nil, toClientError(err)
	}

	// The ID lets the coordinator recognize a repeated call. It goes into a copy, as the caller may reuse its request.
	if request.GetRequestId() == "" {
		original := request
		request = &pb.RetryJobRequest{RequestId: rand.Text()}
		proto.Merge(request, original)
	}

	response, err := c.jobService.RetryJob(ctx, request)
	return response, toClientError(err)
}

// Remove deletes an ended job and its result.
func (c *Client) Remove(ctx context.Context, id string) error {
	_, err := c.jobService.RemoveJob(ctx, &pb.RemoveJobRequest{Id: id})
	return toClientError(err)
}

// toClientError is like AsError, but its result has the type error. If err is nil, it returns a nil interface, not
// an interface that holds a nil *Error.
func toClientError(err error) error {
	if err == nil {
		return nil
	}
	return AsError(err)
}
