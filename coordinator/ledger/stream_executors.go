package ledger

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream's driver reports how many slots it wants. Each additional slot runs an executor. An executor is a lease
// that processes bundles of input sent by the driver, and ends by itself after a few seconds. It has no output, and
// leaves no fact in the log. Its batch is not in any of the stage's lists, and is never retried: when an executor
// ends, the stream simply gets a new executor.

const (
	// maxStreamSlots bounds the slots that one stream may want.
	maxStreamSlots = 1024
	// minExecutorRegrantDelay is the minimum time between granting an executor and granting its successor. Without this
	// pause, a worker whose executors end immediately would be granted new executors in a busy loop.
	minExecutorRegrantDelay = time.Second
)

// streamExecutorSet is the state of a stream's executors.
type streamExecutorSet struct {
	leases          []*lease          // in grant order
	ineligibilities ineligibilityList // workers whose executors have failed
}

// maxExecutors returns the maximum number of executors for a stream. It leaves one slot for the stream's driver.
func (l *Ledger) maxExecutors(stage *stage) int {
	return min(cmp.Or(stage.concurrencyLimit(), maxStreamSlots), maxStreamSlots, l.leaseLimitWithoutUserCode(stage)) - 1
}

// executorsWanted returns how many executors a stream should have. It returns 0 while the stream has no driver.
func (l *Ledger) executorsWanted(stage *stage) int {
	if stage.streamStatus.GetWantedSlots() <= 1 || stage.driverLease() == nil {
		return 0
	}
	return min(int(stage.streamStatus.WantedSlots)-1, l.maxExecutors(stage))
}

// needsStreamExecutor reports whether a stage should get another executor now.
func (l *Ledger) needsStreamExecutor(stage *stage) bool {
	// Wait until the previous leader's workers have reported. Their executors may already use up the concurrency
	// limit.
	if stage.heldBackAfterFailoverUpTo > 0 && stage.concurrencyLimit() > 0 {
		return false
	}
	return len(stage.executors.leases) < l.executorsWanted(stage)
}

// newExecutorBatch returns the batch for a stream's next executor. The batch's range serves only to identify the stage.
func (s *stage) newExecutorBatch() *batch {
	return &batch{stage: s, kind: model.KindExecute, to: 1, ineligibilities: s.executors.ineligibilities}
}

// addStreamExecutor records an executor that was just granted, or was adopted from an earlier leader.
func (l *Ledger) addStreamExecutor(lease *lease) {
	stage := lease.batch.stage
	stage.job.lastBatchNumber++
	lease.batch.number = stage.job.lastBatchNumber
	stage.executors.leases = append(stage.executors.leases, lease)
	if len(stage.executors.leases) == 1 {
		l.stagesWithExecutors = append(l.stagesWithExecutors, stage)
	}
}

// removeStreamExecutor records the end of an executor.
func (l *Ledger) removeStreamExecutor(lease *lease, cause leaseEndCause) {
	stage := lease.batch.stage
	stage.executors.leases = removeElement(stage.executors.leases, lease)
	if len(stage.executors.leases) == 0 {
		l.stagesWithExecutors = removeElement(l.stagesWithExecutors, stage)
	}

	if lease.hasSlot {
		stage.job.unloggedSlotTime.Useful += lease.slotTime(lease.runningTime(l.now))
	}
	if cause == endCrashed {
		l.pauseExecutorsOnWorker(lease, ineligibility{class: model.ClassExpired, expiresAt: l.now.Add(l.cfg.Fleet.LeaseDuration)})
	}
	l.needsOfferToAllWorkers = true
}

// endStreamExecutors revokes all executors of a stage.
func (l *Ledger) endStreamExecutors(stage *stage, reason string) {
	for len(stage.executors.leases) > 0 {
		l.endLease(stage.executors.leases[0], endSuperseded, reason)
	}
}

