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
// disk is the worker's own. The stage pauses, and then tries one batch at a time until a batch finds room.

const (
	// roomWait is how long a batch waits for disk space before its job fails. A stream waits without limit.
	roomWait = 10 * time.Minute
	// While a disk is full, the pause between two tries is a quarter of the time waited so far, within these
	// bounds.
	shortestRoomPause, longestRoomPause = time.Second, 30 * time.Second
)

// fullDisk describes the pause of a stage that has hit a full disk. The zero value means that the stage is not
// paused.
type fullDisk struct {
	reason  string
	tryAt   model.Time
	failsAt model.Time // when the job fails for lack of space; Never for a stream
}

// isOfSharedDisk reports whether a failure was caused by a full disk that all workers share: the store or the
// output.
func isOfSharedDisk(f *pb.Failure) bool { return note.StoreFull.Caused(f) || note.OutputFull.Caused(f) }

// withWorker adds the worker's name to an error about the worker's own full disk, unless there is only one worker.
func (l *Ledger) withWorker(e attemptError) attemptError {
	if oneDisk := l.cfg.InProcessWorker && l.cfg.Planner == ""; oneDisk || e.failure == nil || isOfSharedDisk(e.failure) {
		return e
	}
	e.failure = model.ShallowCopy(e.failure)
	e.failure.Message = string(e.worker) + ": " + e.failure.Message
	e.reason = reasonOf(e.failure)
	return e
}

// foundFull reports whether the batch has failed on this worker because of a full disk, since the batch last
// waited for space. It counts the failure even if the worker's ineligibility has expired. Otherwise a slow batch could
// alternate between two full workers, and never begin to wait.
func (b *batch) foundFull(worker *workers.Worker) bool {
	return slices.ContainsFunc(b.ineligibilities, func(x ineligibility) bool {
		return x.worker == worker.ID && x.class == model.ClassDiskFull
	})
}

// awaitRoom pauses a batch and its stage after a full disk, or fails the job if it has waited too long. Under
// `millrace run` the job fails at once, because the user is present and can free space.
func (l *Ledger) awaitRoom(batch *batch) {
	stage := batch.stage
	batch.fullSince = cmp.Or(batch.fullSince, l.now)
	failsAt := batch.fullSince.Add(roomWait)
	if stage.endless() {
		failsAt = model.Never
	}
	switch {
	case l.cfg.InProcessWorker:
		l.failForRoom(batch, FailedPermanently)
	case l.now >= failsAt:
		l.failForRoom(batch, fmt.Sprintf("the job has waited %d minutes for room", int(roomWait.Minutes())))
	default:
		pause := min(max(l.now.Sub(batch.fullSince)/4, shortestRoomPause), longestRoomPause, failsAt.Sub(l.now))
		stage.fullDisk = fullDisk{reason: batch.diskFull.reason, tryAt: l.now.Add(pause), failsAt: failsAt}
		l.delay(batch, pause)
		l.scheduleJob(stage.job, stage.fullDisk.tryAt, l.jobDue)
		l.scheduleJob(stage.job, stage.fullDisk.tryAt.Add(l.cfg.Stuck), l.jobDue)
	}
}

// failForRoom fails a job with the error that names the full disk.
func (l *Ledger) failForRoom(batch *batch, reason string) {
	if !batch.unneeded() {
		batch.lastErr = batch.diskFull
	}
	l.failJobBy(batch, reason)
}

// awaitsRoom returns the reason if a stage is waiting for disk space, and placement.OK otherwise. While one batch
// is tried, the other batches wait. They wait only for a limited time, because that batch may run long.
func (l *Ledger) awaitsRoom(stage *stage) placement.Reason {
	f := &stage.fullDisk
	isTrying := stage.leasedBatches() > 0 && l.now < f.tryAt.Add(l.cfg.Stuck)
	if f.tryAt == 0 || l.now >= f.tryAt && !isTrying {
		return placement.Reason{}
	}
	r := placement.Reason{Kind: placement.AwaitsDiskSpace, Detail: f.reason}
	if f.failsAt != model.Never {
		r.TimeLeft = max(f.failsAt.Sub(l.now), time.Second)
	}
	return r
}
