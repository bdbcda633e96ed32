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
	// CreateToken creates a token for workers.
	CreateToken(ctx context.Context, name string, valid time.Duration) (string, error)
	// Drain makes a worker finish its batches and exit.
	Drain(ctx context.Context, worker string, within time.Duration) error
}

// noDrainDeadline is the argument of Cluster.Drain that lets running batches take any time.
const noDrainDeadline time.Duration = -1

// RemoteCluster implements Cluster with an API client that has an operator's credentials.
type RemoteCluster struct {
	Client *api.Client
	// RenewCertificate renews the operator's certificate if that is due. It is called with each new token.
	RenewCertificate func() error
}

// Report implements Cluster.
func (c RemoteCluster) Report(ctx context.Context, r *pb.ReportPoolRequest) (*pb.ReportPoolResponse, error) {
	return c.Client.ReportPool(ctx, r)
}

// CreateToken implements Cluster.
func (c RemoteCluster) CreateToken(ctx context.Context, name string, valid time.Duration) (string, error) {
	if err := c.RenewCertificate(); err != nil {
		return "", err
	}
	return c.Client.CreateToken(ctx, &pb.CreateTokenRequest{Name: name, Roles: []string{"worker"}, Valid: durationpb.New(valid)})
}

// Drain implements Cluster.
func (c RemoteCluster) Drain(ctx context.Context, worker string, within time.Duration) error {
	_, err := c.Client.Drain(ctx, &pb.WorkerSelector{Names: []string{worker}}, within)
	return err
}
