// Package watermark computes a stream's watermark from the records' times, and from the time that passes while the
// source reports no new records. Package stream decides which windows close, and what happens to late records. The
// package never reads the current time; callers pass it in.
package watermark

import (
	"maps"
	"time"
)

// MaxFutureSkew is how far in the future a record's time may be and still move the watermark. One machine with a fast
// clock must not make the records of all other machines late.
const MaxFutureSkew = 10 * time.Second

// historicalDataAge is the threshold for detecting a replay of old data. Records count as replayed if they are already
// this old when they are written to the source.
const historicalDataAge = time.Minute

// MinTime is earlier than every real time.
const MinTime = UnixMicros(-1 << 63)

// UnixMicros is a time in microseconds since 1970.
type UnixMicros int64

// FromTime converts a time.Time to Micros.
func FromTime(t time.Time) UnixMicros { return UnixMicros(t.UnixMicro()) }

// Add returns the time d later.
func (m UnixMicros) Add(d time.Duration) UnixMicros { return m + UnixMicros(d.Microseconds()) }

// Tracker holds the watermark. Checkpoints store its exported fields by name, except for the settings Late, Idle and
// Patient.
type Tracker struct {
	// AllowedLateness is the allowed lateness: how far a record's time may lag behind the highest time seen before the record
	// is late.
	AllowedLateness time.Duration `json:"-"`
	// IdleTimeout is how long a fragment (a file, partition or pipe) may have nothing to read before it stops holding
	// back the watermark.
	IdleTimeout time.Duration `json:"-"`
	// ExtendIdleForOldData extends the Idle timeout while old data is being replayed. See IdleTimeoutFor.
	ExtendIdleForOldData bool `json:"-"`
	// RotatedFiles has the files that a newer file has replaced. A replay doesn't continue in them.
	RotatedFiles map[string]bool `json:"-"`
	// MaxEventTimes holds the highest record time of each file, partition or pipe that is not idle. An entry is Never
	// until the first record arrives.
	MaxEventTimes map[string]UnixMicros `json:"Highs"`
	// LastWatermark is the watermark: no more records with an earlier time are expected. It never decreases.
	LastWatermark UnixMicros `json:"Mark"`
	// NewestEventTime is the highest time of any record, and Lag is that record's age when it was processed.
	NewestEventTime     UnixMicros `json:"Newest"`
	NewestProcessingLag UnixMicros `json:"Lag"`
	// NewestAgeAtWrite is how old the newest record was when it was written to the source.
	NewestAgeAtWrite time.Duration `json:"Age"`

	sourceContactedAt UnixMicros // the time of the source's last answer; see Update
	hasNewestAdvanced bool       // Newest has advanced since the last Update
	hasIdleFragment   bool
}

// NewTracker returns a clock that has not seen any input yet.
func NewTracker(allowedLateness, idleTimeout time.Duration) *Tracker {
	return &Tracker{AllowedLateness: allowedLateness, IdleTimeout: idleTimeout, MaxEventTimes: map[string]UnixMicros{}, LastWatermark: MinTime, NewestEventTime: MinTime}
}

// RecordEventTime reports to the clock that records were read from a fragment. The argument high is their highest time, or
// Never if none of them has a time.
func (t *Tracker) RecordEventTime(fragment string, maxEventTime UnixMicros) {
	if known, ok := t.MaxEventTimes[fragment]; !ok || maxEventTime > known {
		t.MaxEventTimes[fragment] = maxEventTime
	}
	if maxEventTime != MinTime && maxEventTime >= t.NewestEventTime {
		t.NewestEventTime = maxEventTime
		t.hasNewestAdvanced = true
	}
}

// RecordWriteTime tells the clock when the records of the last call to See were written to the source.
func (t *Tracker) RecordWriteTime(maxEventTime UnixMicros, writtenAt time.Time) {
	if maxEventTime != MinTime && maxEventTime == t.NewestEventTime {
		t.NewestAgeAtWrite = writtenAt.Sub(time.UnixMicro(int64(maxEventTime)))
	}
}

// IdleTimeoutFor returns how long a fragment may have nothing to read before it counts as idle. The timeout is longer
// during a replay of old data, because a pause then doesn't mean that the records' time has advanced. A writer
// that is an hour behind may well pause for an hour.
func (t *Tracker) IdleTimeoutFor(fragment string) time.Duration {
	maxEventTime, known := t.MaxEventTimes[fragment]
	if mayReplay := known && maxEventTime != MinTime && !t.RotatedFiles[fragment]; mayReplay && t.ExtendIdleForOldData && t.NewestAgeAtWrite >= historicalDataAge {
		return max(t.IdleTimeout, t.NewestAgeAtWrite)
	}
	return t.IdleTimeout
}

// UpdateIdleFragments tells the clock which fragments have nothing to read. The argument heard is the time of the source's last
// answer. The map quiet holds the time at which each fragment ran out of records, or zero for a fragment with
// unread records. The map is nil if the input has ended.
//
// Time after the last answer never counts as idle time, because a source that doesn't answer may have new records.
func (t *Tracker) UpdateIdleFragments(idleSince map[string]time.Time, contactedAt time.Time) {
	t.sourceContactedAt = FromTime(contactedAt)
	t.hasIdleFragment = false
	if idleSince == nil {
		t.NewestProcessingLag = 0
	} else if t.hasNewestAdvanced {
		t.NewestProcessingLag = max(t.sourceContactedAt-t.NewestEventTime, 0)
	}
	t.hasNewestAdvanced = false
	maps.DeleteFunc(t.MaxEventTimes, func(fragment string, _ UnixMicros) bool {
		_, known := idleSince[fragment]
		return !known
	})
	for fragment, since := range idleSince {
		if since.IsZero() || contactedAt.Sub(since) < t.IdleTimeoutFor(fragment) {
			t.RecordEventTime(fragment, MinTime)
			continue
		}
		delete(t.MaxEventTimes, fragment)
		t.hasIdleFragment = true
	}
}

// Advance returns the watermark, which follows the slowest fragment. An idle fragment counts as having reached
// the time of the source's last answer.
//
// If all fragments are idle, the watermark starts from the newest record's time and advances in real time. It
// doesn't jump to the present, which would close all windows whenever a replay of old data pauses. The field Mark
// doesn't advance in this case, because older records may still arrive.
func (t *Tracker) Advance() (watermark UnixMicros, allIdle bool) {
	slowest, minEventTime := t.SlowestFragment()
	if slowest == "" {
		return max(t.LastWatermark, (t.sourceContactedAt - t.NewestProcessingLag).Add(-t.AllowedLateness)), true
	}
	if t.hasIdleFragment {
		minEventTime = min(minEventTime, t.sourceContactedAt)
	}
	if minEventTime != MinTime {
		t.LastWatermark = max(t.LastWatermark, minEventTime.Add(-t.AllowedLateness))
	}
	return t.LastWatermark, false
}

// SlowestFragment returns the fragment that holds back the watermark, and that fragment's highest record time. This is the
// slowest fragment that is not idle. If all fragments are idle, it returns "".
func (t *Tracker) SlowestFragment() (fragment string, maxEventTime UnixMicros) {
	for name, at := range t.MaxEventTimes {
		if fragment == "" || at < maxEventTime || at == maxEventTime && name < fragment {
			fragment = name
			maxEventTime = at
		}
	}
	return fragment, maxEventTime
}
