package calls

import "slices"

const histogramBoundCount = 11

// The upper bounds of the buckets of Stats.CallSeconds and Stats.BundleItems.
var (
	SecondsBounds = [histogramBoundCount]float64{0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1, 2.5, 10, 60}
	ItemsBounds   = [histogramBoundCount]float64{1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1000}
)

// Stats counts what has happened to one function.
type Stats struct {
	// Calls counts the calls that have ended in any way, and RefusedCalls those among them that have failed as a whole.
	Calls, RefusedCalls uint64
	// FailedItems counts the items with a failure.
	FailedItems uint64
	// Loads is how often workers have loaded the function.
	Loads uint64
	// CallSeconds has the duration of each call that was answered or cancelled.
	CallSeconds Histogram
	// BundleItems has the size of each bundle.
	BundleItems Histogram
}

// Histogram counts values by bucket. The last bucket is for the values above all bounds.
type Histogram struct {
	Counts [histogramBoundCount + 1]uint64
	Sum    float64
}

func (h *Histogram) observe(bounds []float64, value float64) {
	bucket, _ := slices.BinarySearch(bounds, value)
	h.Counts[bucket]++
	h.Sum += value
}

func (s *Stats) countCall(c *Call) {
	s.Calls++
	if c.Refusal != nil {
		s.RefusedCalls++
	}
	for _, outcome := range c.Outcomes {
		if outcome.GetFailure() != nil {
			s.FailedItems++
		}
	}
}

// Stats returns the counts of the functions that workers serve or have served within the last minute, by name. A name
// that only callers have used is not among them.
func (r *Router) Stats() map[string]Stats {
	byName := map[string]Stats{}
	for name, f := range r.functions {
		if f.wasServed {
			byName[name] = f.stats
		}
	}
	return byName
}
