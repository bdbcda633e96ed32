// Package clock computes a stream's watermark from the records' times, and from the time that passes while the
// source reports no new records. Package stream decides which windows close, and what happens to late records. The
// package never reads the current time; callers pass it in.
package clock

import (
	"maps"
	"time"
)

// Ahead is how far in the future a record's time may be and still move the watermark. One machine with a fast
// clock must not make the records of all other machines late.
const Ahead = 10 * time.Second

// replayAge is the age at which newly written records count as a replay of old data.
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
	// Late is the allowed lateness: how far a record may be behind the highest time and still count.
	Late time.Duration `json:"-"`
	// Idle is how long a fragment may have nothing to read before the watermark ignores its records.
	Idle time.Duration `json:"-"`
	// Patient means that a replay may stall for longer than Idle. See IdleAfter.
	Patient bool `json:"-"`
	// Rotated has the files that a newer file has replaced. A replay doesn't continue in them.
	Rotated map[string]bool `json:"-"`
	// Highs has the highest time in each file, partition or pipe that is not idle. It is Never before the first
	// record.
	Highs map[string]Micros
	// Mark is the watermark: no records are expected before it. It never falls.
	Mark Micros
	// Newest is the highest time of any record, and Lag is that record's age when it was processed.
	Newest, Lag Micros
	// Age is how old the newest record was when it was written to the source.
	Age time.Duration

	heard   Micros // see Update
	moved   bool   // Newest has advanced since the last Update
	anyIdle bool
}

// New returns a clock that knows no fragment.
func New(late, idle time.Duration) *Clock {
	return &Clock{Late: late, Idle: idle, Highs: map[string]Micros{}, Mark: Never, Newest: Never}
}

// See records the highest time among some records of a fragment. Pass Never if none of the records has a time.
func (c *Clock) See(fragment string, high Micros) {
	if known, ok := c.Highs[fragment]; !ok || high > known {
		c.Highs[fragment] = high
	}
	if high != Never && high >= c.Newest {
		c.Newest, c.moved = high, true
	}
}

// Written records when the records that were just passed to See were written to the source.
func (c *Clock) Written(high Micros, at time.Time) {
	if high != Never && high == c.Newest {
		c.Age = at.Sub(time.UnixMicro(int64(high)))
	}
}

// IdleAfter returns how long a fragment may have nothing to read before it is idle. The limit is longer during a
// replay of old data, where a pause says nothing about the records' time: a writer that is an hour behind may well
// pause for an hour.
func (c *Clock) IdleAfter(fragment string) time.Duration {
	high, known := c.Highs[fragment]
	if mayReplay := known && high != Never && !c.Rotated[fragment]; mayReplay && c.Patient && c.Age >= replayAge {
		return max(c.Idle, c.Age)
	}
	return c.Idle
}

// Update records the state of the source as of heard, the time of its last answer. The map quiet gives, for each
// fragment, the time since which it has had nothing to read, or zero if it has unread records. It is nil if the
// input has ended. Time after heard never counts as idle, because a silent source may be holding back records.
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

// Watermark returns the watermark, which follows the slowest fragment. An idle fragment counts as having reached
// the time of the source's last answer.
//
// If all fragments are idle, time advances from the newest record, so that a pause in old data doesn't close its
// windows. Mark doesn't advance then, because older records may still come.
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
