package pace

import (
	"cmp"
	"slices"
	"testing"
	"time"
)

// plant simulates a stream in virtual time. Each record has 100 bytes and keeps one slot busy for 20 ms.
type plant struct {
	Slots
	rate, backlog float64 // arriving records per second, and waiting records
	cluster       int     // the number of slots in the cluster
	service       float64 // the called service's limit in records a second; 0 for no limit
	sink          float64 // the sink's limit in records a second; 0 for no limit
}

// play runs the simulation for the given time, and returns the successive slot counts that the stream asks for.
func (p *plant) play(length time.Duration) (wanted []int) {
	const tick = 100 * time.Millisecond
	p.Most = cmp.Or(p.Most, 1000)
	for range length / tick {
		slots, sink := min(p.Wanted(), cmp.Or(p.cluster, 1000)), cmp.Or(p.sink, 1e9)
		each := max(0.02, float64(slots)/cmp.Or(p.service, 1e9))
		came, speed := p.rate*tick.Seconds(), min(float64(slots)/each, sink)
		done := min(p.backlog+came, speed*tick.Seconds())
		p.backlog += came - done
		p.Learn(Sample{
			Work:  Work{Elapsed: tick, Bundles: int64(done / 2), Bytes: int64(done * 100), Steps: seconds(done * each), Sink: seconds(done / sink)},
			Slots: slots, Arrived: int64(came * 100), Backlog: int64(p.backlog * 100), Behind: p.backlog/speed > 0.2, Cost: each / 100,
		})
		wanted = append(wanted, p.Wanted())
	}
	return slices.Compact(wanted)
}

func TestSlotsFollowTheRate(t *testing.T) {
	var p plant
	for _, c := range []struct {
		rate   float64
		length time.Duration
		want   []int
	}{
		{30, time.Minute, []int{1}},
		{90, 3 * time.Second, []int{2, 3}},
		{90, time.Minute, []int{3}},
		{30, 29 * time.Second, []int{3}},
		{90, 5 * time.Second, []int{3}},
		{0, 61 * time.Second, []int{3, 2, 1}},
	} {
		p.rate = c.rate
		if got := p.play(c.length); !slices.Equal(got, c.want) || p.backlog > 1e-6 || p.Limit() != Source {
			t.Errorf("%v records/s for %v: the slots were %v, want %v; %v records wait", c.rate, c.length, got, c.want, p.backlog)
		}
	}
}

func TestSlotsStopGrowingAtTheLimit(t *testing.T) {
	for name, c := range map[string]struct {
		plant plant
		want  []int
		limit Limit
	}{
		"the job's own limit": {plant{Slots: Slots{Most: 6}}, []int{1, 2, 4, 6}, Steps},
		"a small cluster":     {plant{cluster: 4}, []int{1, 2, 4, 8}, Steps},
		"a called service":    {plant{service: 200}, []int{1, 2, 4, 8, 4, 8, 4}, Steps},
		"the sink":            {plant{sink: 130}, []int{1, 2, 4, 8, 4, 8, 4}, Sink},
	} {
		p := c.plant
		p.backlog = 1e6
		if got := p.play(90 * time.Second); !slices.Equal(got, c.want) || p.Limit() != c.limit {
			t.Errorf("%s: the slots were %v with limit %d, want %v with %d", name, got, p.Limit(), c.want, c.limit)
		}
	}
}

func TestCheapStepsStayOnTheDriver(t *testing.T) {
	c := Slots{Most: 8}
	for range 10 {
		work := Work{Elapsed: time.Second, Bundles: 10, Bytes: 1e7, Steps: 100 * time.Millisecond, Driver: 800 * time.Millisecond}
		c.Learn(Sample{Work: work, Slots: 1, Backlog: 1e12, Behind: true, Cost: 10e-9})
	}
	if c.Wanted() != 1 || c.Limit() != Driver {
		t.Errorf("it wants %d slots, with limit %d", c.Wanted(), c.Limit())
	}
}

// A second slot doubles the speed. That counts as a speedup even though the slots are idle half of the time and
// the bottleneck changes.
func TestGainCountsWhenTheLimitChanges(t *testing.T) {
	c := Slots{Most: 4}
	for range 10 {
		n := min(c.Wanted(), 2)
		work := Work{Elapsed: time.Second, Bundles: 10, Bytes: 500 * int64(n), Steps: seconds(0.5 * float64(n)), Sink: seconds(0.4 * float64(n))}
		c.Learn(Sample{Work: work, Slots: n, Backlog: 1e9, Behind: true, Cost: 1e-3})
	}
	if c.Wanted() != 4 {
		t.Errorf("it wants %d slots, want 4", c.Wanted())
	}
}

func TestNoiseIsNoGain(t *testing.T) {
	p := plant{cluster: 4, service: 200, backlog: 1e6}
	p.play(5 * time.Second)
	// Only one of the four requested slots arrives. At the same time the service happens to get faster, which must
	// not be taken for a speedup.
	p.cluster, p.service = 5, 230
	if got := p.play(time.Second); !slices.Equal(got, []int{8}) {
		t.Errorf("the slots were %v, want 8", got)
	}
}

// Slow commits make all results overdue, although the stream keeps up with its input. Its speed is then limited by
// the input, so the lack of a speedup is no reason to give up slots.
func TestOverdueStreamKeepsItsSlots(t *testing.T) {
	c := Slots{Most: 8}
	for range 10 {
		work := Work{Elapsed: time.Second, Bundles: 10, Bytes: 900, Steps: seconds(0.9), Sink: seconds(0.9)}
		c.Learn(Sample{Work: work, Slots: c.Wanted(), Arrived: 900, Backlog: 300, Behind: true, Cost: 1e-3})
	}
	if c.Wanted() != 2 || c.Futile() {
		t.Errorf("it wants %d slots, want 2; futile: %v", c.Wanted(), c.Futile())
	}
}
