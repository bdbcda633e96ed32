package telemetry

import (
	"context"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

// tracerName is the instrumentation scope of all spans.
const tracerName = "github.com/millrace/millrace"

// StartSpan starts a span. It is a child of the span in ctx, or the root of a new trace.
func StartSpan(ctx context.Context, name string, attributes ...attribute.KeyValue) (context.Context, trace.Span) {
	return otel.Tracer(tracerName).Start(ctx, name, trace.WithAttributes(attributes...))
}

// StartChildSpan starts a child of the span in ctx. If ctx has no span, it records nothing.
func StartChildSpan(ctx context.Context, name string, attributes ...attribute.KeyValue) (context.Context, trace.Span) {
	if !trace.SpanContextFromContext(ctx).IsValid() {
		return ctx, trace.SpanFromContext(ctx)
	}
	return StartSpan(ctx, name, attributes...)
}

// TraceParentHeader is the W3C Trace Context header that identifies a span.
const TraceParentHeader = "traceparent"

// TraceParent returns the TraceParentHeader value for the span in ctx, or "" if there is none.
func TraceParent(ctx context.Context) string {
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, carrier)
	return carrier[TraceParentHeader]
}

// WithTraceParent returns a context with the remote span that a TraceParentHeader value identifies. It returns ctx if
// the value is empty or invalid.
func WithTraceParent(ctx context.Context, parent string) context.Context {
	return propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{TraceParentHeader: parent})
}
