package plan

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
)

// Duration is a span of time.
type Duration = time.Duration

// Limit returns the message for a time limit or a delay. It is nil for 0, which means none.
func Limit(d Duration) *durationpb.Duration {
	if d == 0 {
		return nil
	}
	return durationpb.New(d)
}

// Time is a moment in nanoseconds since 1970, on the leader's clock.
type Time int64

// Never is later than every real time.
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

// Position is a place in a stage's input. In a scanning stage, positions run through its fragments,
// each as wide as its extent. In a partitioned stage they are partitions. Planning and collecting
// stages have the single position 0.
type Position int64
