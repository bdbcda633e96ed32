package api

import (
	"sync"
	"time"
)

const (
	// minStreak is the number of failures below which they are regarded as accidents.
	minStreak = 3
	// reportAfter is how long a call must keep failing before the user is told. An ordinary failover is shorter.
	reportAfter = 5 * time.Second
	// outageGap is the time without a failure that separates two outages. It is longer than it takes to detect a
	// dead connection, but shorter than the minute after which reverse proxies usually cut a quiet stream.
	outageGap = 45 * time.Second
)

// streak is a series of failures of one call.
type streak struct {
	count       int
	first, last time.Time
}

func (s *streak) add() {
	s.last = time.Now()
	if s.count == 0 {
		s.first = s.last
	}
	s.count++
}

// hasLasted reports whether at least minStreak failures have occurred over at least d.
func (s *streak) hasLasted(d time.Duration) bool {
	return s.count >= minStreak && s.last.Sub(s.first) >= d
}

// waitReporter decides when to call the function of [OnWait]. All calls of a client share it.
type waitReporter struct {
	report func(error) // nil without OnWait

	mu   sync.Mutex
	last time.Time // the latest failure of the outage that has been reported
}

// streamBroke records the failure of a stream that resumes. Only time ends its streak, and not a message, because
// a stream may deliver its first messages after every reconnection and still never advance.
func (w *waitReporter) streamBroke(s *streak, cause error) {
	if time.Since(s.last) > outageGap {
		*s = streak{}
	}
	w.failed(s, cause)
}

// failed adds a failure to a call's streak, and reports an outage that has lasted long enough.
func (w *waitReporter) failed(s *streak, cause error) {
	s.add()
	if w.report == nil || !s.hasLasted(reportAfter) {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Since(w.last) > outageGap {
		w.report(clientError(cause))
	}
	w.last = time.Now()
}
