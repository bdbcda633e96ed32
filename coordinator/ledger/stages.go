package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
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
	return j.findStage(func(k *stage) bool { return k.index == index })
}

// firstOffered returns the oldest open stage that has a batch to lease, or nil.
func (j *job) firstOffered() *stage {
	return j.findStage(func(k *stage) bool { return k.offered })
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
	for _, k := range j.openStages {
		if i := slices.IndexFunc(k.ready, match); i >= 0 {
			return k.ready[i]
		}
	}
	return nil
}

// stageOf returns the open stage that a range belongs to, or nil. The range's job must be live.
func (l *Ledger) stageOf(r plan.Range) *stage { return l.jobs[r.Job].stageAt(r.Stage) }

// updateOpenStages releases the scheduling state of the stages that have ended, and sets it up for each stage that has
// newly opened.
func (l *Ledger) updateOpenStages(j *job, ended ...*stage) {
	j.openStages = slices.DeleteFunc(slices.Clone(j.openStages), func(k *stage) bool { return slices.Contains(ended, k) })
	if len(j.openStages) == 0 {
		delete(l.excluding, j.ID)
	}
	for _, index := range j.Open() {
		if j.findStage(func(k *stage) bool { return k.opens == index }) == nil {
			l.beginStage(j, index)
		}
	}
	// Release the ended stages last, so that the new stages can reuse their worker groups.
	for _, k := range ended {
		l.keepFindings(k)
		l.endStage(k)
	}
}

// cancelAll ends all leases of a job, and drops its batches.
func (l *Ledger) cancelAll(j *job, reason string) {
	for _, k := range j.openStages {
		l.cancelRange(k, 0, endOfInput, reason)
	}
}

// chooseOf returns the job's next batch for a worker. It tries each open stage with chooseWarm, and returns the
// first batch that it finds.
func (l *Ledger) chooseOf(j *job, w *workers.Worker) (t *batch, busy bool) {
	for _, k := range l.stagesFor(j, w) {
		if !k.offered {
			continue
		}
		if t, busy = l.chooseWarm(k, w); t != nil || busy {
			break
		}
	}
	return t, busy
}

// stagesFor returns a job's open stages in the order in which they are offered a worker's slot. In a pipeline, the
// last stage goes first. But a stage that waits for this worker goes before stages that can run elsewhere.
func (l *Ledger) stagesFor(j *job, w *workers.Worker) []*stage {
	if !j.oldest().inPipeline() {
		return j.openStages
	}
	var loaded, others []*stage
	for _, k := range slices.Backward(j.openStages) {
		if !k.shared() && l.hasIdleProcess(k, w) {
			loaded = append(loaded, k)
		} else {
			others = append(others, k)
		}
	}
	return append(loaded, others...)
}

// crampedOn reports whether a large batch would get only some of a worker's slots, because other stages of its job
// hold the remaining slots. The batch could not gain more slots later, so it is better to wait for the other
// stages.
func (l *Ledger) crampedOn(t *batch, w *workers.Worker) bool {
	k := t.stage
	if k.job.leases == k.leases || w.Leases == 0 || w.Slots == 1 {
		return false
	}
	if t.uncut {
		t = new(l.cutFor(k, w, t.from, t.to))
	}
	return l.takesFreeSlots(t) && l.bytesOf(t) >= l.cfg.LoneBytes && l.runsOn(k.job, w)
}
