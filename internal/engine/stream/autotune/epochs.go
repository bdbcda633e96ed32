// Package autotune derives three settings from a stream's latency target: how long to collect records (EpochTuner), the
// size of bundles (BundleSizer) and the number of slots (SlotScaler). A size or an interval that the user specifies
// overrides the first two (BatchPolicy). The ledger decides which slots the stream gets. The package reads no clock.
//
// A bundle is the unit of input that an executor processes. An epoch consists of the finished bundles that the driver
// applies and commits together.
//
// An epoch of n records takes about a + b·n seconds. Each epoch pays the fixed cost a, so the cheapest interval
// between epochs is the longest one that meets the target. The linear model is from T. Das et al., Adaptive Stream
// Processing using Dynamic Batch Sizing, SoCC 2014. Backing off at once after a missed target is from D. Crankshaw
// et al., Clipper, NSDI 2017.
package autotune

import (
	"math"
	"time"
)

const (
	// minSampleWeight is the minimum weight of a new epoch in the model. Long epochs weigh more, so the effect of a
	// slow start fades soon.
	minSampleWeight = 0.05
	// slowEpochMemorySeconds is how many seconds an unusually slow epoch is remembered. Epochs that close windows are
	// rare, but must meet the target too.
	slowEpochMemorySeconds = 30
	// halfIntervalPeriod says that one epoch in this many collects records for only half the interval. Comparing
	// epochs of different sizes reveals their fixed cost.
	halfIntervalPeriod = 4
	// maxBusyFraction is the largest fraction of the time that may be spent on processing epochs.
	maxBusyFraction = 0.8
	// negligibleOverheadCores is the fraction of a core below which the fixed costs of epochs are negligible. The
	// interval is not lengthened beyond that point.
	negligibleOverheadCores = 0.05
	// maxOverheadCores is the fraction of a core that may be spent on the fixed costs of epochs when the latency target
	// can't be met.
	maxOverheadCores = 0.5
	// plannedLatencyFraction is the fraction of the latency target that the interval is planned for. The rest is a
	// margin for model errors and for delivering results.
	plannedLatencyFraction = 0.75
	// nearTargetFraction is the fraction of the latency target above which the interval is shortened immediately.
	nearTargetFraction = 0.9
	// maxMarginFraction is the largest fraction of the latency target that is reserved as a margin for unusually slow
	// epochs.
	maxMarginFraction = 0.25
	// maxIntervalChange is the largest relative change of the interval per epoch. The limit doesn't apply when the
	// latency is near the target.
	maxIntervalChange = 0.1
)

// EpochTuner models the cost of epochs, and chooses how long each epoch collects records (the interval). Only
// LatencyTarget needs to be set.
type EpochTuner struct {
	// LatencyTarget is how long a record may take from its arrival until its result is committed.
	LatencyTarget time.Duration

	epochCount int
	// These are the sums for the least-squares fit of an epoch's seconds to its records. Older epochs weigh less.
	sumWeights, sumRecords, sumSeconds, sumRecordsSquared, sumRecordSeconds float64

	recordsPerSecond       float64 // the arrival rate
	slowEpochMarginSeconds float64 // how much longer slow epochs take than the model predicts
	intervalSeconds        float64 // 0 before the first epoch
	bytesPerSecond         float64 // the throughput of large epochs
}

// The size limit of the first epoch, and the bounds on the size limit of later epochs, in bytes.
const (
	firstEpochBytes = 1 << 20
	minEpochBytes   = 64 << 10
	maxEpochBytes   = 4 << 20
)

// maxBacklogEpochTime is how long an epoch may take while there is a backlog.
const maxBacklogEpochTime = time.Second

// MaxEpochBytes returns how many bytes an epoch may have, so that results keep coming during a backlog.
func (t *EpochTuner) MaxEpochBytes() int64 {
	if t.bytesPerSecond == 0 {
		return firstEpochBytes
	}

	// Aim for half the allowed time, but at least for twice the fixed cost, which a smaller epoch wouldn't reduce.
	fixed, _ := t.CostModel()
	seconds := max(maxBacklogEpochTime.Seconds()/2, 2*fixed)
	return max(minEpochBytes, min(maxEpochBytes, int64(t.bytesPerSecond*seconds)))
}

// EpochSample holds the measurements of one epoch.
type EpochSample struct {
	// Records and Bytes are the epoch's size. CollectTime is how long its first record waited before the epoch began.
	Records     int64
	Bytes       int64
	CollectTime time.Duration
	// ProcessingTime is the time for processing and committing.
	ProcessingTime time.Duration
	// Latency is the latency of the oldest record.
	Latency time.Duration
}

