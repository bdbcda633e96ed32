package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// The ledger's time starts at the wall clock's, and then advances only as time passes. So a wall
// clock that is set, rightly or wrongly, expires no result and fails no job. The difference between
// the two is the skew, which is added to the times that users see.

// skewTolerance is how far the skew may change before it is logged again.
const skewTolerance = 2 * time.Second

// startTime returns the ledger's time at the start of a term, for the new leader's wall clock.
//
// A logged skew has two explanations. The previous leader's clock was corrected, and the skew holds
// for this leader too; or that clock went wrong, and this leader has no skew. The reading that is
// closer to the last logged time wins. The time never goes back behind a logged one.
func startTime(s *state.State, wall plan.Time) plan.Time {
	logged := s.SkewedAt
	for _, j := range s.Jobs {
		logged = max(logged, j.Began(), j.Ended, j.LastRead)
	}
	if skewed := wall.Add(-s.Skew); skewed.Sub(logged).Abs() < wall.Sub(logged).Abs() {
		return max(skewed, logged)
	}
	return max(wall, logged)
}

// WallClockMoved reports whether the wall clock was set, so that the shell must step with
// [ClockRead]. At is the ledger's time at the same moment.
func (l *Ledger) WallClockMoved(at, wall plan.Time) bool {
	return (wall.Sub(at) - l.state.Skew).Abs() > skewTolerance
}

func (l *Ledger) clockRead(e ClockRead) {
	if l.WallClockMoved(l.now, e.Wall) {
		l.record(&facts.SkewSet{At: int64(l.now), Skew: int64(e.Wall.Sub(l.now))})
	}
}
