package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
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
func (l *Ledger) prefixWorkerName(e state.AttemptError) state.AttemptError {
	hasOneWorker := l.cfg.InProcessWorker && l.cfg.PlanningWorkerName == ""
	if hasOneWorker || e.Detail == nil || isSharedDiskFull(e.Detail) {
		return e
	}
	e.Detail = model.ShallowCopy(e.Detail)
	e.Detail.Message = string(e.Worker) + ": " + e.Detail.Message
	return e
}

// trackFullDisk remembers a failure that was a full disk, and forgets it once the batch has failed in another way.
func (l *Ledger) trackFullDisk(batch *batch, attemptErr state.AttemptError) {
	switch {
	case attemptErr.Class == model.ClassDiskFull:
		batch.diskFullErr = l.prefixWorkerName(attemptErr)
		if note.StoreFull.Caused(attemptErr.Detail) {
			l.markStoreFull()
		}
	case !model.IsWorkerSpecificFailure(attemptErr.Class):
		batch.diskFullErr = state.AttemptError{}
	}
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
		l.failJobWithError(batch, batch.diskFullErr, ReasonFailedPermanently)
	case l.now >= failsAt:
		l.failJobWithError(batch, batch.diskFullErr, fmt.Sprintf("the job has waited %d minutes for room", int(diskSpaceTimeout.Minutes())))
	default:
		waited := l.now.Sub(batch.diskWaitStartedAt)
		backoff := min(max(waited/4, minDiskFullPause), maxDiskFullPause, failsAt.Sub(l.now))
		l.delayBatch(batch, backoff)
		trigger := placement.Reason{Kind: placement.AwaitsDiskSpace, Detail: attemptErrorMessage(batch.diskFullErr)}
		l.pauseStage(stage, trigger, backoff, failsAt)
		l.awaitTrial(stage, stage.pause.nextTrialAt)
	}
}
