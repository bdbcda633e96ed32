package autotune

import (
	"cmp"
	"slices"
	"testing"
	"time"
)

// scalingSimulation simulates a stream in virtual time. Each record has 100 bytes and keeps one slot busy for 20 ms.
type scalingSimulation struct {
	SlotScaler
	rate, backlog float64 // arriving records per second, and waiting records
	cluster       int     // the number of slots in the cluster
	service       float64 // the called service's limit in records a second; 0 for no limit
	sink          float64 // the sink's limit in records a second; 0 for no limit
}

// play runs the simulation for the given time, and returns the successive slot counts that the stream asks for.
func (p *scalingSimulation) play(length time.Duration) (wanted []int) {
	const tick = 100 * time.Millisecond
	p.MaxSlots = cmp.Or(p.MaxSlots, 1000)
	for range length / tick {
		slots, sink := min(p.WantedSlots(), cmp.Or(p.cluster, 1000)), cmp.Or(p.sink, 1e9)
		each := max(0.02, float64(slots)/cmp.Or(p.service, 1e9))
		came, speed := p.rate*tick.Seconds(), min(float64(slots)/each, sink)
		done := min(p.backlog+came, speed*tick.Seconds())
		p.backlog += came - done
		p.RecordSample(LoadSample{
			WorkMetrics: WorkMetrics{Elapsed: tick, BundleCount: int64(done / 2), ProcessedBytes: int64(done * 100), StepTime: seconds(done * each), SinkTime: seconds(done / sink)},
			SlotCount:   slots, ArrivedBytes: int64(came * 100), BacklogBytes: int64(p.backlog * 100), IsBehind: p.backlog/speed > 0.2, SecondsPerByte: each / 100,
		})
		wanted = append(wanted, p.WantedSlots())
	}
	return slices.Compact(wanted)
}

func TestSlotScaler_TracksArrivalRate(t *testing.T) {
	var p scalingSimulation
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
		if got := p.play(c.length); !slices.Equal(got, c.want) || p.backlog > 1e-6 || p.Bottleneck() != BottleneckSource {
			t.Errorf("%v records/s for %v: the slots were %v, want %v; %v records wait", c.rate, c.length, got, c.want, p.backlog)
		}
	}
}

func TestSlotScaler_StopsGrowingAtBottleneck(t *testing.T) {
	for name, c := range map[string]struct {
		plant scalingSimulation
		want  []int
		limit Bottleneck
	}{
		"the job's own limit": {scalingSimulation{SlotScaler: SlotScaler{MaxSlots: 6}}, []int{1, 2, 4, 6}, BottleneckSteps},
		"a small cluster":     {scalingSimulation{cluster: 4}, []int{1, 2, 4, 8}, BottleneckSteps},
		"a called service":    {scalingSimulation{service: 200}, []int{1, 2, 4, 8, 4, 8, 4}, BottleneckSteps},
		"the sink":            {scalingSimulation{sink: 130}, []int{1, 2, 4, 8, 4, 8, 4}, BottleneckSink},
	} {
		p := c.plant
		p.backlog = 1e6
		if got := p.play(90 * time.Second); !slices.Equal(got, c.want) || p.Bottleneck() != c.limit {
			t.Errorf("%s: the slots were %v with limit %d, want %v with %d", name, got, p.Bottleneck(), c.want, c.limit)
		}
	}
}

func TestSlotScaler_KeepsCheapStepsOnDriver(t *testing.T) {
	c := SlotScaler{MaxSlots: 8}
	for range 10 {
		work := WorkMetrics{Elapsed: time.Second, BundleCount: 10, ProcessedBytes: 1e7, StepTime: 100 * time.Millisecond, DriverTime: 800 * time.Millisecond}
		c.RecordSample(LoadSample{WorkMetrics: work, SlotCount: 1, BacklogBytes: 1e12, IsBehind: true, SecondsPerByte: 10e-9})
	}
	if c.WantedSlots() != 1 || c.Bottleneck() != BottleneckDriver {
		t.Errorf("it wants %d slots, with limit %d", c.WantedSlots(), c.Bottleneck())
	}
}

// A second slot doubles the speed. That counts as a speedup even though the slots are idle half of the time and
// the bottleneck changes.
func TestSlotScaler_CountsSpeedupWhenBottleneckChanges(t *testing.T) {
	c := SlotScaler{MaxSlots: 4}
	for range 10 {
		n := min(c.WantedSlots(), 2)
		work := WorkMetrics{Elapsed: time.Second, BundleCount: 10, ProcessedBytes: 500 * int64(n), StepTime: seconds(0.5 * float64(n)), SinkTime: seconds(0.4 * float64(n))}
		c.RecordSample(LoadSample{WorkMetrics: work, SlotCount: n, BacklogBytes: 1e9, IsBehind: true, SecondsPerByte: 1e-3})
	}
	if c.WantedSlots() != 4 {
		t.Errorf("it wants %d slots, want 4", c.WantedSlots())
	}
}

func TestSlotScaler_DoesNotMistakeNoiseForSpeedup(t *testing.T) {
	p := scalingSimulation{cluster: 4, service: 200, backlog: 1e6}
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
func TestSlotScaler_KeepsSlotsWhenCommitsAreSlow(t *testing.T) {
	c := SlotScaler{MaxSlots: 8}
	for range 10 {
		work := WorkMetrics{Elapsed: time.Second, BundleCount: 10, ProcessedBytes: 900, StepTime: seconds(0.9), SinkTime: seconds(0.9)}
		c.RecordSample(LoadSample{WorkMetrics: work, SlotCount: c.WantedSlots(), ArrivedBytes: 900, BacklogBytes: 300, IsBehind: true, SecondsPerByte: 1e-3})
	}
	if c.WantedSlots() != 2 || c.IsScaleUpPaused() {
		t.Errorf("it wants %d slots, want 2; futile: %v", c.WantedSlots(), c.IsScaleUpPaused())
	}
}

func TestSlotScaler_RemembersWhySlotsChanged(t *testing.T) {
	var p scalingSimulation
	check := func(when string, want ScaleReason) {
		t.Helper()
		if got := p.LastScaleReason(); got != want {
			t.Errorf("%s: got reason %d with %d slots, want %d", when, got, p.WantedSlots(), want)
		}
	}

	p.rate = 30
	p.play(time.Minute)
	check("one slot is enough", 0)

	p.rate = 45
	p.play(time.Minute)
	check("one slot is nearly saturated", ScaleForInputRate)

	p.rate = 30
	p.play(time.Minute)
	check("the rate has fallen", ScaleForSpareSlots)

	p.backlog = 1e6
	p.service = 200
	p.play(time.Second)
	check("a backlog has arrived", ScaleForBacklog)

	p.play(15 * time.Second)
	check("the service is saturated", ScaleForNoSpeedup)
}
