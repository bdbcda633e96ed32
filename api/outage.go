package api

import (
	"sync"
	"time"
)

// This file decides when to tell the user that the client is waiting for an outage to end. Each call counts its own
// failures in a failureStreak, and passes the streak to the client's outageReporter. The reporter ignores short
// streaks, and calls the OnWait callback only once per outage, however many calls are failing.

const (
	// minStreakFailures is how often a call must fail before the failures count as persistent.
	minStreakFailures = 3
	// outageReportDelay is how long a call must keep failing before the user is told. An ordinary failover is shorter.
	outageReportDelay = 5 * time.Second
	// minGapBetweenOutages is the time without a failure that separates two outages. It is longer than it takes to
	// detect a dead connection, but shorter than the minute after which reverse proxies usually cut a quiet stream.
	minGapBetweenOutages = 45 * time.Second
)

// failureStreak is a series of failures of one call.
type failureStreak struct {
	count                         int
	firstFailureAt, lastFailureAt time.Time
}

func (s *failureStreak) recordFailure() {
	s.lastFailureAt = time.Now()
	if s.count == 0 {
		s.firstFailureAt = s.lastFailureAt
	}
	s.count++
}

// hasLasted reports whether at least minStreakFailures failures have occurred over at least d.
func (s *failureStreak) hasLasted(d time.Duration) bool {
	return s.count >= minStreakFailures && s.lastFailureAt.Sub(s.firstFailureAt) >= d
}

// outageReporter decides when to call the [OnWait] callback. All calls of a client share it.
type outageReporter struct {
	onOutage func(error) // nil without OnWait

	mu            sync.Mutex
	lastFailureAt time.Time // the latest failure of the outage that has been reported
}

// recordStreamFailure records the failure of a resumable stream. Its streak is reset by a period without failures
// rather than by a message, because a stream may deliver its first messages after every reconnection and still never
// advance.
func (r *outageReporter) recordStreamFailure(s *failureStreak, cause error) {
	if time.Since(s.lastFailureAt) > minGapBetweenOutages {
		*s = failureStreak{}
	}
	r.recordFailure(s, cause)
}

// recordFailure adds a failure to a call's streak, and reports an outage that has lasted long enough.
func (r *outageReporter) recordFailure(s *failureStreak, cause error) {
	s.recordFailure()
	if r.onOutage == nil || !s.hasLasted(outageReportDelay) {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.lastFailureAt) > minGapBetweenOutages { // a new outage
		r.onOutage(toClientError(cause))
	}
	r.lastFailureAt = time.Now()
}
