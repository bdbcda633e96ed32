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

// replayAge is the threshold for detecting a replay of old data. Records count as replayed if they are already
// this old when they are written to the source.
const replayAge = time.Minute

// Never is earlier than every real time.
const Never = Micros(-1 << 63)

// Micros is a time in microseconds since 1970.
type Micros int64

// At converts a time.Time to Micros.
func At(t time.Time) Micros { return Micros(t.UnixMicro()) }

// Add returns the time d later.
func (m Micros) Add(d time.Duration) Micros { return m + Micros(d.Microseconds()) }

// Clock holds the watermark. Checkpoints store its exported fields by name, except for the settings Late, Idle and
// Patient.
type Clock struct {
	// Late is the allowed lateness: how far a record's time may lag behind the highest time seen before the record
	// is late.
	Late time.Duration `json:"-"`
	// Idle is how long a fragment (a file, partition or pipe) may have nothing to read before it stops holding
	// back the watermark.
	Idle time.Duration `json:"-"`
	// Patient extends the Idle timeout while old data is being replayed. See IdleAfter.
	Patient bool `json:"-"`
	// Rotated has the files that a newer file has replaced. A replay doesn't continue in them.
	Rotated map[string]bool `json:"-"`
	// Highs holds the highest record time of each file, partition or pipe that is not idle. An entry is Never
	// until the first record arrives.
	Highs map[string]Micros `json:"Highs"`
	// Mark is the watermark: no more records with an earlier time are expected. It never decreases.
	Mark Micros `json:"Mark"`
	// Newest is the highest time of any record, and Lag is that record's age when it was processed.
	Newest Micros `json:"Newest"`
	Lag    Micros `json:"Lag"`
	// Age is how old the newest record was when it was written to the source.
	Age time.Duration `json:"Age"`

	heard   Micros // the time of the source's last answer; see Update
	moved   bool   // Newest has advanced since the last Update
	anyIdle bool
}

// New returns a clock that has not seen any input yet.
func New(late, idle time.Duration) *Clock {
	return &Clock{Late: late, Idle: idle, Highs: map[string]Micros{}, Mark: Never, Newest: Never}
}

// See reports to the clock that records were read from a fragment. The argument high is their highest time, or
// Never if none of them has a time.
func (c *Clock) See(fragment string, high Micros) {
	if known, ok := c.Highs[fragment]; !ok || high > known {
		c.Highs[fragment] = high
	}
	if high != Never && high >= c.Newest {
		c.Newest = high
		c.moved = true
	}
}

// Written tells the clock when the records of the last call to See were written to the source.
func (c *Clock) Written(high Micros, at time.Time) {
	if high != Never && high == c.Newest {
		c.Age = at.Sub(time.UnixMicro(int64(high)))
	}
}

// IdleAfter returns how long a fragment may have nothing to read before it counts as idle. The timeout is longer
// during a replay of old data, because a pause then doesn't mean that the records' time has advanced. A writer
// that is an hour behind may well pause for an hour.
func (c *Clock) IdleAfter(fragment string) time.Duration {
	high, known := c.Highs[fragment]
	if mayReplay := known && high != Never && !c.Rotated[fragment]; mayReplay && c.Patient && c.Age >= replayAge {
		return max(c.Idle, c.Age)
	}
	return c.Idle
}

// Update tells the clock which fragments have nothing to read. The argument heard is the time of the source's last
// answer. The map quiet holds the time at which each fragment ran out of records, or zero for a fragment with
// unread records. The map is nil if the input has ended.
//
// Time after the last answer never counts as idle time, because a source that doesn't answer may have new records.
func (c *Clock) Update(quiet map[string]time.Time, heard time.Time) {
	c.heard = At(heard)
	c.anyIdle = false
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
// If all fragments are idle, the watermark starts from the newest record's time and advances in real time. It
// doesn't jump to the present, which would close all windows whenever a replay of old data pauses. The field Mark
// doesn't advance in this case, because older records may still arrive.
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

// Holds returns the fragment that holds back the watermark, and that fragment's highest record time. This is the
// slowest fragment that is not idle. If all fragments are idle, it returns "".
func (c *Clock) Holds() (fragment string, high Micros) {
	for name, at := range c.Highs {
		if fragment == "" || at < high || at == high && name < fragment {
			fragment = name
			high = at
		}
	}
	return fragment, high
}
