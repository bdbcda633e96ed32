package attempt

import (
	"context"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/millrace/millrace/telemetry"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
)

// run runs the steps of a stage. Where the lease has a span, reading and processing get one
// each: they overlap, since a step processes what is read while more is read.
func run(ctx context.Context, a *processor.Attempt, links []chain.Link, in processor.Input, out processor.Output) error {
	defer traceReading(ctx, a)()
	ctx, span := telemetry.StartChildSpan(ctx, "process")
	defer span.End()
	return chain.Run(ctx, a, links, in, out)
}

// traceReading begins a span that ends where the attempt has read its last record. What it
// returns is called once nothing more is read.
func traceReading(ctx context.Context, a *processor.Attempt) (over func()) {
	_, span := telemetry.StartChildSpan(ctx, "read")
	if !span.IsRecording() {
		return func() {}
	}
	var last atomic.Pointer[time.Time]
	count, now := a.Read, time.Now()
	last.Store(&now)
	a.Read = func(records, bytes int64) {
		count(records, bytes)
		now := time.Now()
		last.Store(&now)
	}
	return func() { span.End(trace.WithTimestamp(*last.Load())) }
}
