package watermark

import (
	"testing"
	"time"
)

const second = UnixMicros(1e6)

func TestTracker_WatermarkFollowsSlowestFragment(t *testing.T) {
	c := NewTracker(2*time.Second, 10*time.Second)
	quiet, heard := map[string]time.Time{"a": {}, "b": {}}, time.Unix(1000, 0)
	mark := func(want UnixMicros, wantHolder string) {
		t.Helper()
		c.UpdateIdleFragments(quiet, heard)
		holder, _ := c.SlowestFragment()
		if got, idle := c.Advance(); got != want || holder != wantHolder || idle != (holder == "") {
			t.Errorf("%q holds the mark at %d (idle: %v), want %q at %d", holder, got, idle, wantHolder, want)
		}
	}
	c.RecordEventTime("a", 100*second)
	mark(MinTime, "b") // b has no record yet, so there is no watermark
	c.RecordEventTime("b", 50*second)
	mark(48*second, "b")
	c.RecordEventTime("b", 40*second) // an out-of-order record has no effect
	mark(48*second, "b")

	quiet["b"], heard = heard, time.Unix(1009, 0)
	mark(48*second, "b")
	heard = time.Unix(1010, 0)
	mark(98*second, "a") // b is idle
	quiet["b"] = time.Time{}
	c.RecordEventTime("b", 60*second)
	mark(98*second, "b") // the watermark never decreases

	quiet["a"], quiet["b"], heard = heard, heard, time.Unix(1020, 0)
	mark(118*second, "") // 20 s have passed since the newest record
	quiet["a"] = time.Time{}
	c.RecordEventTime("a", 101*second) // the idle time has not advanced the stored watermark
	mark(99*second, "a")
	c.RecordEventTime("a", 1050*second) // idle b caps the watermark at the last contact with the source
	mark(1018*second, "a")
}

func TestTracker_IdleWatermarkStartsAtNewestRecord(t *testing.T) {
	read := time.Unix(1000, 0)
	for record, want := range map[UnixMicros]UnixMicros{1: 9, 1000: 1008, 1005: 1008} {
		c := NewTracker(time.Second, 5*time.Second)
		c.RecordEventTime("a", record*second)
		c.UpdateIdleFragments(map[string]time.Time{"a": read}, read)
		c.UpdateIdleFragments(map[string]time.Time{"a": read}, read.Add(9*time.Second))
		if got, _ := c.Advance(); got != want*second {
			t.Errorf("9 s after a record of second %d, the mark is %d, want second %d", record, got, want)
		}
		c.UpdateIdleFragments(nil, read)
		if got, _ := c.Advance(); got != 999*second {
			t.Errorf("at the end of the input, the mark is %d, want the wall clock's", got)
		}
	}
}

func TestTracker_ExtendsIdleTimeoutOnlyForOldData(t *testing.T) {
	for age, want := range map[time.Duration]time.Duration{30 * time.Second: time.Minute, time.Hour: time.Hour} {
		c := NewTracker(0, time.Minute)
		c.ExtendIdleForOldData = true
		c.RecordEventTime("empty", MinTime)
		c.RecordEventTime("a", 100*second)
		c.RecordWriteTime(100*second, time.Unix(100, 0).Add(age))
		c.RecordEventTime("copy", second)
		c.RecordWriteTime(second, time.Unix(1e6, 0))
		if got := c.IdleTimeoutFor("copy"); got != want || c.IdleTimeoutFor("empty") != time.Minute {
			t.Errorf("records of the age %v may pause for %v, want %v", age, got, want)
		}
		if c.RotatedFiles = map[string]bool{"copy": true}; c.IdleTimeoutFor("copy") != time.Minute {
			t.Errorf("with records of the age %v, a rotated file may pause for %v", age, c.IdleTimeoutFor("copy"))
		}
	}
}