// handleExecutorOutcome handles an executor's outcome. A failed executor doesn't use up any of the job's attempts. If
// the job itself is at fault, the driver fails too, because it runs the same steps.
func (l *Ledger) handleExecutorOutcome(lease *lease, o *workpb.Outcome) {
	cause := endReported
	pause := ineligibility{class: model.ClassRetryable, expiresAt: lease.grantedAt.Add(minExecutorRegrantDelay)}
	switch {
	case model.IsSuccess(o.Class):
		l.recordIdleProcess(lease, o.LoadTime.AsDuration())
	case o.Class == model.ClassReturned || o.Class == model.ClassCancelled:
		cause = endReturned
	case model.IsWorkerSpecificFailure(o.Class):
		l.counters.countFailedAttempt(o.Class)
		pause = ineligibility{
			class:     model.ClassIneligible,
			expiresAt: model.Never,
			reason:    truncatedFailureMessage(o.Failure),
			pool:      l.workerPool(lease.worker),

			missingFilesView: viewIfFilesAreMissing(lease.worker, o.Class, o.Failure),
		}
	default:
		l.counters.countFailedAttempt(o.Class)
		pause.expiresAt = l.now.Add(l.cfg.Fleet.LeaseDuration)
	}

	l.pauseExecutorsOnWorker(lease, pause)
	lease.outcome = o
	l.endLease(lease, cause, "")
}

// pauseExecutorsOnWorker keeps an executor's worker from running further executors. An existing pause that lasts
// longer is kept.
func (l *Ledger) pauseExecutorsOnWorker(lease *lease, pause ineligibility) {
	list := &lease.batch.stage.executors.ineligibilities
	worker := lease.worker
	current := list.findActive(worker, l.now)
	isAlreadyCovered := current != nil && current.expiresAt >= pause.expiresAt
	if pause.expiresAt <= l.now || isAlreadyCovered {
		return
	}

	pause.worker = worker.ID
	pause.incarnation = worker.Incarnation
	// Clone the list, because batches share it.
	*list = slices.DeleteFunc(slices.Clone(*list), func(old ineligibility) bool { return old.expiresAt <= l.now })
	list.put(pause)
	l.setJobTimer(lease.batch.stage.job, pause.expiresAt, func(*job) { l.needsOfferToAllWorkers = true })
}

// batchForAdoptedExecutor returns a batch for an executor that an earlier leader has granted. It returns nil if the
// executor must end.
func (l *Ledger) batchForAdoptedExecutor(fence model.Fence, r model.Range) *batch {
	job := l.liveJobs[r.Job]
	inherited := fence.LogID == l.logID && fence.Term < l.leaderTerm && l.state.HasFactsRequiredByLease(fence)
	if !inherited || job == nil || fence.RequiredFacts < job.FactCountAtLastReset {
		return nil
	}

	stage := job.oldestOpenStage()
	if stage.role != roleStream || stage.index != r.Stage || len(stage.executors.leases) >= l.maxExecutors(stage) {
		return nil
	}
	return stage.newExecutorBatch()
}

// jobsInFairShareOrder is like queuedJobsForWorker, but treats streams that need an executor differently. Such a stream
// is ranked among its user's jobs of the same priority by the number of slots that each job currently runs, relative to
// its weight. The stream's past work is ignored, because a stream needs its slots at all times.
func (l *Ledger) jobsInFairShareOrder(worker *workers.Worker) iter.Seq[*job] {
	return func(yield func(*job) bool) {
		// Streams that need an executor are deferred until their rank comes up. They all have the same user and
		// priority, and are sorted by compareWeightedRunningSlots.
		var deferred []*job
		yieldStreamsBefore := func(job *job) bool { // a nil job ranks last
			for ; len(deferred) > 0; deferred = deferred[1:] {
				sameShare := job != nil && job.fairShare == deferred[0].fairShare
				if sameShare && (l.needsStreamExecutor(job.oldestOpenStage()) || compareWeightedRunningSlots(job, deferred[0]) < 0) {
					break
				}
				if !yield(deferred[0]) {
					return false
				}
			}
			return true
		}

		scopeOf := func(job *job, worker *workers.Worker) refusalScope {
			if slices.Contains(deferred, job) { // it has not been offered the worker yet
				return refusedJob
			}
			return l.scopeOfRefusal(job, worker)
		}
		for job := range l.queuedJobsForWorker(worker, scopeOf) {
			if !yieldStreamsBefore(job) {
				return
			}
			if l.needsStreamExecutor(job.oldestOpenStage()) {
				i, _ := slices.BinarySearchFunc(deferred, job, compareWeightedRunningSlots)
				deferred = slices.Insert(deferred, i, job)
			} else if !yield(job) {
				return
			}
		}
		yieldStreamsBefore(nil)
	}
}

// compareWeightedRunningSlots orders jobs by their running slots, divided by their weights.
func compareWeightedRunningSlots(a, b *job) int {
	return cmp.Compare(float64(a.runningSlots)/float64(a.weightThousandths), float64(b.runningSlots)/float64(b.weightThousandths))
}
