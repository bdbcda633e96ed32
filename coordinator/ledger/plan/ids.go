package plan

import "time"

// Duration is a span of time.
type Duration = time.Duration

// Time is a moment in nanoseconds since 1970, on the leader's clock.
type Time int64

// Never is later than every moment that is.
const Never = Time(1<<63 - 1)

// Add returns the moment d later, or Never if that is out of range.
func (t Time) Add(d Duration) Time {
	if d > 0 && t > Never-Time(d) {
		return Never
	}
	return t + Time(d)
}

// Sub returns the time from u to t.
func (t Time) Sub(u Time) Duration { return Duration(t - u) }

// JobID is a job's number in its log, from 1.
type JobID uint64

// Term is a leader's term, from 1.
type Term uint64

// LogID is the random name of a log.
type LogID uint64

// WorkerID is a worker's name.
type WorkerID string

// SessionID is a session's number; a worker's later session has a higher one.
type SessionID uint64

// RequestID is the shell's name for a request of a client that wants an answer;
// 0 wants none.
type RequestID uint64

// Position is a place in a stage's input: for the source, counted over all
// fragments, each as wide as its extent. The input of planning and of a collect
// is the one position 0.
type Position int64

// Fence names a lease, unique over all logs and terms. A stale one can neither
// renew nor report for another.
type Fence struct {
	Log   LogID
	Term  Term
	Lease uint64 // from 1 in its term
	// Basis is how many facts the lease rests on. It was granted before they were
	// durable, and is void if they were lost with their leader.
	Basis uint64
}
