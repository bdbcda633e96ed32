package coordinator

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/telemetry"
)

// jobTrace holds a job's trace span, which is the parent of the spans of the job's leases. The span lasts from the
// submission until the job or the leader's term ends.
type jobTrace struct {
	span        trace.Span // nil without tracing
	traceParent string     // the span's ID in the form that is sent to workers
}

// withNewJobSpan starts the trace span of a new job, and then calls addJob. The span must start first, because adding
// the job may already grant leases. If the client has sent a trace, the span becomes part of it.
func (l *leader) withNewJobSpan(ctx context.Context, addJob func()) {
	nextID := l.ledger.State().LastJobID + 1
	for _, traceParent := range metadata.ValueFromIncomingContext(ctx, telemetry.TraceParentHeader) {
		ctx = telemetry.WithTraceParent(ctx, traceParent)
	}
	ctx, span := telemetry.StartSpan(ctx, "job", attribute.String("millrace.job", l.idCodec.format(nextID)))
	if traceParent := telemetry.TraceParent(ctx); traceParent != "" {
		l.getOrCreateJobEntry(nextID).trace = jobTrace{span: span, traceParent: traceParent}
	}

	addJob()
	// Drop the entry if no job was added, because the job already existed or was rejected.
	if l.ledger.State().Job(nextID) == nil {
		delete(l.jobs, nextID)
	}
}

// end records the job's outcome in its span, and ends the span.
func (t jobTrace) end(view *pb.Job) {
	if t.span == nil {
		return
	}
	t.span.SetAttributes(
		attribute.String("millrace.state", formatEnum(view.GetState())),
		attribute.Int64("millrace.batches", view.GetStats().GetBatchesDone()),
	)
	if view.GetState() == pb.JobState_JOB_STATE_FAILED {
		t.span.SetStatus(codes.Error, view.GetFailure().GetMessage())
	}
	t.span.End()
}

// endTraces ends the spans of all jobs at the end of a term.
func (l *leader) endTraces() {
	for _, j := range l.jobs {
		if j.trace.span != nil {
			j.trace.span.End()
		}
	}
}
