package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// The ledger's time starts at the wall-clock time, and then advances only by elapsed time. So setting the wall
// clock, rightly or wrongly, never expires a result or fails a job. The difference between the two clocks is the
// skew, which is added to the times that users see.

// skewTolerance is how far the skew may change before it is logged again.
const skewTolerance = 2 * time.Second

// startTime returns the ledger's time at the start of a term, given the new leader's wall-clock time.
//
// A logged skew has two possible explanations. Either the previous leader's clock was corrected, and the skew
// applies to this leader too. Or that clock went wrong, and this leader has no skew. startTime picks the
// explanation that gives a time closer to the last logged time. The result is never earlier than a logged time.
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

// WallClockMoved reports whether the wall clock was set, in which case the shell must step with [ClockRead]. The
// arguments are the ledger's time and the wall-clock time at the same moment.
func (l *Ledger) WallClockMoved(at, wall plan.Time) bool {
	return (wall.Sub(at) - l.state.Skew).Abs() > skewTolerance
}

func (l *Ledger) clockRead(e ClockRead) {
	if l.WallClockMoved(l.now, e.Wall) {
		l.record(&facts.SkewSet{At: int64(l.now), Skew: int64(e.Wall.Sub(l.now))})
	}
}
