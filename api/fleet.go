package api

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Protocol is the number of the protocol between worker and coordinator that
// this program speaks. A coordinator takes workers of its own number and of the
// one before.
const Protocol uint32 = 1

// PlanVersion is listed among a worker's processors, and among the requirements of each stage that
// it plans. It changes when older workers would misread a plan, and so keeps them off its job.
const PlanVersion = "plan:2"

// Workers tells of all workers that the coordinator or gossip knows, by name.
func (c *Client) Workers(ctx context.Context) ([]*pb.Worker, error) {
	answer, err := c.Fleet(ctx)
	return answer.GetWorkers(), err
}

// Fleet tells the same, and how many of them there should be for all jobs to be done in time.
func (c *Client) Fleet(ctx context.Context) (*pb.ListWorkersResponse, error) {
	answer, err := c.fleet.ListWorkers(ctx, &pb.ListWorkersRequest{})
	return answer, wire(err)
}

// Drain has workers finish what they run, return what waits, and leave. Running
// leases may take as long as within says; 30 s for less than zero. It returns at
// once, with the workers that are meant.
func (c *Client) Drain(ctx context.Context, who *pb.WorkerSelector, within time.Duration) ([]*pb.Worker, error) {
	request := &pb.DrainWorkersRequest{Workers: who}
	if within >= 0 {
		request.Within = durationpb.New(within)
	}
	answer, err := c.fleet.DrainWorkers(ctx, request)
	return answer.GetWorkers(), wire(err)
}

// DrainCoordinator has the coordinator that leads end, and another one take over. It returns
// the addresses of both.
func (c *Client) DrainCoordinator(ctx context.Context) (ends, next string, err error) {
	answer, err := c.fleet.DrainCoordinator(ctx, &pb.DrainCoordinatorRequest{})
	return answer.GetEnds(), answer.GetNext(), wire(err)
}

// DescribeCoordinator returns the state of the coordinator that answers, leader or standby. To
// ask a certain one, dial only its address.
func (c *Client) DescribeCoordinator(ctx context.Context) (*pb.DescribeCoordinatorResponse, error) {
	answer, err := c.fleet.DescribeCoordinator(ctx, &pb.DescribeCoordinatorRequest{})
	return answer, wire(err)
}

// Cordon gives workers no new leases until Uncordon, those of the same names
// that are started later too. It returns the workers that are meant.
func (c *Client) Cordon(ctx context.Context, who *pb.WorkerSelector) ([]*pb.Worker, error) {
	answer, err := c.fleet.CordonWorkers(ctx, &pb.CordonWorkersRequest{Workers: who})
	return answer.GetWorkers(), wire(err)
}

// Uncordon ends what Cordon began, and returns the workers that are meant.
func (c *Client) Uncordon(ctx context.Context, who *pb.WorkerSelector) ([]*pb.Worker, error) {
	answer, err := c.fleet.UncordonWorkers(ctx, &pb.UncordonWorkersRequest{Workers: who})
	return answer.GetWorkers(), wire(err)
}

// Ban makes all coordinators refuse a person, a worker or a token by name. It returns
// the number of connections that the leader closed.
func (c *Client) Ban(ctx context.Context, name string) (closed int, err error) {
	answer, err := c.fleet.Ban(ctx, &pb.BanRequest{Name: name})
	return int(answer.GetClosed()), wire(err)
}

// Unban lifts a ban. The error has the code NotFound if the name is not banned.
func (c *Client) Unban(ctx context.Context, name string) error {
	_, err := c.fleet.Ban(ctx, &pb.BanRequest{Name: name, Lift: true})
	return wire(err)
}

// Bans returns the banned names, sorted.
func (c *Client) Bans(ctx context.Context) ([]string, error) {
	answer, err := c.fleet.ListBans(ctx, &pb.ListBansRequest{})
	return answer.GetNames(), wire(err)
}

// CreateToken has a coordinator sign a token. The caller must be an operator.
func (c *Client) CreateToken(ctx context.Context, request *pb.CreateTokenRequest) (string, error) {
	answer, err := pb.NewIdentityServiceClient(c.conn).CreateToken(ctx, request)
	return answer.GetToken(), wire(err)
}
