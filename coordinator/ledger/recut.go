package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// The stages around a small exchange have few batches, which is right only if their time follows their bytes.
// A costly query, such as a fuzzy join, shows itself only when it runs.

const (
	// A batch is costly once it has taken costlyTargets times Sizes.Target, and one more for each Sizes.First bytes.
	costlyTargets = 3
	// leastParts is how many batches must replace each costly one, to make up for its lost work.
	leastParts = 2
)

// recut stops a stage's batches and cuts them for all slots, if most of the stage is costly while slots are
// idle. It does so once.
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
	k.wasRecut, k.pace = true, pace{} // a guess from the bytes read is too high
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

// isCostly reports whether a batch has run without a failure for much longer than its bytes explain.
func (l *Ledger) isCostly(t *task) bool {
	if t.phase != taskLeased || t.lease.waits() {
		return false
	}
	s, healthy := &l.cfg.Sizes, t.firstFailure == 0 && !t.isolated
	own := t.lease.age(l.now) - t.lease.heldUp(l.now)
	return healthy && own/s.Target >= time.Duration(costlyTargets+l.bytesOf(t)/s.First)
}
