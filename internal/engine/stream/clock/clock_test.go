package clock

import (
	"testing"
	"time"
)

const second = Micros(1e6)

func TestTheSlowestFragmentHoldsTheMark(t *testing.T) {
	c := New(2*time.Second, 10*time.Second)
	now := 1000 * second
	c.See("a", 100*second)
	c.Expect("b")
	mark := func(want Micros, wantIdle bool) {
		t.Helper()
		if got, idle := c.Watermark(now); got != want || idle != wantIdle {
			t.Errorf("the mark is %d (idle: %v), and not %d (%v)", got, idle, want, wantIdle)
		}
	}
	mark(Never, false) // nothing is known of b
	c.See("b", 50*second)
	mark(48*second, false)
	c.See("b", 40*second) // out of order
	mark(48*second, false)
	if name, high := c.Holds(now); name != "b" || high != 50*second {
		t.Errorf("%s at %d holds it", name, high)
	}

	c.Rest("b", now)
	now += 9 * second
	c.Rest("b", now) // since before
	mark(48*second, false)
	now += second
	mark(98*second, false) // nobody waits for b any more
	if name, _ := c.Holds(now); name != "a" {
		t.Errorf("%s holds it", name)
	}
	c.Expect("b") // there is more, or may be
	if name, _ := c.Holds(now); name != "b" {
		t.Errorf("%s holds it", name)
	}
	c.See("b", 60*second)
	mark(98*second, false) // which doesn't turn time back

	c.Rest("a", now)
	c.Rest("b", now)
	now += 10 * second
	mark(now-2*second, true)
	c.See("a", 101*second) // time has not gone on by the wall clock
	mark(99*second, false)
}
