package pace

import (
	"math"
	"time"
)

const (
	// sliceShare is the share of the latency target that a slice takes.
	sliceShare = 0.2
	// backlogSlice is how long a slice takes during a backlog, in seconds.
	backlogSlice = 0.2
	// backlogWork is the minimum ratio of the time for a slice's records to its fixed cost, during a backlog.
	backlogWork = 4
	// growth limits the next slice to this multiple of the largest recent slice.
	growth = 4
	// varied is how much larger than the smallest recent slice the largest must be for the fixed cost to be
	// estimated.
	varied = 1.5
	// recentSlices is how many slices the model is fitted to.
	recentSlices = 32
	// mostFixed limits the fixed cost of steps that take one record at a time, in seconds. A call's time seldom
	// depends on its record's size, so the model would mistake it for a fixed cost.
	mostFixed = 0.05
	// slowFirst is a time in seconds that is longer than a query takes to start. If a first slice of single-record
	// calls takes this long, its cost counts as known.
	slowFirst = 1
)

// Slices chooses the size of slices. A slice has a fixed cost, such as the start of a program, and a cost per
// byte. A smaller slice doesn't reduce the fixed cost. Only Target needs to be set.
type Slices struct {
	// Target is the latency target.
	Target time.Duration
	// First is the size in bytes that a slice may have before anything is measured.
	First int64
	// OneByOne means that each call of the steps gets one record.
	OneByOne bool

	count             int
	recent            []timing
	smallest, largest float64          // of the recent slices, in bytes
	fixed, perByte    float64          // in seconds
	commits           [2]time.Duration // the durations of the last two commits
}

// timing is the measurement of one slice.
type timing struct{ bytes, seconds float64 }

// Learn takes into account how long an executor worked on a slice.
func (s *Slices) Learn(bytes int64, took time.Duration) {
	if bytes <= 0 {
		return
	}
	if s.count++; s.count == 2 || len(s.recent) == recentSlices { // drop the oldest timing; the very first one includes the steps' startup
		s.recent = s.recent[1:]
	}
	s.recent = append(s.recent, timing{float64(bytes), took.Seconds()})
	var mean timing
	n, fastest := float64(len(s.recent)), math.Inf(1)
	s.smallest, s.largest = math.Inf(1), 0
	for _, t := range s.recent {
		mean.bytes, mean.seconds = mean.bytes+t.bytes/n, mean.seconds+t.seconds/n
		s.smallest, s.largest, fastest = min(s.smallest, t.bytes), max(s.largest, t.bytes), min(fastest, t.seconds)
	}
	if s.revealing() {
		low, high := intercept(s.recent, mean)
		s.fixed = max(min(s.fixed, high), low, 0) // change the estimate only by more than noise
	}
	if s.fixed = min(s.fixed, fastest); s.OneByOne {
		s.fixed = min(s.fixed, mostFixed)
	}
	s.perByte = max((mean.seconds-s.fixed)/mean.bytes, 1e-12)
}

// Committed records how long an epoch kept the keeper from sending slices. During a backlog a slice must last at
// least as long, or the executors would be idle.
func (s *Slices) Committed(took time.Duration) { s.commits = [2]time.Duration{s.commits[1], took} }

// revealing reports whether the recent slices vary enough in size to separate the fixed cost from the cost per
// byte.
func (s *Slices) revealing() bool { return len(s.recent) > 2 && s.largest >= varied*s.smallest }

// intercept estimates the time of an empty slice by least squares. It returns the estimate minus and plus two
// standard errors.
func intercept(timings []timing, mean timing) (low, high float64) {
	var xx, xy, yy float64
	for _, t := range timings {
		x, y := t.bytes-mean.bytes, t.seconds-mean.seconds
		xx, xy, yy = xx+x*x, xy+x*y, yy+y*y
	}
	n, slope := float64(len(timings)), xy/xx
	variance := max(yy-slope*xy, 0) / (n - 2) * (1/n + mean.bytes*mean.bytes/xx)
	at, doubt := mean.seconds-slope*mean.bytes, 2*math.Sqrt(variance)
	return at - doubt, at + doubt
}

// Size returns how many bytes the next slice may have. A slice has at least one record.
func (s *Slices) Size(behind bool) int64 {
	if s.count == 0 {
		return max(s.First, 1)
	}
	work := max(min(sliceShare*s.Target.Seconds(), within.Seconds())-s.fixed, s.fixed)
	if behind {
		commit := min(s.commits[0], s.commits[1], within) // one slow commit doesn't count
		work = max(work, max(backlogSlice, commit.Seconds())-s.fixed, backlogWork*s.fixed)
	}
	size := min(work/s.perByte, max(growth*s.largest, float64(s.First)))
	if mayHideFixed := !s.revealing() && !(s.OneByOne && s.perByte*s.largest >= backlogSlice); behind && s.count > 1 && mayHideFixed {
		size = max(size, 2*s.largest)
	}
	return int64(max(min(size, maxBytes), 1))
}

// Enlarged returns the usual slice size plus the bytes that wait per slot, but at most the size for a backlog. No
// slice is sent during a commit, so slices of a fixed size would leave executors idle while records wait.
func (s *Slices) Enlarged(waiting int64) int64 {
	return min(s.Size(false)+waiting, s.Size(true))
}

// Cost returns the seconds that a byte takes in a full slice; 0 until that is known.
func (s *Slices) Cost(behind bool) float64 {
	if s.count < 2 && !s.Settled() {
		return 0
	}
	return s.perByte + s.fixed/max(float64(s.Size(behind)), s.smallest)
}

// Settled reports whether larger slices would hardly lower the Cost.
func (s *Slices) Settled() bool {
	if s.count < 2 {
		return s.count == 1 && s.OneByOne && s.recent[0].seconds >= slowFirst
	}
	return (s.OneByOne || s.revealing()) && s.Size(false) < int64(growth*s.largest)
}

// LongestWait limits how long a record waits for its slice to fill.
func (s *Slices) LongestWait() time.Duration { return time.Duration(sliceShare * float64(s.Target)) }
