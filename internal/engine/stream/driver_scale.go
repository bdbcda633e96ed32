package stream

import (
	"cmp"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/stream/autotune"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

// A stream asks for as many slots as it needs to keep up with its input. The driver measures how much input arrives,
// and how long the steps, the driver itself and the sink take for it. It periodically passes these samples to
// autotune.SlotScaler, and its status reports carry the resulting number of slots to the coordinator.

// rescaleInterval is how often a driver reconsiders the number of slots that it needs.
const rescaleInterval = 100 * time.Millisecond

// slotScaler gathers the measurements from which package autotune chooses the number of slots.
type slotScaler struct {
	autotune.SlotScaler
	workSinceSample      autotune.WorkMetrics // the work done since the last sample
	sampledAt            time.Time
	arrivedBytesAtSample int64          // the total bytes that had arrived at the time of the last sample
	lastChange           *pb.SlotChange // the latest change of the wanted slots, or nil; shared with reports
}

// maxUsableSlots returns how many slots the stream can use.
func (d *driver) maxUsableSlots() int {
	switch concurrency := d.pool.queue.MaxConcurrentBundles; {
	case !isDistributed(d.plan):
		return 1
	case concurrency > 1:
		return (concurrency-1)/sharedCallsPerSlot + 1 // rounded up
	}
	limits := jobspec.NewLimitsByStep(d.job.GetSpec()).CombinedForBatch(d.job.GetStage())
	return cmp.Or(int(limits.GetConcurrency()), math.MaxInt32)
}

// isBehind reports whether results are overdue because records are queueing up. The records' age alone doesn't show
// that, because records may already be old when they arrive.
func (d *driver) isBehind(waitingBytes int64, oldest, now time.Time) bool {
	if waitingBytes == 0 || now.Sub(oldest)-d.minRecordAge <= d.epochTuner.LatencyTarget {
		return false
	}
	if d.usesExplicitBatches() { // an incomplete batch waits on purpose
		_, complete := d.inputBuffer.NextBatchTimes(d.minRecordAge)
		return !complete.IsZero() || d.pool.queue.UnstartedBytes() > 0
	}
	fullBundleBytes, _ := d.nextBundleLimits(false)
	return waitingBytes > fullBundleBytes || !d.pool.queue.HasCapacity(now)
}

// updateWantedSlots takes a sample if one is due, and reports whether the wanted number of slots has changed.
func (d *driver) updateWantedSlots(behind bool, now time.Time) (changed bool) {
	scaler := &d.slotScaler
	scaler.workSinceSample.Elapsed = now.Sub(cmp.Or(scaler.sampledAt, d.readStartedAt))
	if scaler.workSinceSample.Elapsed < rescaleInterval {
		return false
	}

	// Convert the steps' time into the time for which they occupied a slot, which may run several bundles at once.
	slots := d.pool.queue.SlotCount()
	bundlesPerSlot := max(d.pool.queue.MaxConcurrentBundles/slots, 1)
	scaler.MaxSlots = d.maxUsableSlots()
	scaler.workSinceSample.StepTime /= time.Duration(bundlesPerSlot)
	if !isDistributed(d.plan) { // plain SQL runs on the driver's slot
		scaler.workSinceSample.DriverTime += scaler.workSinceSample.StepTime
		scaler.workSinceSample.StepTime = 0
	}

	arrived, backlog := d.inputBuffer.ArrivalMetrics()
	before := scaler.WantedSlots()
	sample := autotune.LoadSample{
		WorkMetrics:  scaler.workSinceSample,
		SlotCount:    slots,
		ArrivedBytes: arrived - scaler.arrivedBytesAtSample,
		BacklogBytes: backlog + d.pool.queue.UnstartedBytes(),
		IsBehind:     behind,
	}
	isInOutage := d.pool.queue.Outage().ConsecutiveFailures >= queue.OutageFailureThreshold
	if !isInOutage { // ignore the cost during an outage, because more slots wouldn't help
		sample.SecondsPerByte = d.stepSecondsPerByte(behind) / float64(bundlesPerSlot)
		sample.IsCostStable = d.bundleSizer.IsCostStable()
	}
	scaler.RecordSample(sample)

	// Records are waiting, but the calls are so slow that none has finished and been measured. Double the slots.
	if isStarved := behind && scaler.workSinceSample.BundleCount == 0; d.isUnordered() && isStarved && !isInOutage {
		scaler.RaiseWantedSlots(2 * slots)
	}

	scaler.workSinceSample = autotune.WorkMetrics{}
	scaler.sampledAt = now
	scaler.arrivedBytesAtSample = arrived
	if scaler.WantedSlots() == before {
		return false
	}

	scaler.lastChange = &pb.SlotChange{
		Time:      timestamppb.New(now),
		FromSlots: uint32(before),
		ToSlots:   uint32(scaler.WantedSlots()),
		Reason:    slotChangeReasons[scaler.LastScaleReason()],
	}
	return true
}

var slotChangeReasons = map[autotune.ScaleReason]pb.SlotChangeReason{
	autotune.ScaleForInputRate:  pb.SlotChangeReason_SLOT_CHANGE_REASON_INPUT_RATE,
	autotune.ScaleForBacklog:    pb.SlotChangeReason_SLOT_CHANGE_REASON_BACKLOG,
	autotune.ScaleForNoSpeedup:  pb.SlotChangeReason_SLOT_CHANGE_REASON_NO_SPEEDUP,
	autotune.ScaleForSpareSlots: pb.SlotChangeReason_SLOT_CHANGE_REASON_SPARE,
}

// stepSecondsPerByte returns the time that the steps take per byte, in seconds. A backlog makes bundles larger and
// cheaper, unless the job specifies their size.
func (d *driver) stepSecondsPerByte(behind bool) float64 {
	measured := d.bundleSizer.CostPerByte(behind)
	if d.batching.RecordsPerBatch == 0 || measured == 0 {
		return measured
	}
	return d.averageBundle.seconds / d.averageBundle.bytes
}

// recordBundleWork records the size of a finished bundle and the time that the steps took for it.
func (s *slotScaler) recordBundleWork(bytes int64, took time.Duration) {
	s.workSinceSample.Add(autotune.WorkMetrics{BundleCount: 1, ProcessedBytes: bytes, StepTime: took})
}

// recordEpochTime records how long an epoch took. It is called right after the epoch's commit.
func (s *slotScaler) recordEpochTime(began, commitBegan time.Time) {
	s.workSinceSample.Add(autotune.WorkMetrics{DriverTime: commitBegan.Sub(began), SinkTime: time.Since(commitBegan)})
}

// bottleneck returns which part of the stream is currently its bottleneck.
func (d *driver) bottleneck() pb.StreamLimit {
	if d.isWaitingOnOutage() {
		return pb.StreamLimit_STREAM_LIMIT_STEPS
	}
	switch d.slotScaler.Bottleneck() {
	case autotune.BottleneckSource:
		return pb.StreamLimit_STREAM_LIMIT_SOURCE
	case autotune.BottleneckSink:
		return pb.StreamLimit_STREAM_LIMIT_SINK
	case autotune.BottleneckDriver:
		return pb.StreamLimit_STREAM_LIMIT_DRIVER
	}
	return pb.StreamLimit_STREAM_LIMIT_STEPS
}
