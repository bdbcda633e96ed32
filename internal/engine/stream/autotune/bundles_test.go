package autotune

import (
	"math/rand/v2"
	"testing"
	"time"
)

func TestBundleSizer_SizeMatchesCostOfSteps(t *testing.T) {
	const recordBytes = 100
	for name, c := range map[string]struct {
		fixed, record float64 // in seconds
		behind        bool
		least, most   int64 // the expected range of the mean number of records per bundle
	}{
		"a slow function":                    {0, 0.004, false, 8, 11},
		"a slow function behind a backlog":   {0, 0.02, true, 8, 14},
		"a record takes longer than bundles": {0, 5, true, 1, 1},
		"a program that starts slowly":       {0.5, 1e-4, true, 10_000, 25_000},
		"a fast function":                    {0.001, 1e-7, true, maxEpochBytes / recordBytes, maxEpochBytes / recordBytes},
	} {
		s, random, sum := BundleSizer{LatencyTarget: 200 * time.Millisecond}, rand.New(rand.NewPCG(1, 2)), int64(0)
		if got := s.NextBundleBytes(c.behind); got != 1 {
			t.Errorf("%s: the first bundle has %d bytes", name, got)
		}
		s.RecordBundle(recordBytes, 10*time.Second) // the first bundle is slow, as when a function loads a model
		for i := range 220 {
			records := max(s.NextBundleBytes(c.behind)/recordBytes, 1)
			s.RecordBundle(records*recordBytes, seconds((c.fixed+c.record*float64(records))*(0.9+0.2*random.Float64())))
			if i >= 20 {
				sum += records
			}
		}
		if mean := sum / 200; mean < c.least || mean > c.most {
			t.Errorf("%s: a bundle has %d records, want %d to %d", name, mean, c.least, c.most)
		}
	}
}

func TestBundleSizer_BacklogBundlesOutlastCommits(t *testing.T) {
	s := BundleSizer{LatencyTarget: 200 * time.Millisecond}
	for _, bytes := range []int64{1, 100, 200, 400} {
		s.RecordBundle(bytes, time.Duration(bytes)*time.Millisecond)
	}
	for _, c := range []struct{ commit, want int64 }{{600, 200}, {600, 600}, {9000, 600}, {9000, 1000}, {10, 200}} {
		s.RecordCommitTime(time.Duration(c.commit) * time.Millisecond)
		if got := s.NextBundleBytes(true); got < c.want-1 || got > c.want || s.NextBundleBytes(false) > 40 {
			t.Errorf("after a commit of %d ms, a bundle takes %d ms, want %d; %d without a backlog", c.commit, got, c.want, s.NextBundleBytes(false))
		}
	}
}

func TestBundleSizer_GrowsWithWaitingBytes(t *testing.T) {
	s := BundleSizer{LatencyTarget: 200 * time.Millisecond}
	for _, bytes := range []int64{10, 20, 40, 80} {
		s.RecordBundle(bytes, time.Duration(bytes)*time.Millisecond)
	}
	for waiting, want := range map[int64]int64{0: 40, 30: 70, 10_000: 200} {
		if got := s.BundleBytesForBacklog(waiting); got < want-1 || got > want {
			t.Errorf("with %d waiting bytes, a bundle has %d, want %d", waiting, got, want)
		}
	}
}
