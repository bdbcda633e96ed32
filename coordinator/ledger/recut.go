package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// If an exchange is small, the stages before and after it get few batches. That works well only if their run time
// is proportional to their input size. A costly query, such as a fuzzy join, breaks this assumption, and can be
// recognized only while it runs.

const (
	// costlyTargets sets the running time at which a batch counts as costly. That time is costlyTargets times
	// Sizes.Target, plus one more Sizes.Target for every Sizes.First bytes of the batch's input.
	costlyTargets = 3
	// leastParts is the minimum number of new batches for each costly batch that is stopped. With fewer, cutting
	// again would not make up for the lost work.
	leastParts = 2
)

// recut stops a stage's batches, and cuts their ranges into smaller batches that use all slots. It does so if
// slots are idle while most of the stage runs much longer than its size suggests. A stage is recut at most once.
func (l *Ledger) recut(k *stage) {
	if !k.sizedByPieces() || k.job.Paused || k.job.user.full() {
		return
	}
	ask := l.askFor(k, 0)
	ask.Left, ask.Costly = k.durable.Width, true
	var costly []*batch
	var positions plan.Position
	for _, span := range k.batches.List {
		if t := span.Value; l.isCostly(t) && l.batchEnd(k, t.from, t.to, ask)-t.from <= (t.to-t.from)/leastParts {
			costly, positions = append(costly, t), positions+t.to-t.from
		}
	}
	slots := len(costly) + len(k.duplicates) + l.fleet.Free
	if positions <= k.durable.Width/2 || min(slots, ask.Slots) < leastParts*len(costly) {
		return
	}
	// Reset the pace too. It was estimated from the bytes read, which overstates the speed of a costly query.
	k.wasRecut, k.pace = true, pace{}
	for _, t := range costly {
		l.cancelRange(k, t.from, t.to, "the batch is divided among idle slots")
	}
	l.newWork = true
	l.requeue(k.job)
}

// sizedByPieces reports whether the stage's number of batches is limited by the size of an exchange.
func (k *stage) sizedByPieces() bool {
	if !k.runsSteps() || k.wasRecut || k.runsUsersCode() {
		return false
	}
	return k.cutsAnywhere() && (k.input.Keyed || plan.Keyed(k.plan))
}

// isCostly reports whether a batch has run, without a failure, for much longer than its size would suggest.
func (l *Ledger) isCostly(t *batch) bool {
	if t.phase != batchLeased || t.lease.waits() {
		return false
	}
	s, healthy := &l.cfg.Sizes, t.firstFailure == 0 && !t.isolated
	own := t.lease.age(l.now) - t.lease.heldUp(l.now)
	return healthy && own/s.Target >= time.Duration(costlyTargets+l.bytesOf(t)/s.First)
}
