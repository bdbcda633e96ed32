package remote

import (
	"context"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

type leaseContextKey struct{}

// WithLease returns a context whose store calls carry a lease as their authorization.
// Stores other than Client ignore it.
func WithLease(ctx context.Context, lease *workpb.LeaseProof) context.Context {
	return context.WithValue(ctx, leaseContextKey{}, lease)
}

// LeaseFromContext returns the lease that WithLease has put into a context, or nil.
func LeaseFromContext(ctx context.Context) *workpb.LeaseProof {
	lease, _ := ctx.Value(leaseContextKey{}).(*workpb.LeaseProof)
	return lease
}
