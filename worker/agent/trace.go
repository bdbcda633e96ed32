package agent

import (
	"context"
	"math/bits"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"

	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Limits on the spans of one job.
const (
	// maxTracedSignificantBits determines which batches are traced: a batch's number may have at most this many
	// significant bits. So the first 1,024 batches are traced, then every second batch up to 2,048, and so on. That is
	// about 6,000 out of a million batches.
	maxTracedSignificantBits = 10
	// maxTracedAttempts is how many attempts of one batch are traced.
	maxTracedAttempts = 5
)

func shouldTraceLease(lease *workpb.Lease) bool {
	batch := lease.GetBatch()
	significantBits := bits.Len32(batch) - bits.TrailingZeros32(batch)
	return significantBits <= maxTracedSignificantBits && lease.GetAttempt() <= maxTracedAttempts
}

// startLeaseSpan starts a lease's span if its job is traced. The returned function ends the span.
func (a *Agent) startLeaseSpan(ctx context.Context, active *activeAttempt) (context.Context, func(*workpb.Outcome)) {
	if active.job.GetTraceParent() == "" || !shouldTraceLease(active.lease) {
		return ctx, func(*workpb.Outcome) {}
	}

	ctx, span := telemetry.StartChildSpan(telemetry.WithTraceParent(ctx, active.job.GetTraceParent()), "lease",
		attribute.String("millrace.job", active.job.GetJobId()),
		attribute.String("millrace.kind", jobspec.EnumShortName(active.lease.GetKind())),
		attribute.String("millrace.stage", active.job.GetStage().GetName()),
		attribute.Int64("millrace.batch", int64(active.lease.GetBatch())),
		attribute.Int64("millrace.attempt", int64(active.lease.GetAttempt())),
		attribute.String("millrace.worker", a.config.Name))

	return ctx, func(o *workpb.Outcome) {
		span.SetAttributes(
			attribute.String("millrace.outcome", jobspec.EnumShortName(o.GetClass())),
			attribute.Int64("millrace.records", o.GetCounters().GetRecordsIn()),
			attribute.Int64("millrace.bytes", o.GetCounters().GetBytesIn()))
		if protocol.IsUnsuccessfulOutcome(o.GetClass()) {
			span.SetStatus(codes.Error, o.GetFailure().GetMessage())
		}
		span.End()
	}
}
