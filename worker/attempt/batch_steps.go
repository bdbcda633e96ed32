package attempt

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
)

// runSteps runs the steps of a stage, and adds their times to the outcome. In a traced lease, reading and
// processing get overlapping spans. The read span ends at the last read.
func (b *batchRun) runSteps(ctx context.Context, links []chain.Link, in processor.Input, out processor.Output) error {
	ctx = b.addProgressEstimator(ctx, in)
	a := &b.stepAttempt
	if _, readSpan := telemetry.StartChildSpan(ctx, "read"); readSpan.IsRecording() {
		var lastReadAt atomic.Pointer[time.Time]
		lastReadAt.Store(new(time.Now()))
		countRead := a.Read
		a.Read = func(records, bytes int64) {
			countRead(records, bytes)
			lastReadAt.Store(new(time.Now()))
		}
		defer func() { readSpan.End(trace.WithTimestamp(*lastReadAt.Load())) }()
	}
	ctx, span := telemetry.StartChildSpan(ctx, "process")
	defer span.End()
	times, err := chain.Timed(ctx, a, links, in, out)
	// Report no times for a merge, because its steps are not the stage's steps.
	if b.lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS {
		for _, took := range times {
			// Multiply by the threads to get slot time, the unit in which the stage's total is measured.
			b.outcome.StepTimes = append(b.outcome.StepTimes, durationpb.New(took*time.Duration(a.Threads)))
		}
	}
	b.hadNothingToDo = errors.Is(err, processor.ErrNothingToDo)
	if b.hadNothingToDo {
		return nil
	}
	return err
}
