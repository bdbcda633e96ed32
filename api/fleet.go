package api

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Workers returns all workers known to the coordinator or discovered through gossip, sorted by name. A worker that
// has died remains in the list for an hour, in the state DEAD.
func (c *Client) Workers(ctx context.Context) ([]*pb.Worker, error) {
	response, err := c.Fleet(ctx)
	return response.GetWorkers(), err
}

// Fleet returns the workers, the pools, and the number of workers that the jobs could use.
func (c *Client) Fleet(ctx context.Context) (*pb.ListWorkersResponse, error) {
	return c.FleetFor(ctx, nil)
}

// FleetFor is like Fleet, but when it counts the workers that the jobs could use, it counts only workers of the
// given kind.
func (c *Client) FleetFor(ctx context.Context, kind *pb.WorkerKind) (*pb.ListWorkersResponse, error) {
	response, err := c.fleetService.ListWorkers(ctx, &pb.ListWorkersRequest{AllowStale: c.allowsStaleReads, Kind: kind})
	return response, toClientError(err)
}

// ReportPool publishes a pool's state to the cluster's users, and returns how many workers the pool should have. A
// report expires after two minutes. The caller must be an operator.
func (c *Client) ReportPool(ctx context.Context, request *pb.ReportPoolRequest) (*pb.ReportPoolResponse, error) {
	response, err := c.fleetService.ReportPool(ctx, request)
	return response, toClientError(err)
}

// ScalePool changes the minimum and maximum number of a pool's workers. It waits up to 30 s for the pool to adopt the
// new range, and returns the pool's state, but it doesn't wait for workers to start or drain. The range survives a
// failover, and lasts until the pool's process ends. The caller must be an operator.
func (c *Client) ScalePool(ctx context.Context, request *pb.ScalePoolRequest) (*pb.Pool, error) {
	response, err := c.fleetService.ScalePool(ctx, request)
	if err != nil {
		return nil, toClientError(err)
	}

	name, want := response.GetPool().GetName(), response.GetPool().GetRequested()
	var retry backoff
	for deadline := time.Now().Add(DefaultRetryTimeout); time.Now().Before(deadline); {
		if !retry.wait(ctx, nil) {
			return nil, toClientError(context.Cause(ctx))
		}
		pool, err := c.fetchPool(ctx, name)
		if err != nil {
			return nil, err
		}
		if pool == nil || pool.Requested != nil {
			continue // the pool has yet to report, perhaps to a new leader
		}
		if pool.Min == want.GetMin() && pool.Max == want.GetMax() {
			return pool, nil
		}

		// The request was lost in a failover, or another operator's request replaced it.
		again := &pb.ScalePoolRequest{Pool: name, Min: new(want.GetMin()), Max: new(want.GetMax())}
		if _, err := c.fleetService.ScalePool(ctx, again); err != nil {
			return nil, toClientError(err)
		}
	}

	unconfirmed := errorf(Unavailable, "pool %s has not confirmed its new size within %s, but may still adopt it: "+
		"check that its millrace up is running", name, DefaultRetryTimeout)
	unconfirmed.Answered = true
	return nil, unconfirmed
}

// fetchPool returns a pool's state, or nil if the leader has no report from that pool.
func (c *Client) fetchPool(ctx context.Context, name string) (*pb.Pool, error) {
	fleet, err := c.Fleet(ctx)
	if err != nil {
		return nil, err
	}
	for _, pool := range fleet.GetPools() {
		if pool.Name == name {
			return pool, nil
		}
	}
	return nil, nil
}

// Drain asks workers to finish their running batches, return their queued batches, and exit. The argument within is
// the time limit for running batches; a negative value means no limit. Drain returns the selected workers without
// waiting for them.
func (c *Client) Drain(ctx context.Context, selector *pb.WorkerSelector, within time.Duration) ([]*pb.Worker, error) {
	request := &pb.DrainWorkersRequest{Workers: selector}
	if within >= 0 {
		request.Within = durationpb.New(within)
	}
	response, err := c.fleetService.DrainWorkers(ctx, request)
	return response.GetWorkers(), toClientError(err)
}

// DrainCoordinator asks the leader to hand over to a standby and exit. It returns the
// addresses of both.
func (c *Client) DrainCoordinator(ctx context.Context) (leader, next string, err error) {
	// The request names the leader, so that a repeated call doesn't drain its successor.
	current, err := c.fleetService.DescribeCoordinator(ctx, &pb.DescribeCoordinatorRequest{Leader: true})
	if err != nil {
		return "", "", toClientError(err)
	}
	request := &pb.DrainCoordinatorRequest{Address: current.GetAddress(), Term: current.GetTerm()}
	response, err := c.fleetService.DrainCoordinator(ctx, request)
	return response.GetEnds(), response.GetNext(), toClientError(err)
}

// DescribeCoordinator returns the state of the coordinator that answers, leader or standby. To ask a specific
// coordinator, pass only its address to Dial.
func (c *Client) DescribeCoordinator(ctx context.Context) (*pb.DescribeCoordinatorResponse, error) {
	response, err := c.fleetService.DescribeCoordinator(ctx, &pb.DescribeCoordinatorRequest{})
	return response, toClientError(err)
}

// Cordon stops granting leases to the selected workers until Uncordon is called, and returns those workers. A
// worker that attaches later is cordoned too if its name, host or labels match the selector.
func (c *Client) Cordon(ctx context.Context, selector *pb.WorkerSelector) ([]*pb.Worker, error) {
	response, err := c.fleetService.CordonWorkers(ctx, &pb.CordonWorkersRequest{Workers: selector})
	return response.GetWorkers(), toClientError(err)
}

// Uncordon undoes Cordon, and returns the selected workers. If a worker is cordoned through its host or labels, select
// that host or those labels, because selecting only the worker fails with Conflict.
func (c *Client) Uncordon(ctx context.Context, selector *pb.WorkerSelector) ([]*pb.Worker, error) {
	response, err := c.fleetService.UncordonWorkers(ctx, &pb.UncordonWorkersRequest{Workers: selector})
	return response.GetWorkers(), toClientError(err)
}

// Ban makes all coordinators reject a person, a worker or a token by name. It returns the
// number of connections that the leader closed.
func (c *Client) Ban(ctx context.Context, name string) (closed int, err error) {
	response, err := c.fleetService.Ban(ctx, &pb.BanRequest{Name: name})
	return int(response.GetClosed()), toClientError(err)
}

// Unban lifts a ban. The error has the code NotFound if the name is not banned.
func (c *Client) Unban(ctx context.Context, name string) error {
	_, err := c.fleetService.Ban(ctx, &pb.BanRequest{Name: name, Lift: true})
	return toClientError(err)
}

// Bans returns the banned names, sorted.
func (c *Client) Bans(ctx context.Context) ([]string, error) {
	response, err := c.fleetService.ListBans(ctx, &pb.ListBansRequest{})
	return response.GetNames(), toClientError(err)
}

// CreateToken asks a coordinator to sign a token. The caller must be an operator.
func (c *Client) CreateToken(ctx context.Context, request *pb.CreateTokenRequest) (string, error) {
	response, err := pb.NewIdentityServiceClient(c.conn).CreateToken(ctx, request)
	return response.GetToken(), toClientError(err)
}
