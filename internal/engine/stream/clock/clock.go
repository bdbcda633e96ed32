// Package clock computes a stream's watermark from the records' times, or from the wall clock if no
// records come. Package stream decides which windows close, and what happens to late records. The
// current time is an argument.
package clock

import "time"

// Ahead is how far in the future a record's time may be and still move the watermark. One machine with a
// fast clock must not make the records of all others late.
const Ahead = 10 * time.Second

// Never is before every time.
const Never = Micros(-1 << 63)

// Micros is a time in microseconds since 1970.
type Micros int64

// At converts a time.
func At(t time.Time) Micros { return Micros(t.UnixMicro()) }

// Add returns the time d later.
func (m Micros) Add(d time.Duration) Micros { return m + Micros(d.Microseconds()) }

// Fragment is the time of a file, a partition or a pipe. Checkpoints store its fields by name.
type Fragment struct {
	// High is the highest time in it; Never before the first.
	High Micros
	// Quiet is the time since which it has had nothing to read; 0 if it has, or if that is unknown.
	Quiet Micros
}

// Clock holds the watermark. Checkpoints store its fields by name, except Late and Idle.
type Clock struct {
	// Late is how far behind the highest time records may be that still count.
	Late time.Duration `json:"-"`
	// Idle is how long a fragment may have nothing to read before the watermark ignores it.
	Idle time.Duration `json:"-"`
	// Fragments by name.
	Fragments map[string]*Fragment
	// Mark is the watermark: no records are expected before it. It never falls.
	Mark Micros
}

// New returns a clock that knows no fragment.
func New(late, idle time.Duration) *Clock {
	return &Clock{Late: late, Idle: idle, Fragments: map[string]*Fragment{}, Mark: Never}
}

// Expect notes that a fragment may have records to read. The watermark waits for it.
func (c *Clock) Expect(fragment string) { c.fragment(fragment).Quiet = 0 }

// See notes the highest time among records of a fragment; Never if none has one.
func (c *Clock) See(fragment string, high Micros) {
	f := c.fragment(fragment)
	f.High, f.Quiet = max(f.High, high), 0
}

// Rest notes since when a fragment has had nothing to read.
func (c *Clock) Rest(fragment string, since Micros) {
	if f := c.fragment(fragment); f.Quiet == 0 {
		f.Quiet = since
	}
}

func (c *Clock) fragment(name string) *Fragment {
	f := c.Fragments[name]
	if f == nil {
		f = &Fragment{High: Never}
		c.Fragments[name] = f
	}
	return f
}

// Watermark returns the watermark: the time of the slowest fragment that is not idle. If all are idle,
// it follows the wall clock, but Mark stays, because older records may still come.
func (c *Clock) Watermark(now Micros) (mark Micros, idle bool) {
	slowest, low := c.Holds(now)
	switch {
	case slowest == "":
		return max(c.Mark, now.Add(-c.Late)), true
	case low != Never:
		c.Mark = max(c.Mark, low.Add(-c.Late))
	}
	return c.Mark, false
}

// Holds returns the slowest fragment that is not idle, and its latest time; "" if all are idle.
func (c *Clock) Holds(now Micros) (fragment string, high Micros) {
	for name, f := range c.Fragments {
		if f.Quiet != 0 && now >= f.Quiet.Add(c.Idle) {
			continue
		}
		if fragment == "" || f.High < high || f.High == high && name < fragment {
			fragment, high = name, f.High
		}
	}
	return fragment, high
}
