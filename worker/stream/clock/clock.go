// Package clock tells how far time is in an input that never ends: from the times of its
// records, and of the wall clock where nothing comes any more. Which windows end by that,
// and what becomes of late records, is decided elsewhere. It reads no clock of its own.
package clock

import "time"

// Ahead is how far ahead of the wall clock a record's time may be, and still move time: a
// machine whose clock runs fast must not make all others late.
const Ahead = 10 * time.Second

// Never is before every time.
const Never = Micros(-1 << 63)

// Micros is a time in microseconds since 1970.
type Micros int64

// At returns a moment of the wall clock as that.
func At(t time.Time) Micros { return Micros(t.UnixMicro()) }

// Add returns the time d later.
func (m Micros) Add(d time.Duration) Micros { return m + Micros(d.Microseconds()) }

// Fragment is what is known of a file, a partition or a pipe. Its fields are written
// down by their names.
type Fragment struct {
	// High is the highest time in it; Never before the first.
	High Micros
	// Quiet is since when there was nothing more to read in it; 0 while there is, or
	// nobody knows.
	Quiet Micros
}

// Clock is how far time is. Its fields are written down by their names; Late and Idle are
// its owner's.
type Clock struct {
	// Late is how far behind the highest time records may be that still count.
	Late time.Duration `json:"-"`
	// Idle is how long a fragment may have nothing to read until nobody waits for it.
	Idle time.Duration `json:"-"`
	// Fragments by name.
	Fragments map[string]*Fragment
	// Mark is the time up to which no more records are expected: the watermark. It never
	// falls.
	Mark Micros
}

// New returns a clock that knows no fragment.
func New(late, idle time.Duration) *Clock {
	return &Clock{Late: late, Idle: idle, Fragments: map[string]*Fragment{}, Mark: Never}
}

// Expect notes a fragment that has something to read, or may have. Time waits for it until
// that is read, or the fragment rests.
func (c *Clock) Expect(fragment string) { c.fragment(fragment).Quiet = 0 }

// See notes the highest time among records of a fragment; Never if none has one.
func (c *Clock) See(fragment string, high Micros) {
	f := c.fragment(fragment)
	f.High, f.Quiet = max(f.High, high), 0
}

// Rest notes that there is nothing more to read in a fragment, since a moment.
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

// Watermark returns the mark at a moment: the least of what the fragments have reached
// that are not idle. Where all are, it is the wall clock that says which windows are over;
// but time does not go on by that, for older records may yet come.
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

// Holds returns the fragment for which the mark waits, and the highest time in it; empty
// where all are idle.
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