// RecordEpoch updates the model and the interval with the measurements of one epoch.
func (t *EpochTuner) RecordEpoch(e EpochSample) {
	records := float64(e.Records)
	seconds := e.ProcessingTime.Seconds()

	// A small epoch consists mostly of fixed cost, so it may raise the estimated throughput but not lower it.
	isLarge := e.Bytes >= min(t.MaxEpochBytes(), firstEpochBytes)/2
	if observed := float64(e.Bytes) / max(seconds, 1e-6); observed > t.bytesPerSecond || isLarge {
		t.bytesPerSecond = observed
	}

	// Let the margin decay, and raise it again if this epoch took longer than the model predicted.
	if t.sumWeights > 0 {
		fixed, perRecord := t.CostModel()
		t.slowEpochMarginSeconds *= 1 - min(e.CollectTime.Seconds()/slowEpochMemorySeconds, minSampleWeight)
		excessSeconds := seconds - fixed - perRecord*records
		t.slowEpochMarginSeconds = max(t.slowEpochMarginSeconds, min(excessSeconds, t.LatencyTarget.Seconds()*maxMarginFraction))
	}

	// Add the epoch to the fit. The longer it collected records, the more weight the older epochs lose, up to 30 %.
	t.epochCount++
	decay := 1 - max(minSampleWeight, min(e.CollectTime.Seconds()/2, 0.3))
	t.sumWeights = t.sumWeights*decay + 1
	t.sumRecords = t.sumRecords*decay + records
	t.sumSeconds = t.sumSeconds*decay + seconds
	t.sumRecordsSquared = t.sumRecordsSquared*decay + float64(records*records)
	t.sumRecordSeconds = t.sumRecordSeconds*decay + float64(records*seconds)

	// Update the arrival rate, which is a moving average over about one second.
	if collectSeconds := e.CollectTime.Seconds(); collectSeconds > 0 {
		observed := records / collectSeconds
		if t.recordsPerSecond == 0 {
			t.recordsPerSecond = observed
		}
		t.recordsPerSecond += max(minSampleWeight, min(collectSeconds, 1)) * (observed - t.recordsPerSecond)
	}

	t.adjustInterval(e.Latency)
}

// CostModel returns the fixed cost per epoch and the cost per record, in seconds. Both come from a least-squares fit
// in which recent epochs weigh more.
func (t *EpochTuner) CostModel() (fixed, perRecord float64) {
	if t.sumWeights == 0 {
		return 0, 0
	}

	// The slope is the covariance divided by the variance. It stays 0 if the epochs' sizes vary by less than about 3 %.
	meanRecords := t.sumRecords / t.sumWeights
	meanSeconds := t.sumSeconds / t.sumWeights
	if variance := t.sumRecordsSquared/t.sumWeights - meanRecords*meanRecords; variance > 1e-3*meanRecords*meanRecords {
		perRecord = max(t.sumRecordSeconds/t.sumWeights-meanRecords*meanSeconds, 0) / variance
	}
	perRecord = min(perRecord, meanSeconds/max(meanRecords, 1))
	return max(meanSeconds-perRecord*meanRecords, 0), perRecord
}

// adjustInterval chooses the next interval, given the latency of the last epoch.
//
// An epoch that collects records for an interval i takes fixed + load*i to process, which bounds i on both sides. The
// latency of the oldest record is i plus that time, so the target determines the longest interval. Processing may take
// at most maxBusyFraction of i, which determines the shortest.
func (t *EpochTuner) adjustInterval(latency time.Duration) {
	fixed, perRecord := t.CostModel()
	load := perRecord * t.recordsPerSecond // the fraction of a core that the per-record costs use
	longest := (plannedLatencyFraction*t.LatencyTarget.Seconds() - t.slowEpochMarginSeconds - fixed) / (1 + load)
	shortest := fixed / max(maxBusyFraction-load, 0.01)

	// The target can't be met. Lengthen the interval, so that less CPU is spent the further the target is out of
	// reach.
	if longest < shortest {
		shortest = max(shortest, shortest*shortest/max(longest, 1e-9))
	}
	// Cap the interval, because under high load enough records arrive while the previous epoch is being processed.
	shortest = min(shortest, fixed/maxOverheadCores)

	ideal := max(shortest, min(longest, fixed/negligibleOverheadCores), 0)
	switch {
	case t.intervalSeconds == 0: // the first epoch
		t.intervalSeconds = ideal
	case latency.Seconds() > nearTargetFraction*t.LatencyTarget.Seconds(): // back off at once
		t.intervalSeconds = max(min(t.intervalSeconds*(1-maxIntervalChange), ideal), shortest)
	case math.Abs(ideal-t.intervalSeconds) > t.intervalSeconds*maxIntervalChange/2: // approach the ideal in small steps
		maxIncrease := maxIntervalChange*t.intervalSeconds + 1e-4
		t.intervalSeconds += max(-maxIntervalChange*t.intervalSeconds, min(maxIncrease, ideal-t.intervalSeconds))
	}
}

// Interval returns how long to collect more records after the first record of an epoch has arrived.
func (t *EpochTuner) Interval() time.Duration {
	interval := t.intervalSeconds
	if t.epochCount%halfIntervalPeriod == halfIntervalPeriod-1 {
		interval /= 2
	}
	return time.Duration(interval * float64(time.Second))
}
