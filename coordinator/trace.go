package coordinator

import (
	"context"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/telemetry"
)

// jobTrace is the span of a job, and the parent of its leases' spans. It lasts from the submission
// until the job or the term ends.
type jobTrace struct {
	span trace.Span // nil without tracing
	name string     // the span's ID for workers
}

// traced calls step, which adds a job, and starts that job's span. The span is part of the client's trace, if
// there is one. It starts before the step, because the step may already grant leases.
func (l *leader) traced(ctx context.Context, step func()) {
	next := l.ledger.State().LastJob + 1
	for _, name := range metadata.ValueFromIncomingContext(ctx, telemetry.Header) {
		ctx = telemetry.WithTraceParent(ctx, name)
	}
	ctx, span := telemetry.StartSpan(ctx, "job", attribute.String("millrace.job", l.names.name(next)))
	if name := telemetry.TraceParent(ctx); name != "" {
		l.job(next).trace = jobTrace{span, name}
	}
	step()
	if l.ledger.State().Job(next) == nil { // the job existed, or was rejected
		delete(l.jobs, next)
	}
}

func (t jobTrace) end(view *pb.Job) {
	if t.span == nil {
		return
	}
	t.span.SetAttributes(attribute.String("millrace.state", shown(view.GetState())), attribute.Int64("millrace.batches", view.GetStats().GetBatchesDone()))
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
