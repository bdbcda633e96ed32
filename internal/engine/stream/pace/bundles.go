package pace

import (
	"math"
	"time"
)

const (
	// bundleShare is the fraction of the latency target that processing one bundle should take.
	bundleShare = 0.2
	// backlogBundle is how long processing one bundle should take during a backlog, in seconds.
	backlogBundle = 0.2
	// backlogWork keeps bundles efficient during a backlog: processing a bundle's records must take at least this
	// many times the bundle's fixed cost.
	backlogWork = 4
	// growth limits the next bundle to this multiple of the largest recent bundle.
	growth = 4
	// varied is the minimum size ratio of the largest recent bundle to the smallest. With less variation, the fixed
	// cost can't be estimated.
	varied = 1.5
	// recentBundles is how many bundles the model is fitted to.
	recentBundles = 32
	// mostFixed caps the estimated fixed cost, in seconds, for steps that are called once per record. A call's
	// duration seldom depends on the record's size, so without a cap the model would count the whole call as fixed
	// cost.
	mostFixed = 0.05
	// slowFirst is a duration in seconds that exceeds the startup time of a query. If steps are called once per
	// record and the first bundle takes this long, that single measurement is trusted.
	slowFirst = 1
)

// Bundles chooses the size of bundles. A bundle has a fixed cost, such as the start of a program, and a cost per
// byte. A smaller bundle doesn't reduce the fixed cost. Only Target needs to be set.
type Bundles struct {
	// Target is the latency target.
	Target time.Duration
	// First is the size limit of a bundle, in bytes, until a bundle has been measured.
	First int64
	// OneByOne means that each call of the steps gets one record.
	OneByOne bool

	count             int
	recent            []timing
	smallest, largest float64          // the extreme sizes among the recent bundles, in bytes
	fixed, perByte    float64          // the estimated cost per bundle and per byte, in seconds
	commits           [2]time.Duration // the durations of the last two commits
}

// timing is the measurement of one bundle.
type timing struct{ bytes, seconds float64 }

// Learn updates the model with the size of a bundle and the time that an executor took for it.
func (s *Bundles) Learn(bytes int64, took time.Duration) {
	if bytes <= 0 {
		return
	}
	// Drop the oldest timing when the list is full. Also drop the very first timing, which includes the steps'
	// startup.
	s.count++
	if s.count == 2 || len(s.recent) == recentBundles {
		s.recent = s.recent[1:]
	}
	s.recent = append(s.recent, timing{float64(bytes), took.Seconds()})
	var mean timing
	n := float64(len(s.recent))
	fastest := math.Inf(1)
	s.smallest = math.Inf(1)
	s.largest = 0
	for _, t := range s.recent {
		mean.bytes += t.bytes / n
		mean.seconds += t.seconds / n
		s.smallest = min(s.smallest, t.bytes)
		s.largest = max(s.largest, t.bytes)
		fastest = min(fastest, t.seconds)
	}
	if s.revealing() {
		low, high := intercept(s.recent, mean)
		// Keep the previous estimate unless it lies outside the confidence interval, so that noise doesn't change
		// it.
		s.fixed = max(min(s.fixed, high), low, 0)
	}
	s.fixed = min(s.fixed, fastest)
	if s.OneByOne {
		s.fixed = min(s.fixed, mostFixed)
	}
	s.perByte = max((mean.seconds-s.fixed)/mean.bytes, 1e-12)
}

// Committed records how long the driver was busy with an epoch and could not send bundles. During a backlog, a
// bundle must take at least that long to process, or the executors would run out of work.
func (s *Bundles) Committed(took time.Duration) { s.commits = [2]time.Duration{s.commits[1], took} }

// usualTime returns how long a recent bundle took, with its commit. It ignores the first bundle, which includes the
// steps' startup.
func (s *Bundles) usualTime() time.Duration {
	if s.count < 2 {
		return 0
	}
	seconds := 0.0
	for _, t := range s.recent {
		seconds += t.seconds / float64(len(s.recent))
	}
	return time.Duration(seconds*float64(time.Second)) + min(s.commits[0], s.commits[1])
}

// revealing reports whether the recent bundles vary enough in size to separate the fixed cost from the cost per
// byte.
func (s *Bundles) revealing() bool { return len(s.recent) > 2 && s.largest >= varied*s.smallest }

// intercept estimates the processing time of an empty bundle by least squares. It returns a confidence interval of
// two standard errors on each side of the estimate.
func intercept(timings []timing, mean timing) (low, high float64) {
	var xx, xy, yy float64
	for _, t := range timings {
		x := t.bytes - mean.bytes
		y := t.seconds - mean.seconds
		xx += x * x
		xy += x * y
		yy += y * y
	}
	n := float64(len(timings))
	slope := xy / xx
	variance := max(yy-slope*xy, 0) / (n - 2) * (1/n + mean.bytes*mean.bytes/xx)
	at := mean.seconds - slope*mean.bytes
	doubt := 2 * math.Sqrt(variance)
	return at - doubt, at + doubt
}

// Size returns how many bytes the next bundle may have. A bundle has at least one record.
func (s *Bundles) Size(behind bool) int64 {
	if s.count == 0 {
		return max(s.First, 1)
	}
	work := max(min(bundleShare*s.Target.Seconds(), within.Seconds())-s.fixed, s.fixed)
	if behind {
		// Use the shorter of the last two commits, so that a single slow commit has no effect.
		commit := min(s.commits[0], s.commits[1], within)
		work = max(work, max(backlogBundle, commit.Seconds())-s.fixed, backlogWork*s.fixed)
	}
	size := min(work/s.perByte, max(growth*s.largest, float64(s.First)))
	if mayHideFixed := !s.revealing() && !(s.OneByOne && s.perByte*s.largest >= backlogBundle); behind && s.count > 1 && mayHideFixed {
		size = max(size, 2*s.largest)
	}
	return int64(max(min(size, maxBytes), 1))
}

// Enlarged returns the usual bundle size plus waiting, the number of unprocessed bytes per slot. The result is
// capped at the bundle size for a backlog. No bundle is sent during a commit, so with a fixed size, executors would
// sit idle while records wait.
func (s *Bundles) Enlarged(waiting int64) int64 {
	return min(s.Size(false)+waiting, s.Size(true))
}

// Cost returns the processing time per byte of a full bundle, in seconds. It returns 0 until that is known.
func (s *Bundles) Cost(behind bool) float64 {
	if s.count < 2 && !s.Settled() {
		return 0
	}
	return s.perByte + s.fixed/max(float64(s.Size(behind)), s.smallest)
}

// Settled reports whether Cost has stabilized, so that larger bundles would hardly lower it.
func (s *Bundles) Settled() bool {
	if s.count < 2 {
		return s.count == 1 && s.OneByOne && s.recent[0].seconds >= slowFirst
	}
	return (s.OneByOne || s.revealing()) && s.Size(false) < int64(growth*s.largest)
}

// LongestWait returns the longest time that a record may wait for its bundle to fill.
func (s *Bundles) LongestWait() time.Duration { return time.Duration(bundleShare * float64(s.Target)) }
