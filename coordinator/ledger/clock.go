package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// The ledger's time starts at the wall-clock time, and then advances only by elapsed time. So a change of the wall
// clock never expires a result or fails a job. The difference between the two clocks is called the skew. It is
// added to the times that users see.

// clockSkewTolerance is how much the difference between the wall clock and the ledger's time may change before the new
// difference is logged.
const clockSkewTolerance = 2 * time.Second

// termStartTime returns the ledger's time at the start of a term, given the new leader's wall-clock time.
//
// The log may record a skew between the previous leader's wall clock and the ledger's time. If that wall clock was
// set to the correct time, the same skew applies to this leader. If it was set to a wrong time, this leader has no
// skew. termStartTime computes both times, and picks the one that is closer to the last logged time. The result is
// never earlier than a logged time.
func termStartTime(durable *state.State, wall model.Time) model.Time {
	lastLoggedAt := durable.ClockSkewMeasuredAt
	for _, job := range durable.Jobs {
		lastLoggedAt = max(lastLoggedAt, job.RunStartedAt(), job.EndedAt, job.ReadingClientsChangedAt)
	}
	skewed := wall.Add(-durable.ClockSkew)
	if skewed.Sub(lastLoggedAt).Abs() < wall.Sub(lastLoggedAt).Abs() {
		return max(skewed, lastLoggedAt)
	}
	return max(wall, lastLoggedAt)
}

// HasWallClockJumped reports whether the wall clock has jumped. If so, the shell must pass a [WallClockRead] event to
// Step. The arguments are the ledger's time and the wall-clock time at the same moment.
func (l *Ledger) HasWallClockJumped(at, wall model.Time) bool {
	return (wall.Sub(at) - l.state.ClockSkew).Abs() > clockSkewTolerance
}

// handleWallClockRead logs the new skew if the wall clock has jumped.
func (l *Ledger) handleWallClockRead(e WallClockRead) {
	if l.HasWallClockJumped(l.now, e.WallTime) {
		l.logFact(&facts.ClockSkewSet{At: int64(l.now), Skew: int64(e.WallTime.Sub(l.now))})
	}
}
