package autotune

import (
	"math"
	"time"
)

// This file chooses how many bytes go into a bundle. It models a bundle's processing time as fixedSeconds +
// secondsPerByte * bytes, and fits that line to the recent bundles. While the stream keeps up, bundles are small enough
// for the latency target. During a backlog they are larger, so that the fixed cost matters less.

const (
	// bundleLatencyFraction is the fraction of the latency target that processing one bundle should take.
	bundleLatencyFraction = 0.2
	// backlogBundleSeconds is how long processing one bundle should take during a backlog, in seconds.
	backlogBundleSeconds = 0.2
	// minWorkToFixedCostRatio keeps bundles efficient during a backlog: processing a bundle's records must take at
	// least this many times the bundle's fixed cost.
	minWorkToFixedCostRatio = 4
	// maxBundleGrowthFactor limits the next bundle to this multiple of the largest recent bundle.
	maxBundleGrowthFactor = 4
	// minSizeRatioForFit is the minimum size ratio of the largest recent bundle to the smallest. With less variation,
	// the fixed cost can't be estimated.
	minSizeRatioForFit = 1.5
	// maxBundleSamples is how many bundles the model is fitted to.
	maxBundleSamples = 32
	// maxFixedCostSeconds caps the estimated fixed cost, in seconds, for steps that are called once per record. A
	// call's duration seldom depends on the record's size, so without a cap the model would count the whole call as
	// fixed cost.
	maxFixedCostSeconds = 0.05
	// slowFirstBundleSeconds is a duration in seconds that exceeds the startup time of a query. If steps are called
	// once per record and the first bundle takes this long, that single measurement is trusted.
	slowFirstBundleSeconds = 1
)

// BundleSizer chooses the size of bundles. A bundle has a fixed cost, such as the start of a program, and a cost per
// byte. A smaller bundle doesn't reduce the fixed cost. Only LatencyTarget needs to be set.
type BundleSizer struct {
	// LatencyTarget is how long a record may take from its arrival until its result is committed.
	LatencyTarget time.Duration
	// FirstBundleBytes is the size limit of a bundle, in bytes, until a bundle has been measured.
	FirstBundleBytes int64
	// OneRecordPerCall means that each call of the steps gets one record.
	OneRecordPerCall bool

	sampleCount                    int
	recentSamples                  []bundleSample
	minSampleBytes, maxSampleBytes float64          // the extreme sizes among the recent bundles, in bytes
	fixedSeconds, secondsPerByte   float64          // the estimated cost per bundle and per byte, in seconds
	lastCommitTimes                [2]time.Duration // the durations of the last two commits
}

// bundleSample is the measurement of one bundle.
type bundleSample struct{ bytes, seconds float64 }

// RecordBundle updates the model with the size of a bundle and the time that an executor took for it.
func (s *BundleSizer) RecordBundle(bytes int64, took time.Duration) {
	if bytes <= 0 {
		return
	}

	// Drop the oldest sample when the list is full. Also drop the very first sample, which includes the steps' startup.
	s.sampleCount++
	if s.sampleCount == 2 || len(s.recentSamples) == maxBundleSamples {
		s.recentSamples = s.recentSamples[1:]
	}
	s.recentSamples = append(s.recentSamples, bundleSample{float64(bytes), took.Seconds()})

	var mean bundleSample
	n := float64(len(s.recentSamples))
	fastest := math.Inf(1)
	s.minSampleBytes = math.Inf(1)
	s.maxSampleBytes = 0
	for _, sample := range s.recentSamples {
		mean.bytes += sample.bytes / n
		mean.seconds += sample.seconds / n
		s.minSampleBytes = min(s.minSampleBytes, sample.bytes)
		s.maxSampleBytes = max(s.maxSampleBytes, sample.bytes)
		fastest = min(fastest, sample.seconds)
	}

	if s.canEstimateFixedCost() {
		low, high := estimateFixedCost(s.recentSamples, mean)
		// Keep the previous estimate unless it lies outside the confidence interval, so that noise doesn't change
		// it.
		s.fixedSeconds = max(min(s.fixedSeconds, high), low, 0)
	}
	s.fixedSeconds = min(s.fixedSeconds, fastest)
	if s.OneRecordPerCall {
		s.fixedSeconds = min(s.fixedSeconds, maxFixedCostSeconds)
	}
	s.secondsPerByte = max((mean.seconds-s.fixedSeconds)/mean.bytes, 1e-12)
}

// RecordCommitTime records how long the driver was busy with an epoch and could not send bundles. During a backlog, a
// bundle must take at least that long to process, or the executors would run out of work.
func (s *BundleSizer) RecordCommitTime(took time.Duration) {
	s.lastCommitTimes = [2]time.Duration{s.lastCommitTimes[1], took}
}

