package model

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
)

// Duration is a span of time.
type Duration = time.Duration

// DurationOrNil converts a time limit or a delay to a protobuf duration. It returns nil for 0, which means no limit or
// no delay.
func DurationOrNil(d Duration) *durationpb.Duration {
	if d == 0 {
		return nil
	}
	return durationpb.New(d)
}

// Time is a moment in nanoseconds since 1970, on the leader's clock.
type Time int64

// Never is later than every real time.
const Never = Time(1<<63 - 1)

// Forever is the duration that stands for no deadline. Adding it to a moment gives Never.
const Forever = Duration(Never)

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

// SessionID is the number of a worker's session. Each new session of a worker has a higher number.
type SessionID uint64

// Position is a place in a stage's input. In a scanning stage, the fragments lie end to end, and each fragment
// takes as many positions as its extent. In a partitioned stage, each position is a partition. Planning and
// collecting stages have the single position 0.
type Position int64
