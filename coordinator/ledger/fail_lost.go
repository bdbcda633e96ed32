package ledger

import (
	"cmp"
	"fmt"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/note"
)

// A lost machine is not the fault of its batches, and costs them no attempt. But a batch may be taking its workers down.
// So it runs alone after isolateAfter losses in a row, and is given up after Config.MaxLost.

// giveUpLostItem treats an invocation or a call that keeps losing its worker as if it had failed.
func (l *Ledger) giveUpLostItem(batch *batch) {
	failure := &pb.Failure{Message: lostReason(batch), ExitStatus: -1, FailedInvocation: batch.stage.plan.GetInvocations() != nil}
	failure.BadRecords = model.ShallowCopy(cmp.Or(batch.lastErr.failure, failure)).BadRecords
	for _, bad := range failure.BadRecords {
		bad.Reason = failure.Message
	}
	batch.lastErr = attemptError{class: model.ClassRetryable, failure: failure, reason: failure.Message, attempt: batch.tries}
	batch.lastCall = true
	batch.ran = true
	batch.indivisible = true
	batch.isolated = false
	batch.lost = 0
	l.carryOut(batch, l.caseOf(batch).DecideAfterLastCall())
}

// failAfterOthers fails a job for a batch that keeps losing its worker, once the stage's other batches have finished.
// It doesn't wait if several batches do the same, because each costs many workers.
func (l *Ledger) failAfterOthers(lost *batch) {
	stage := lost.stage
	_, _, hasOthers := l.uncut(stage)
	alike := 0
	for _, x := range stage.batches.List {
		switch batch := x.Value; {
		case batch.usedUp():
			alike++
		case batch.phase == batchLeased, batch.pending() && l.leasable(batch):
			hasOthers = true
		}
	}
	if hasOthers && alike < l.cfg.Alike {
		l.delay(lost, time.Second)
		return
	}
	l.failJobAs(lost, note.BatchFailed.New("reason", lostReason(lost)))
}

func lostReason(batch *batch) string {
	if isReported := batch.lastErr.fence != (model.Fence{}); isReported {
		return fmt.Sprintf("a batch's output was lost %s in a row", placement.FormatCount(int(batch.lost), "time", "times"))
	}
	return fmt.Sprintf("a batch was lost with its worker %s in a row (the last was %s, which died or stopped responding); the batch may be taking workers down",
		placement.FormatCount(int(batch.lost), "time", "times"), batch.lastErr.worker)
}
