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

// runSteps runs the steps of a stage over the batch's input, and adds their times to the outcome.
func (b *batchRun) runSteps(ctx context.Context, links []chain.PreparedStep, in processor.Input, out processor.Output) error {
	ctx = b.addProgressEstimator(ctx, in)

	// In a traced lease, reading and processing get overlapping spans.
	if _, readSpan := telemetry.StartChildSpan(ctx, "read"); readSpan.IsRecording() {
		lastReadAt := b.trackLastInputReadTime()
		defer func() { readSpan.End(trace.WithTimestamp(*lastReadAt.Load())) }()
	}
	ctx, processSpan := telemetry.StartChildSpan(ctx, "process")
	defer processSpan.End()

	stepTimes, err := chain.RunTimed(ctx, &b.stepAttempt, links, in, out)

	// Report no times for a merge, because its steps are not the stage's steps.
	if b.lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS {
		for _, elapsed := range stepTimes {
			slotTime := elapsed * time.Duration(b.stepAttempt.Threads) // the unit of the stage's total
			b.outcome.StepTimes = append(b.outcome.StepTimes, durationpb.New(slotTime))
		}
	}

	b.hadNothingToDo = errors.Is(err, processor.ErrItemSkipped)
	if b.hadNothingToDo {
		return nil
	}
	return err
}

// trackLastInputReadTime wraps the callback through which the steps count their input, so that each read updates the
// result.
func (b *batchRun) trackLastInputReadTime() (lastReadAt *atomic.Pointer[time.Time]) {
	lastReadAt = new(atomic.Pointer[time.Time])
	lastReadAt.Store(new(time.Now()))

	countRead := b.stepAttempt.ReportRead
	b.stepAttempt.ReportRead = func(records, bytes int64) {
		countRead(records, bytes)
		lastReadAt.Store(new(time.Now()))
	}
	return lastReadAt
}
