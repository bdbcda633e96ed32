// Package clock computes a stream's watermark from the records' times, and from the time that passes while the
// source says that nothing is new. Package stream decides which windows close, and what happens to late
// records. The current time is an argument.
package clock

import (
	"maps"
	"time"
)

// Ahead is how far in the future a record's time may be and still move the watermark. One machine with a
// fast clock must not make the records of all others late.
const Ahead = 10 * time.Second

// replayAge is the age from which newly written records count as a replay of old data.
const replayAge = time.Minute

// Never is before every time.
const Never = Micros(-1 << 63)

// Micros is a time in microseconds since 1970.
type Micros int64

// At converts a time.
func At(t time.Time) Micros { return Micros(t.UnixMicro()) }

// Add returns the time d later.
func (m Micros) Add(d time.Duration) Micros { return m + Micros(d.Microseconds()) }

// Clock holds the watermark. Checkpoints store its exported fields by name, except the settings.
type Clock struct {
	// Late is how far behind the highest time records may be that still count.
	Late time.Duration `json:"-"`
	// Idle is how long a fragment may have nothing to read before the watermark ignores its records.
	Idle time.Duration `json:"-"`
	// Patient means that a replay may stall for longer than Idle. See IdleAfter.
	Patient bool `json:"-"`
	// Highs has the highest time in each file, partition or pipe that is not idle; Never before the first.
	Highs map[string]Micros
	// Mark is the watermark: no records are expected before it. It never falls.
	Mark Micros
	// Newest is the highest time of any record, and Lag is that record's age when it was processed.
	Newest, Lag Micros
	// Age is that record's age when it was written to the source.
	Age time.Duration

	heard   Micros // see Update
	moved   bool   // Newest was seen since the last Update
	anyIdle bool
}

// New returns a clock that knows no fragment.
func New(late, idle time.Duration) *Clock {
	return &Clock{Late: late, Idle: idle, Highs: map[string]Micros{}, Mark: Never, Newest: Never}
}

// See notes the highest time among records of a fragment; Never if none has one.
func (c *Clock) See(fragment string, high Micros) {
	if known, ok := c.Highs[fragment]; !ok || high > known {
		c.Highs[fragment] = high
	}
	if high != Never && high >= c.Newest {
		c.Newest, c.moved = high, true
	}
}

// Written notes when the records that See was told of were written to the source.
func (c *Clock) Written(high Micros, at time.Time) {
	if high != Never && high == c.Newest {
		c.Age = at.Sub(time.UnixMicro(int64(high)))
	}
}

// IdleAfter returns how long a fragment may have nothing to read before it is idle. A pause in a replay says
// nothing about the records' time, and a writer that is an hour behind may well pause for an hour.
func (c *Clock) IdleAfter(fragment string) time.Duration {
	high, known := c.Highs[fragment]
	if hasRecords := known && high != Never; hasRecords && c.Patient && c.Age >= replayAge {
		return max(c.Idle, c.Age)
	}
	return c.Idle
}

// Update takes what the source knew when it was last heard from. Quiet has each fragment with the time
// since which it has had nothing to read, or zero. The time after heard never counts as idle, because
// records may wait behind a source that is silent. Quiet is nil if the input has ended.
func (c *Clock) Update(quiet map[string]time.Time, heard time.Time) {
	c.heard, c.anyIdle = At(heard), false
	if quiet == nil {
		c.Lag = 0
	} else if c.moved {
		c.Lag = max(c.heard-c.Newest, 0)
	}
	c.moved = false
	maps.DeleteFunc(c.Highs, func(fragment string, _ Micros) bool {
		_, known := quiet[fragment]
		return !known
	})
	for fragment, since := range quiet {
		if since.IsZero() || heard.Sub(since) < c.IdleAfter(fragment) {
			c.See(fragment, Never)
			continue
		}
		delete(c.Highs, fragment)
		c.anyIdle = true
	}
}

// Watermark returns the watermark: the time of the slowest fragment. An idle fragment is at the time
// when the source was last heard from. If all are idle, time continues from the newest record, so that a pause
// in old data doesn't close its windows. Mark then stays, because older records may still come.
func (c *Clock) Watermark() (mark Micros, idle bool) {
	slowest, low := c.Holds()
	if slowest == "" {
		return max(c.Mark, (c.heard - c.Lag).Add(-c.Late)), true
	}
	if c.anyIdle {
		low = min(low, c.heard)
	}
	if low != Never {
		c.Mark = max(c.Mark, low.Add(-c.Late))
	}
	return c.Mark, false
}

// Holds returns the slowest fragment that is not idle, and its latest time; "" if all are idle.
func (c *Clock) Holds() (fragment string, high Micros) {
	for name, at := range c.Highs {
		if fragment == "" || at < high || at == high && name < fragment {
			fragment, high = name, at
		}
	}
	return fragment, high
}
