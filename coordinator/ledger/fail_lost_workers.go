package ledger

import (
	"fmt"
	"time"

	"github.com/dustin/go-humanize/english"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A lost machine is normally not the fault of its batches, so it costs them no attempt. However, a batch may be what
// takes its workers down. It therefore runs alone after five losses in a row, and is given up after
// Config.MaxConsecutiveLosses. Each loss is logged, because the batch may take down the leader's host too.
//
// Each checkpoint of a stream begins a new batch, so only the losses since the last checkpoint count against a stream.
// For that reason, a restarted driver postpones its checkpoint until it has made progress; see package stream.

// failJobForKillingWorkers fails a job whose batch keeps taking its workers down. For a stream, the failure also says
// where the stream has stopped, because its batch identifies no input.
func (l *Ledger) failJobForKillingWorkers(batch *batch, lastErr state.AttemptError, cause *pb.Note) {
	if !batch.isStreamDriver() {
		l.failJobWithError(batch, lastErr, cause.Text, cause)
		return
	}

	input := note.FormatCount(batch.stage.durable.Counters.GetRecordsIn(), "record")
	if job := batch.stage.job; job.Settings.TakesAppends {
		input = fmt.Sprintf("byte %d of its appended input (the other %d bytes are kept)", job.StreamInput.Start, job.StreamInput.Len())
	}
	position := note.StreamStoppedAt.New("input", input)
	l.failJobWithError(batch, lastErr, cause.Text+"; "+position.Text, cause, position)
}

// failRepeatedlyLostItem treats an invocation or a call that keeps losing its worker as if it had failed.
func (l *Ledger) failRepeatedlyLostItem(batch *batch) {
	failure := &pb.Failure{
		Message: formatLostBatchReason(batch), ExitStatus: -1,
		FailedInvocation: batch.stage.plan.GetInvocations() != nil,
	}
	// If an earlier failure has identified the record, keep that, but give the losses as the reason.
	failure.BadRecords = proto.CloneOf(batch.failure().LastError.Detail).GetBadRecords()
	for _, bad := range failure.BadRecords {
		bad.Reason = failure.Message
	}

	failure = l.annotateFailedInvocation(batch, state.AttemptError{Class: model.ClassRetryable, Detail: failure})
	l.amendFailure(batch, &facts.FailureAmended{IsGivenUp: true, FailsItem: true, Detail: failure})
	l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideAfterFinalCallFailure())
}

// failJobOnceOtherBatchesEnd fails a job for a batch that keeps losing its worker, once the stage's other batches have
// finished. It doesn't wait if several batches do the same, because each costs many workers.
func (l *Ledger) failJobOnceOtherBatchesEnd(lostBatch *batch) {
	if !lostBatch.failure().IsGivenUp {
		l.amendFailure(lostBatch, &facts.FailureAmended{IsGivenUp: true})
	}

	stage := lostBatch.stage
	_, _, hasOtherWork := l.firstFreeRange(stage)
	exhaustedBatches := 0
	for _, span := range stage.batches.List {
		switch batch := span.Value; {
		case batch.isRerunForbidden():
			exhaustedBatches++
		case batch.phase == batchLeased, batch.isPending() && l.inLeasableRange(batch):
			hasOtherWork = true
		}
	}

	if hasOtherWork && exhaustedBatches < l.cfg.BreakerFailureThreshold {
		l.delayBatch(lostBatch, time.Second)
		return
	}
	l.failJobWithNote(lostBatch, note.BatchFailed.New("reason", formatLostBatchReason(lostBatch)))
}

func formatLostBatchReason(batch *batch) string {
	failure := batch.failure()
	times := english.Plural(int(failure.ConsecutiveLosses), "time", "times")
	// If the worker itself reported the loss, then only the output was lost.
	if failure.LastError.WasReported {
		return fmt.Sprintf("a batch's output was lost %s in a row", times)
	}
	return fmt.Sprintf("a batch was lost with its worker %s in a row (the last was %s, which died or stopped responding); "+
		"the batch may be taking workers down", times, failure.LastError.Worker)
}
