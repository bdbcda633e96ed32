package remote

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
)

type leaseKey struct{}

// WithLease returns a context whose store calls carry a lease as their authorization.
// Stores other than Client ignore it.
func WithLease(ctx context.Context, lease *pb.LeaseProof) context.Context {
	return context.WithValue(ctx, leaseKey{}, lease)
}

// LeaseOf returns the lease that WithLease has put into a context, or nil.
func LeaseOf(ctx context.Context) *pb.LeaseProof {
	lease, _ := ctx.Value(leaseKey{}).(*pb.LeaseProof)
	return lease
}
