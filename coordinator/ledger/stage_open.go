package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stage is open from when its inputs are ready until it is complete, and only then does it have scheduling state in
// memory. A job may have several open stages. Outside a pipeline, the oldest is served first, and the others receive
// the slots that it can't use, so that a worker seldom has to return to a stage after it has unloaded that stage's
// tables.

// oldestOpenStage returns the job's oldest open stage. For a stream or a commit, which always run alone, this is the
// only open stage.
func (j *job) oldestOpenStage() *stage { return j.openStages[0] }

// openStageAt returns the open stage whose leases have the given stage number in their ranges, or nil.
func (j *job) openStageAt(index int) *stage {
	return j.findStage(func(stage *stage) bool { return stage.index == index })
}

// firstSchedulableStage returns the oldest open stage that has a batch to lease, or nil.
func (j *job) firstSchedulableStage() *stage {
	return j.findStage(func(stage *stage) bool { return stage.isSchedulable })
}

// findStage returns the oldest open stage for which match returns true, or nil.
func (j *job) findStage(match func(*stage) bool) *stage {
	if i := slices.IndexFunc(j.openStages, match); i >= 0 {
		return j.openStages[i]
	}
	return nil
}

// findReadyBatch returns the job's first ready batch that matches, or nil.
func (j *job) findReadyBatch(match func(*batch) bool) *batch {
	for _, stage := range j.openStages {
		if i := slices.IndexFunc(stage.readyBatches, match); i >= 0 {
			return stage.readyBatches[i]
		}
	}
	return nil
}

// stageForRange returns the open stage that a range belongs to, or nil. The range's job must be live.
func (l *Ledger) stageForRange(r model.Range) *stage { return l.liveJobs[r.Job].openStageAt(r.Stage) }

// releaseEndedAndStartNextStages releases the scheduling state of the stages that have ended, and sets it up for each
// stage that has newly opened.
func (l *Ledger) releaseEndedAndStartNextStages(job *job, ended ...*stage) {
	job.openStages = slices.DeleteFunc(slices.Clone(job.openStages), func(stage *stage) bool { return slices.Contains(ended, stage) })
	for _, index := range job.OpenStages() {
		if job.findStage(func(stage *stage) bool { return stage.indexOrMergeConsumerIndex == index }) == nil {
			l.openStage(job, index)
		}
	}

	// Release the ended stages last, so that the new stages can reuse their worker groups.
	for _, stage := range ended {
		l.saveStageBottlenecks(stage)
		l.releaseEndedStage(stage)
	}
}

// cancelAllBatches ends all leases of a job, and drops its batches.
func (l *Ledger) cancelAllBatches(job *job, reason string) {
	for _, stage := range job.openStages {
		l.cancelRange(stage, 0, endOfInput, reason)
	}
}

// offerWorkerToJob returns the job's next batch for a worker, from the first open stage that has one. The search also
// ends at a stage that has work but needs a free slot for it, so that a later stage doesn't overtake that stage.
func (l *Ledger) offerWorkerToJob(job *job, worker *workers.Worker) (*batch, workerOfferResult) {
	for _, stage := range l.stagesInOfferOrder(job, worker) {
		if !stage.isSchedulable {
			continue
		}
		if batch, result := l.offerToWarmStageFirst(stage, worker); result != offerDeclined {
			return batch, result
		}
	}
	return nil, offerDeclined
}

// stagesInOfferOrder returns a job's open stages in the order in which they are offered a worker's slot. In a pipeline,
// the last stage goes first. But a stage that waits for this worker goes before stages that can run elsewhere.
func (l *Ledger) stagesInOfferOrder(job *job, worker *workers.Worker) []*stage {
	if !job.oldestOpenStage().inPipeline() {
		return job.openStages
	}

	var warm, others []*stage
	for _, stage := range slices.Backward(job.openStages) {
		if !stage.sharesSlots() && l.isWarmWorker(stage, worker) {
			warm = append(warm, stage)
		} else {
			others = append(others, stage)
		}
	}
	return append(warm, others...)
}

// wouldGetTooFewSlots reports whether a large batch would get only some of a worker's slots, because other stages of
// its job hold the remaining slots. The batch could not gain more slots later, so it is better to wait for the other
// stages.
func (l *Ledger) wouldGetTooFewSlots(batch *batch, worker *workers.Worker) bool {
	stage := batch.stage
	otherStagesRun := stage.job.leaseCount != stage.leaseCount
	if !otherStagesRun || worker.LeaseCount == 0 || worker.Slots == 1 {
		return false
	}

	if batch.isUncutPlaceholder {
		batch = new(l.batchSizedForWorker(stage, worker, batch.from, batch.to))
	}
	return l.getsAllFreeSlots(batch) && l.inputBytes(batch) >= l.cfg.MinMultiSlotStageBytes && l.hasJobLeaseOn(stage.job, worker)
}
