package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
)

// A full disk is never the batch's fault, so the failure costs no attempt. The host is blamed only if the full
// disk is the worker's own. The stage pauses, and then tries one batch at a time until one succeeds (fail_pause.go).

const (
	// diskSpaceTimeout is how long a batch waits for disk space before its job fails. A stream waits without limit.
	diskSpaceTimeout = 10 * time.Minute
	// While a disk is full, the pause between two tries is a quarter of the time waited so far, within these bounds.
	minDiskFullPause, maxDiskFullPause = time.Second, 30 * time.Second
)

// isSharedDiskFull reports whether a failure was caused by a full disk that all workers share: the store or the output.
func isSharedDiskFull(f *pb.Failure) bool {
	return note.StoreFull.Caused(f) || note.OutputFull.Caused(f)
}

// prefixWorkerName adds the worker's name to an error about the worker's own full disk, unless there is only one
// worker.
func (l *Ledger) prefixWorkerName(e attemptError) attemptError {
	hasOneWorker := l.cfg.InProcessWorker && l.cfg.PlanningWorkerName == ""
	if hasOneWorker || e.failure == nil || isSharedDiskFull(e.failure) {
		return e
	}
	e.failure = model.ShallowCopy(e.failure)
	e.failure.Message = string(e.worker) + ": " + e.failure.Message
	e.reason = truncatedFailureMessage(e.failure)
	return e
}

// hitFullDiskOn reports whether the batch has failed on this worker because of a full disk, since the batch last
// waited for space. It counts the failure even if the worker's ineligibility has expired. Otherwise a slow batch could
// alternate between two full workers, and never begin to wait.
func (b *batch) hitFullDiskOn(worker *workers.Worker) bool {
	return slices.ContainsFunc(b.ineligibilities, func(x ineligibility) bool {
		return x.worker == worker.ID && x.class == model.ClassDiskFull
	})
}

// pauseForDiskSpace pauses a batch and its stage after a full disk, or fails the job if it has waited too long. Under
// `millrace run` the job fails at once, because the user is present and can free space.
func (l *Ledger) pauseForDiskSpace(batch *batch) {
	stage := batch.stage
	batch.diskWaitStartedAt = cmp.Or(batch.diskWaitStartedAt, l.now)
	failsAt := batch.diskWaitStartedAt.Add(diskSpaceTimeout)
	if stage.isUnbounded() {
		failsAt = model.Never
	}

	switch {
	case l.cfg.InProcessWorker:
		l.failJobForFullDisk(batch, ReasonFailedPermanently)
	case l.now >= failsAt:
		l.failJobForFullDisk(batch, fmt.Sprintf("the job has waited %d minutes for room", int(diskSpaceTimeout.Minutes())))
	default:
		waited := l.now.Sub(batch.diskWaitStartedAt)
		backoff := min(max(waited/4, minDiskFullPause), maxDiskFullPause, failsAt.Sub(l.now))
		l.delayBatch(batch, backoff)
		l.pauseStage(stage, placement.Reason{Kind: placement.AwaitsDiskSpace, Detail: batch.diskFullErr.reason}, backoff, failsAt)
		l.awaitTrial(stage, stage.pause.nextTrialAt)
	}
}

// failJobForFullDisk fails a job with the error that names the full disk.
func (l *Ledger) failJobForFullDisk(batch *batch, reason string) {
	if !batch.mayBeBeyondRowLimit() {
		batch.lastErr = batch.diskFullErr
	}
	l.failJobWithReason(batch, reason)
}
