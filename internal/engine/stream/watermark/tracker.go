// Package watermark computes a stream's watermark: the event time before which no more records are expected. Package
// stream decides which windows close, and what happens to late records. The package never reads the current time;
// callers pass it in.
//
// The input consists of fragments, which are files, partitions or pipes. The watermark is the highest event time of the
// slowest fragment, minus the allowed lateness. For example, if two files have reached 10:05 and 10:02, and the allowed
// lateness is one minute, the watermark is 10:01. A fragment that has had nothing to read for a while becomes idle, and
// no longer holds back the watermark.
//
// Callers report records with RecordEventTime, then call UpdateIdleFragments, and read the result from Advance.
package watermark

import (
	"maps"
	"time"
)

// MaxFutureSkew is how far in the future a record's time may be and still move the watermark. One machine with a fast
// clock must not make the records of all other machines late.
const MaxFutureSkew = 10 * time.Second

// MinTime is earlier than every real time.
const MinTime = UnixMicros(-1 << 63)

// UnixMicros is a time in microseconds since 1970.
type UnixMicros int64

// FromTime converts a time.Time to UnixMicros.
func FromTime(t time.Time) UnixMicros { return UnixMicros(t.UnixMicro()) }

// Add returns the time d later.
func (m UnixMicros) Add(d time.Duration) UnixMicros { return m + UnixMicros(d.Microseconds()) }

// Tracker computes the watermark of one stream. Checkpoints store the fields that have a JSON name.
type Tracker struct {
	// AllowedLateness is how far a record's time may lag behind the highest time seen before the record
	// is late.
	AllowedLateness time.Duration `json:"-"`
	// IdleTimeout is how long a fragment (a file, partition or pipe) may have nothing to read before it stops holding
	// back the watermark.
	IdleTimeout time.Duration `json:"-"`
	// ExtendIdleForOldData extends IdleTimeout while old data is being replayed. See IdleTimeoutFor.
	ExtendIdleForOldData bool `json:"-"`
	// RotatedFiles holds the files that a log rotation has replaced. Their idle timeout is never extended.
	RotatedFiles map[string]bool `json:"-"`
	// IsForLocalWindows means that the windows are in local time, whereas the tracker's times are instants. Times that
	// were saved without this mark are local too, and can't be compared with instants.
	IsForLocalWindows bool `json:"Instants,omitempty"`
	// MaxEventTimes holds the highest record time of each file, partition or pipe that is not idle. An entry is MinTime
	// until the first record arrives.
	MaxEventTimes map[string]UnixMicros `json:"Highs"`
	// LastWatermark is the watermark: no more records with an earlier time are expected. It never decreases.
	LastWatermark UnixMicros `json:"Mark"`
	// NewestEventTime is the highest time of any record, and NewestProcessingLag is that record's age when it was
	// processed.
	NewestEventTime     UnixMicros `json:"Newest"`
	NewestProcessingLag UnixMicros `json:"Lag"`
	// NewestAgeAtWrite is how old the newest record was when it was written to the source.
	NewestAgeAtWrite time.Duration `json:"Age"`

	sourceContactedAt UnixMicros // when the source was last reachable; see UpdateIdleFragments
	hasNewestAdvanced bool       // NewestEventTime was set since the last UpdateIdleFragments
	hasIdleFragment   bool
}

// NewTracker returns a tracker that has not seen any input yet.
func NewTracker(allowedLateness, idleTimeout time.Duration) *Tracker {
	return &Tracker{
		AllowedLateness: allowedLateness, IdleTimeout: idleTimeout,
		MaxEventTimes: map[string]UnixMicros{}, LastWatermark: MinTime, NewestEventTime: MinTime,
	}
}

// RecordEventTime records that records were read from a fragment. The argument maxEventTime is their highest time, or
// MinTime if none of them has a time.
func (t *Tracker) RecordEventTime(fragment string, maxEventTime UnixMicros) {
	if known, ok := t.MaxEventTimes[fragment]; !ok || maxEventTime > known {
		t.MaxEventTimes[fragment] = maxEventTime
	}
	if maxEventTime != MinTime && maxEventTime >= t.NewestEventTime {
		t.NewestEventTime = maxEventTime
		t.hasNewestAdvanced = true
	}
}

// RecordWriteTime records when the records of the last call to RecordEventTime were written to the source.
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
	mayContinueReplay := known && maxEventTime != MinTime && !t.RotatedFiles[fragment]
	if t.ExtendIdleForOldData && mayContinueReplay {
		return max(t.IdleTimeout, t.NewestAgeAtWrite)
	}
	return t.IdleTimeout
}

// UpdateIdleFragments decides which fragments are idle. The map idleSince holds the time at which each fragment ran out
// of records, or zero for a fragment with unread records. It is nil if the input has ended.
//
// The argument contactedAt is when the source was last reachable. Later time never counts as idle time, because an
// unreachable source may have new records.
func (t *Tracker) UpdateIdleFragments(idleSince map[string]time.Time, contactedAt time.Time) {
	t.sourceContactedAt = FromTime(contactedAt)
	t.hasIdleFragment = false

	if idleSince == nil {
		t.NewestProcessingLag = 0
	} else if t.hasNewestAdvanced {
		t.NewestProcessingLag = max(t.sourceContactedAt-t.NewestEventTime, 0)
	}
	t.hasNewestAdvanced = false

	// Keep exactly the fragments that still exist and are not idle.
	maps.DeleteFunc(t.MaxEventTimes, func(fragment string, _ UnixMicros) bool {
		_, known := idleSince[fragment]
		return !known
	})
	for fragment, since := range idleSince {
		if since.IsZero() || contactedAt.Sub(since) < t.IdleTimeoutFor(fragment) {
			t.RecordEventTime(fragment, MinTime) // adds the fragment if it is missing
			continue
		}
		delete(t.MaxEventTimes, fragment)
		t.hasIdleFragment = true
	}
}

// HasIdleFragment reports whether the last UpdateIdleFragments found an idle fragment.
func (t *Tracker) HasIdleFragment() bool { return t.hasIdleFragment }

// Advance returns the watermark, which follows the slowest fragment. An idle fragment counts as having reached
// the time when the source was last reachable.
//
// If all fragments are idle, the watermark starts from the newest record's time and advances in real time. It
// doesn't jump to the present, which would close all windows whenever a replay of old data pauses. LastWatermark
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

// SlowestFragment returns the fragment that holds back the watermark, and that fragment's highest record time. This is
// the slowest fragment that is not idle. If all fragments are idle, it returns "".
func (t *Tracker) SlowestFragment() (fragment string, maxEventTime UnixMicros) {
	for name, at := range t.MaxEventTimes {
		if fragment == "" || at < maxEventTime || at == maxEventTime && name < fragment {
			fragment = name
			maxEventTime = at
		}
	}
	return fragment, maxEventTime
}
