package stream

import (
	"slices"
	"strings"
	"testing"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The fixture runs in virtual time, with checkpoints every three seconds and reports every second.
func TestStatus_ReportsRealBatches(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	steady := steadySource{pieces: 300, every: 101 * ms}
	for name, c := range map[string]struct {
		batchingFixture
		records     float32
		time, delay time.Duration
	}{
		"tuned":               {batchingFixture{from: steadySource{pieces: 60, every: 500 * ms}, takes: 20 * ms}, 1, 20 * ms, 500 * ms},
		"a fixed size":        {batchingFixture{from: steady, records: 5, latency: 5 * s, takes: 20 * ms}, 5, 20 * ms, 505 * ms},
		"a fixed call size":   {batchingFixture{from: steady, call: 5, latency: 5 * s, takes: 20 * ms}, 5, 20 * ms, 505 * ms},
		"slower than reports": {batchingFixture{from: steady, interval: 3 * s, takes: 20 * ms}, 30, 20 * ms, 3030 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			c.run(t)

			// Skip the start, where the first delay is not known yet, and the short batch at the end of the input.
			for _, got := range c.batches[len(c.batches)/3 : len(c.batches)-1] {
				hasDelay := (got.GetDelay().AsDuration() - c.delay).Abs() <= c.delay/10
				if got.GetRecords() != c.records || got.GetTime().AsDuration() != c.time || !hasDelay {
					t.Fatalf("got {%v}, want %v records that take %v, with a delay of %v", got, c.records, c.time, c.delay)
				}
			}
		})
	}
}

func TestStatus_ReportsNoDelayForFirstBatch(t *testing.T) {
	b := &batchingFixture{from: steadySource{pieces: 1, each: 10, rest: 5 * time.Second}, records: 10}
	b.run(t)
	hasDelay := func(batches *workpb.StreamBatches) bool { return batches.GetDelay() != nil }
	if b.batches[len(b.batches)-1].GetRecords() != 10 || slices.ContainsFunc(b.batches, hasDelay) {
		t.Errorf("got %v, want 10 records and no delay", b.batches)
	}
}

func TestStatus_SaysWhatTunerChose(t *testing.T) {
	for takes, want := range map[time.Duration]string{
		time.Microsecond:      "; for its latency target of 200ms, it has chosen to start each batch at once",
		20 * time.Millisecond: "; for its latency target of 200ms, it has chosen to collect each batch for up to ",
	} {
		b := &batchingFixture{from: steadySource{pieces: 100, every: 50 * time.Millisecond}, takes: takes}
		b.run(t)
		if got := b.statuses[len(b.statuses)-1]; !strings.Contains(got, want) {
			t.Errorf("with steps that take %v, got %q, want %q", takes, got, want)
		}
	}
}
