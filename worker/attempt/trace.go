package attempt

import (
	"context"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/telemetry"
)

// run runs the steps of a stage. In a traced lease, reading and processing get overlapping spans.
// The read span ends at the last read.
func run(ctx context.Context, a *processor.Attempt, links []chain.Link, in processor.Input, out processor.Output) error {
	if _, reading := telemetry.StartChildSpan(ctx, "read"); reading.IsRecording() {
		var last atomic.Pointer[time.Time]
		last.Store(new(time.Now()))
		count := a.Read
		a.Read = func(records, bytes int64) {
			count(records, bytes)
			last.Store(new(time.Now()))
		}
		defer func() { reading.End(trace.WithTimestamp(*last.Load())) }()
	}
	ctx, span := telemetry.StartChildSpan(ctx, "process")
	defer span.End()
	return chain.Run(ctx, a, links, in, out)
}
