package autotune

import (
	"math"
	"math/rand/v2"
	"testing"
	"time"
)

// simulateEpochs simulates epochs with a fixed cost per epoch and a cost per record. It returns the tuner, and the
// fraction of epochs that missed the latency target in the second half of the simulation.
func simulateEpochs(t *testing.T, ceiling, each, record time.Duration, rate float64) (p *EpochTuner, broken float64) {
	t.Helper()
	p = &EpochTuner{LatencyTarget: ceiling}
	random := rand.New(rand.NewPCG(1, 2))
	gathered := 0.0
	const epochs = 2000
	for i := range epochs {
		gathered = max(gathered, p.Interval().Seconds())
		n := max(math.Round(gathered*rate), 1)
		took := (each.Seconds() + n*record.Seconds()) * (0.9 + 0.2*random.Float64())
		age := time.Duration((gathered + took) * float64(time.Second))
		p.RecordEpoch(EpochSample{Records: int64(n), Bytes: int64(n) * 100, CollectTime: seconds(gathered), ProcessingTime: seconds(took), Latency: age})
		if i > epochs/2 && age > ceiling {
			broken += 2.0 / epochs
		}
		gathered = took // the next epoch's records arrive while this epoch is processed
	}
	return p, broken
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

func TestEpochTuner_MeetsTargetAtLowestCost(t *testing.T) {
	const each, record, rate = 5 * time.Millisecond, 2 * time.Microsecond, 10_000
	p, broken := simulateEpochs(t, 200*time.Millisecond, each, record, rate)
	if broken > 0.01 {
		t.Errorf("%.1f%% of the results were too old", 100*broken)
	}
	if i := p.Interval(); i < 80*time.Millisecond || i > 190*time.Millisecond {
		t.Errorf("records gather for %v", i)
	}
	a, b := p.CostModel()
	if math.Abs(a-each.Seconds()) > 0.2*each.Seconds() && math.Abs(b-record.Seconds()) > 0.2*record.Seconds() {
		t.Errorf("an epoch is thought to take %g s and %g s a record", a, b)
	}
}

// Epochs that close windows take longer, but must meet the latency target too.
func TestEpochTuner_RareSlowEpochsMeetTarget(t *testing.T) {
	p, broken := &EpochTuner{LatencyTarget: 100 * time.Millisecond}, 0
	now, tick := 0.0, 2.0
	for now < 60 {
		gathered, took := max(p.Interval().Seconds(), 0.005), 0.013
		if now += gathered; now > tick {
			tick, took = tick+2, 0.04
		}
		if now += took; now > 10 && gathered+took > 0.1 {
			broken++
		}
		p.RecordEpoch(EpochSample{Records: int64(gathered * 100_000), Bytes: 1 << 20, CollectTime: seconds(gathered), ProcessingTime: seconds(took), Latency: seconds(gathered + took)})
	}
	if broken > 0 {
		t.Errorf("%d results of 25 windows were too old", broken)
	}
}

// If the latency target can't be met, no CPU is wasted on nearly empty epochs.
func TestEpochTuner_UnreachableTargetWastesNoCPU(t *testing.T) {
	p, _ := simulateEpochs(t, time.Millisecond, 10*time.Millisecond, time.Microsecond, 1000)
	if i := p.Interval(); i < 20*time.Millisecond || i > 100*time.Millisecond {
		t.Errorf("records gather for %v", i)
	}
}

func TestEpochTuner_RecoversAfterRateTriples(t *testing.T) {
	const fixed, record, target, before = 0.005, 1e-5, 0.2, 200
	for _, load := range []float64{0.1, 0.3, 0.5, 0.7, 0.8, 0.85, 0.9} {
		for seed := range uint64(20) {
			p, random := &EpochTuner{LatencyTarget: seconds(target)}, rand.New(rand.NewPCG(seed, 2))
			rate, took := load/record/3, fixed
			for i := -before - int(seed); i < 300; i++ {
				if i == 0 {
					rate *= 3
				}
				gathered := max(took, p.Interval().Seconds())
				n := math.Ceil(gathered * rate)
				took = (fixed + n*record) * (0.9 + 0.2*random.Float64())
				p.RecordEpoch(EpochSample{Records: int64(n), CollectTime: seconds(gathered), ProcessingTime: seconds(took), Latency: seconds(gathered + took)})
				if i >= 5 && gathered+took > target {
					t.Fatalf("load %v, seed %d: epoch %d after the step is %.3f s old", load, seed, i, gathered+took)
				}
			}
		}
	}
}

// A backlog looks like a very high arrival rate. That must not leave the interval too long once the backlog is
// gone.
func TestEpochTuner_IntervalStaysShortAfterBacklog(t *testing.T) {
	const took = 50 * time.Millisecond
	p := &EpochTuner{LatencyTarget: 200 * time.Millisecond}
	p.RecordEpoch(EpochSample{Records: 1000, CollectTime: time.Millisecond, ProcessingTime: took + 10*time.Millisecond, Latency: took})
	for i := range 50 {
		age := p.Interval() + took
		if age > p.LatencyTarget {
			t.Fatalf("epoch %d is %v old", i, age)
		}
		p.RecordEpoch(EpochSample{Records: 1, CollectTime: p.Interval(), ProcessingTime: took, Latency: age})
	}
}

func TestEpochTuner_ShrinksEpochsOfSlowQuery(t *testing.T) {
	var p EpochTuner
	for range 5 {
		p.RecordEpoch(EpochSample{Records: p.MaxEpochBytes() / 100, Bytes: p.MaxEpochBytes(), ProcessingTime: time.Duration(p.MaxEpochBytes()) * 5 * time.Microsecond})
	}
	if took := time.Duration(p.MaxEpochBytes()) * 5 * time.Microsecond; took > maxBacklogEpochTime {
		t.Errorf("an epoch takes %v", took)
	}
}