// averageBundleTime returns how long a recent bundle took, with its commit. It ignores the first bundle, which includes
// the steps' startup.
func (s *BundleSizer) averageBundleTime() time.Duration {
	if s.sampleCount < 2 {
		return 0
	}
	seconds := 0.0
	for _, sample := range s.recentSamples {
		seconds += sample.seconds / float64(len(s.recentSamples))
	}
	return time.Duration(seconds*float64(time.Second)) + min(s.lastCommitTimes[0], s.lastCommitTimes[1])
}

// canEstimateFixedCost reports whether the recent bundles vary enough in size to separate the fixed cost from the cost
// per byte.
func (s *BundleSizer) canEstimateFixedCost() bool {
	return len(s.recentSamples) > 2 && s.maxSampleBytes >= minSizeRatioForFit*s.minSampleBytes
}

// estimateFixedCost estimates the processing time of an empty bundle by least squares. It returns a confidence interval
// of two standard errors on each side of the estimate.
func estimateFixedCost(samples []bundleSample, mean bundleSample) (low, high float64) {
	// Sum the products of the deviations from the mean, where x is the size and y is the time.
	var xx, xy, yy float64
	for _, sample := range samples {
		x := sample.bytes - mean.bytes
		y := sample.seconds - mean.seconds
		xx += x * x
		xy += x * y
		yy += y * y
	}

	n := float64(len(samples))
	slope := xy / xx
	variance := max(yy-slope*xy, 0) / (n - 2) * (1/n + mean.bytes*mean.bytes/xx) // of the intercept
	intercept := mean.seconds - slope*mean.bytes
	margin := 2 * math.Sqrt(variance)
	return intercept - margin, intercept + margin
}

// NextBundleBytes returns how many bytes the next bundle may have. A bundle has at least one record.
func (s *BundleSizer) NextBundleBytes(isBehind bool) int64 {
	if s.sampleCount == 0 {
		return max(s.FirstBundleBytes, 1)
	}

	// Choose how long the bundle's records may take to process, in addition to the fixed cost.
	budgetSeconds := min(bundleLatencyFraction*s.LatencyTarget.Seconds(), maxBacklogEpochTime.Seconds())
	workSeconds := max(budgetSeconds-s.fixedSeconds, s.fixedSeconds)
	if isBehind {
		// Use the shorter of the last two commits, so that a single slow commit has no effect.
		commit := min(s.lastCommitTimes[0], s.lastCommitTimes[1], maxBacklogEpochTime)
		workSeconds = max(workSeconds, max(backlogBundleSeconds, commit.Seconds())-s.fixedSeconds, minWorkToFixedCostRatio*s.fixedSeconds)
	}

	size := min(workSeconds/s.secondsPerByte, max(maxBundleGrowthFactor*s.maxSampleBytes, float64(s.FirstBundleBytes)))

	// Bundles of similar size don't reveal the fixed cost, so the model counts it as cost per byte and keeps them
	// small. During a backlog, double the size to find out, unless calls for single records already make a bundle long
	// enough.
	hasSlowCalls := s.OneRecordPerCall && s.secondsPerByte*s.maxSampleBytes >= backlogBundleSeconds
	mayHideFixedCost := s.sampleCount > 1 && !s.canEstimateFixedCost() && !hasSlowCalls
	if isBehind && mayHideFixedCost {
		size = max(size, 2*s.maxSampleBytes)
	}
	return int64(max(min(size, maxEpochBytes), 1))
}

// BundleBytesForBacklog returns the normal bundle size plus waitingBytes, the number of unprocessed bytes per slot. The
// result is capped at the bundle size for a backlog. No bundle is sent during a commit, so with a fixed size, executors
// would sit idle while records wait.
func (s *BundleSizer) BundleBytesForBacklog(waitingBytes int64) int64 {
	return min(s.NextBundleBytes(false)+waitingBytes, s.NextBundleBytes(true))
}

// CostPerByte returns the processing time per byte of a full bundle, in seconds. It returns 0 until that is known.
func (s *BundleSizer) CostPerByte(isBehind bool) float64 {
	if s.sampleCount < 2 && !s.IsCostStable() {
		return 0
	}
	return s.secondsPerByte + s.fixedSeconds/max(float64(s.NextBundleBytes(isBehind)), s.minSampleBytes)
}

// IsCostStable reports whether CostPerByte has stabilized, so that larger bundles would hardly lower it.
func (s *BundleSizer) IsCostStable() bool {
	if s.sampleCount < 2 {
		return s.sampleCount == 1 && s.OneRecordPerCall && s.recentSamples[0].seconds >= slowFirstBundleSeconds
	}

	isFixedCostKnown := s.OneRecordPerCall || s.canEstimateFixedCost()
	hasStoppedGrowing := s.NextBundleBytes(false) < int64(maxBundleGrowthFactor*s.maxSampleBytes)
	return isFixedCostKnown && hasStoppedGrowing
}

// MaxFillWait returns the longest time that a record may wait for its bundle to fill.
func (s *BundleSizer) MaxFillWait() time.Duration {
	return time.Duration(bundleLatencyFraction * float64(s.LatencyTarget))
}
