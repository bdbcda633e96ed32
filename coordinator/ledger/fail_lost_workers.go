package ledger

import (
	"cmp"
	"fmt"
	"time"

	"github.com/dustin/go-humanize/english"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
)

// A lost machine is normally not the fault of its batches, so it costs them no attempt. However, a batch may be what
// takes its workers down. It therefore runs alone after lossesBeforeIsolation losses in a row, and is given up after
// Config.MaxConsecutiveLosses.
//
// Each checkpoint of a stream begins a new batch, so only the losses since the last checkpoint count against a stream.
// For that reason, a restarted driver postpones its checkpoint until it has made progress; see package stream.

// failJobForKillingWorkers fails a job whose batch keeps taking its workers down. For a stream, the failure also says
// where the stream has stopped, because its batch identifies no input.
func (l *Ledger) failJobForKillingWorkers(batch *batch, cause *pb.Note) {
	if !batch.isStreamDriver() {
		l.failJobWithNote(batch, cause)
		return
	}

	input := note.FormatCount(batch.stage.durable.Counters.GetRecordsIn(), "record")
	if job := batch.stage.job; job.Settings.TakesAppends {
		input = fmt.Sprintf("byte %d of its appended input (the other %d bytes are kept)", job.StreamInput.Start, job.StreamInput.Len())
	}
	position := note.StreamStoppedAt.New("input", input)
	l.failJobWithReason(batch, cause.Text+"; "+position.Text, cause, position)
}

// failRepeatedlyLostItem treats an invocation or a call that keeps losing its worker as if it had failed.
func (l *Ledger) failRepeatedlyLostItem(batch *batch) {
	failure := &pb.Failure{
		Message: formatLostBatchReason(batch), ExitStatus: -1,
		FailedInvocation: batch.stage.plan.GetInvocations() != nil,
	}
	// If an earlier failure has identified the record, keep that, but give the losses as the reason.
	failure.BadRecords = model.ShallowCopy(cmp.Or(batch.lastErr.failure, failure)).BadRecords
	for _, bad := range failure.BadRecords {
		bad.Reason = failure.Message
	}

	batch.lastErr = attemptError{class: model.ClassRetryable, failure: failure, reason: failure.Message, attemptNumber: batch.leasesGranted}
	batch.callRetriesExhausted = true
	batch.rerunForbidden = true
	batch.isIndivisible = true
	batch.needsCrashIsolation = false
	batch.consecutiveLosses = 0
	l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideAfterFinalCallFailure())
}

// failJobOnceOtherBatchesEnd fails a job for a batch that keeps losing its worker, once the stage's other batches have
// finished. It doesn't wait if several batches do the same, because each costs many workers.
func (l *Ledger) failJobOnceOtherBatchesEnd(lostBatch *batch) {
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
	times := english.Plural(int(batch.consecutiveLosses), "time", "times")
	// If the worker itself reported the loss, then only the output was lost.
	isReported := batch.lastErr.fence != (model.Fence{})
	if isReported {
		return fmt.Sprintf("a batch's output was lost %s in a row", times)
	}
	return fmt.Sprintf("a batch was lost with its worker %s in a row (the last was %s, which died or stopped responding); "+
		"the batch may be taking workers down", times, batch.lastErr.worker)
}
