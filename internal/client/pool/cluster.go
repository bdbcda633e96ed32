package pool

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// Cluster is the coordinator that a pool serves.
type Cluster interface {
	// Report sends the pool's state to the coordinator. The response says how many workers are wanted, and which
	// workers are attached.
	Report(ctx context.Context, r *pb.ReportPoolRequest) (*pb.ReportPoolResponse, error)
	// Token creates a token for workers.
	Token(ctx context.Context, name string, valid time.Duration) (string, error)
	// Drain makes a worker finish its batches and exit.
	Drain(ctx context.Context, worker string, within time.Duration) error
}

// noDeadline is the argument of Cluster.Drain that lets running batches take any time.
const noDeadline time.Duration = -1

// Remote implements Cluster with an API client that has an operator's credentials.
type Remote struct {
	Client *api.Client
	// Renew renews the operator's certificate if that is due. It is called with each new token.
	Renew func() error
}

// Report implements Cluster.
func (c Remote) Report(ctx context.Context, r *pb.ReportPoolRequest) (*pb.ReportPoolResponse, error) {
	return c.Client.ReportPool(ctx, r)
}

// Token implements Cluster.
func (c Remote) Token(ctx context.Context, name string, valid time.Duration) (string, error) {
	if err := c.Renew(); err != nil {
		return "", err
	}
	return c.Client.CreateToken(ctx, &pb.CreateTokenRequest{Name: name, Roles: []string{"worker"}, Valid: durationpb.New(valid)})
}

// Drain implements Cluster.
func (c Remote) Drain(ctx context.Context, worker string, within time.Duration) error {
	_, err := c.Client.Drain(ctx, &pb.WorkerSelector{Names: []string{worker}}, within)
	return err
}
