package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A job has a value of type stage for each open stage. The oldest stage is served first, and the other stages get
// the slots that it can't use. So a worker seldom has to return to a stage after it has unloaded that stage's
// tables.

// oldest returns the job's oldest open stage. For a stream or a commit, which always run alone, this is the only
// open stage.
func (j *job) oldest() *stage { return j.openStages[0] }

// stageAt returns the open stage whose leases have the given stage number in their ranges, or nil.
func (j *job) stageAt(index int) *stage {
	return j.findStage(func(stage *stage) bool { return stage.index == index })
}

// firstOffered returns the oldest open stage that has a batch to lease, or nil.
func (j *job) firstOffered() *stage {
	return j.findStage(func(stage *stage) bool { return stage.offered })
}

// findStage returns the oldest open stage for which match returns true, or nil.
func (j *job) findStage(match func(*stage) bool) *stage {
	if i := slices.IndexFunc(j.openStages, match); i >= 0 {
		return j.openStages[i]
	}
	return nil
}

// findReady returns the job's first ready batch that matches, or nil.
func (j *job) findReady(match func(*batch) bool) *batch {
	for _, stage := range j.openStages {
		if i := slices.IndexFunc(stage.ready, match); i >= 0 {
			return stage.ready[i]
		}
	}
	return nil
}

// stageOf returns the open stage that a range belongs to, or nil. The range's job must be live.
func (l *Ledger) stageOf(r model.Range) *stage { return l.jobs[r.Job].stageAt(r.Stage) }

// updateOpenStages releases the scheduling state of the stages that have ended, and sets it up for each stage that has
// newly opened.
func (l *Ledger) updateOpenStages(job *job, ended ...*stage) {
	job.openStages = slices.DeleteFunc(slices.Clone(job.openStages), func(stage *stage) bool { return slices.Contains(ended, stage) })
	for _, index := range job.OpenStages() {
		if job.findStage(func(stage *stage) bool { return stage.opens == index }) == nil {
			l.beginStage(job, index)
		}
	}
	// Release the ended stages last, so that the new stages can reuse their worker groups.
	for _, stage := range ended {
		l.keepFindings(stage)
		l.endStage(stage)
	}
}

// cancelAll ends all leases of a job, and drops its batches.
func (l *Ledger) cancelAll(job *job, reason string) {
	for _, stage := range job.openStages {
		l.cancelRange(stage, 0, endOfInput, reason)
	}
}

// chooseOf returns the job's next batch for a worker. It tries each open stage with chooseWarm, and returns the
// first batch that it finds.
func (l *Ledger) chooseOf(job *job, worker *workers.Worker) (batch *batch, busy bool) {
	for _, stage := range l.stagesFor(job, worker) {
		if !stage.offered {
			continue
		}
		if batch, busy = l.chooseWarm(stage, worker); batch != nil || busy {
			break
		}
	}
	return batch, busy
}

// stagesFor returns a job's open stages in the order in which they are offered a worker's slot. In a pipeline, the
// last stage goes first. But a stage that waits for this worker goes before stages that can run elsewhere.
func (l *Ledger) stagesFor(job *job, worker *workers.Worker) []*stage {
	if !job.oldest().inPipeline() {
		return job.openStages
	}
	var loaded, others []*stage
	for _, stage := range slices.Backward(job.openStages) {
		if !stage.shared() && l.hasIdleProcess(stage, worker) {
			loaded = append(loaded, stage)
		} else {
			others = append(others, stage)
		}
	}
	return append(loaded, others...)
}

// crampedOn reports whether a large batch would get only some of a worker's slots, because other stages of its job
// hold the remaining slots. The batch could not gain more slots later, so it is better to wait for the other
// stages.
func (l *Ledger) crampedOn(batch *batch, worker *workers.Worker) bool {
	stage := batch.stage
	if stage.job.leases == stage.leases || worker.LeaseCount == 0 || worker.Slots == 1 {
		return false
	}
	if batch.uncut {
		batch = new(l.cutFor(stage, worker, batch.from, batch.to))
	}
	return l.takesFreeSlots(batch) && l.bytesOf(batch) >= l.cfg.LargeStageBytes && l.runsOn(stage.job, worker)
}
