package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// The leader may change after any step, so what decides the fate of a failed batch must be in the log. This file checks
// that by staging a failover: a second ledger rebuilds the jobs from the leader's state, and the two are compared.

// checkFailuresSurviveFailover checks that a ledger that is rebuilt from the state would give every failed batch the
// same verdict as the leader. Rebuilding is slow, so it is skipped if neither side can have changed since the last
// comparison.
func (ck *checker) checkFailuresSurviveFailover(l *leader, d *ledger.Decision) {
	views := l.ledger.FailedBatchViews()
	isUnchanged := slices.Equal(views, l.checkedFailedBatches) && !slices.ContainsFunc(d.Facts, isAboutFailure)
	l.checkedFailedBatches = views
	if len(views) == 0 || isUnchanged {
		return
	}

	for i, got := range l.ledger.FailedBatchViewsAfterFailover(views) {
		if got != views[i] {
			ck.reportViolation("a failover would change a failed batch from\n%+v to\n%+v", views[i], got)
		}
	}
}

// isAboutFailure reports whether a fact changes the record of a failed range.
func isAboutFailure(f state.Fact) bool {
	switch f.(type) {
	case *facts.RangeFailed, *facts.RangeCrashed, *facts.RangeSplit, *facts.FailureAmended:
		return true
	}
	return false
}
