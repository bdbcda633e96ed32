package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// The stages before and after a small exchange get few batches. That is right only if their run time is
// proportional to their bytes. A costly query, such as a fuzzy join, can be recognized only while it runs.

const (
	// A batch is costly once it has run for costlyTargets times Sizes.Target, plus one more Sizes.Target for every
	// Sizes.First bytes of its input.
	costlyTargets = 3
	// leastParts is the minimum number of batches that must replace each costly batch, to make up for the lost
	// work.
	leastParts = 2
)

// recut stops a stage's batches and cuts their ranges again for all slots. It does so if most of the stage is
// costly while slots are idle, and at most once per stage.
func (l *Ledger) recut(k *work) {
	if !k.sizedByPieces() || k.job.Paused || k.job.user.full() {
		return
	}
	ask := l.askFor(k, 0)
	ask.Left, ask.Costly = k.durable.Width, true
	var costly []*task
	var positions plan.Position
	for _, span := range k.tasks.List {
		if t := span.Value; l.isCostly(t) && l.batchEnd(k, t.from, t.to, ask)-t.from <= (t.to-t.from)/leastParts {
			costly, positions = append(costly, t), positions+t.to-t.from
		}
	}
	slots := len(costly) + len(k.duplicates) + l.fleet.Free
	if positions <= k.durable.Width/2 || min(slots, ask.Slots) < leastParts*len(costly) {
		return
	}
	k.wasRecut, k.pace = true, pace{} // reset the pace: an estimate from bytes read is too high
	for _, t := range costly {
		l.cancelRange(k, t.from, t.to, "the batch is divided among idle slots")
	}
	l.newWork = true
	l.requeue(k.job)
}

// sizedByPieces reports whether the size of an exchange limits the number of the stage's batches.
func (k *work) sizedByPieces() bool {
	if !k.runsSteps() || k.wasRecut || k.runsUsersCode() {
		return false
	}
	return k.cutsAnywhere() && (k.input.Keyed || plan.Keyed(k.plan))
}

// isCostly reports whether a batch has run, without a failure, for much longer than its size would suggest.
func (l *Ledger) isCostly(t *task) bool {
	if t.phase != taskLeased || t.lease.waits() {
		return false
	}
	s, healthy := &l.cfg.Sizes, t.firstFailure == 0 && !t.isolated
	own := t.lease.age(l.now) - t.lease.heldUp(l.now)
	return healthy && own/s.Target >= time.Duration(costlyTargets+l.bytesOf(t)/s.First)
}
