package sim

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// This file simulates a stream's driver, which is the lease that reads the source and commits the results. The driver
// groups records into bundles and passes them through the real queue and watermark tracker. At each tick, it:
//
//  1. updates its set of executors, which are the extra slots that the real ledger leases to it;
//  2. commits the finished bundles in order, and closes the windows between them;
//  3. polls the source, and assigns the new bundles to the executors.
//
// An executor's result may get lost, arrive twice, arrive late, or reach a later driver. The simulated driver has no
// state, so it continues from the sink's committed offsets without a replay.

const (
	// driverPollInterval is the interval at which a driver polls its source.
	driverPollInterval = 100 * time.Millisecond
	// expectedBundleDuration is how long an executor is expected to take for a bundle. executorTimeout is how long a
	// driver waits before it gives up on an executor.
	expectedBundleDuration, executorTimeout = 100 * time.Millisecond, 2 * time.Second
)

// streamPartitions are the names of a stream's partitions.
var streamPartitions = [...]string{"a", "b"}

// recordArrivalTime returns the time at which a record reaches its partition. This is also the record's event time, so
// no record is late. After every five records, a partition pauses for long enough to count as idle.
func recordArrivalTime(partition, record int) simTime {
	return simTime(record)*150*time.Millisecond + simTime(record/5*(2+partition))*time.Second
}

// toWallTime converts a simulated time to the time.Time that the stream's queue and watermark tracker use.
func toWallTime(m simTime) time.Time { return time.Unix(0, int64(m)) }

// recordBundle is a run of consecutive records of one partition.
type recordBundle struct{ partition, from, to int }

// bundleResult is the result of one run of a bundle. Two real runs of a bundle may give different results. To model
// this, the simulation compares results by their addresses.
type bundleResult struct {
	recordBundle
	bundleName        queue.EntryID
	droppedLateRecord bool // the run has dropped a record as late
}

// queuedBundle is a bundle in a queue.
type queuedBundle struct {
	recordBundle
	result *bundleResult
}

// streamDriver is a stream's driver in one process of a worker.
type streamDriver struct {
	worker           *worker
	workerGeneration int // the incarnation of the worker's process
	sink             *streamSink
	lease            *attempt // the driver's latest lease
	bundleQueue      *queue.Queue[queuedBundle]
	watermarkClock   *watermark.Tracker
	nextReadOffsets  [len(streamPartitions)]int
	wantedSlots      uint32
	executors        []streamExecutor // its executors, not counting its own slot

	sourceRespondedAt simTime // when the source last responded
	sourceSilentUntil simTime
}

// streamExecutor is a connected executor lease.
type streamExecutor struct {
	id     queue.ExecutorID
	worker *worker
	lease  *attempt
}

// runStreamDriver runs a driver for a lease of a serial stage. If this worker's driver had the previous lease, that
// driver continues. Otherwise a new driver starts, and fences off the earlier drivers.
func (k *worker) runStreamDriver(a *attempt) {
	sink := &a.def.sink
	driver := sink.currentDriver
	continues := driver != nil && driver.worker == k && driver.lease.Range.To == a.Range.From
	if !continues || driver.lease.checkerRecord.outcomeClass != model.ClassDone || driver.workerGeneration != k.generation {
		driver = &streamDriver{
			worker:           k,
			workerGeneration: k.generation,
			sink:             sink,
			bundleQueue:      queue.New[queuedBundle](fmt.Sprint(a.Fence)),
			watermarkClock:   watermark.NewTracker(time.Millisecond, time.Second),
			nextReadOffsets:  sink.committedOffsets,
		}
		driver.bundleQueue.Speculate = a.def.settings.GetSpeculate()
		driver.bundleQueue.AddExecutor(true)
		sink.switchDriver(driver)
	}

	driver.lease = a
	a.driver = driver
	driver.tick(a)
}

// status returns a driver's report. The driver may be nil.
func (d *streamDriver) status() *pb.StreamStatus {
	if d == nil {
		return nil
	}
	return &pb.StreamStatus{WantedSlots: d.wantedSlots}
}

// tick does the driver's periodic work, until the driver's lease ends or the sink fences the driver off.
func (d *streamDriver) tick(a *attempt) {
	k := d.worker
	w := d.worker.w
	if d.sink.currentDriver != d || !slices.Contains(k.attempts, a) {
		return
	}
	if d.wantedSlots == 0 || w.chance(0.03) {
		d.wantedSlots = uint32(w.randInt(1, 6))
		k.scheduleInProcess(0, func() { k.stepSession(session.UrgentProgressMade{}) })
	}

	d.syncExecutors()
	d.commitFinishedBundles()
	d.pollSource()
	k.scheduleInProcess(driverPollInterval, func() { d.tick(a) })
}

// syncExecutors adds the job's running executors to the queue, and removes the executors that have ended.
func (d *streamDriver) syncExecutors() {
	for _, x := range d.executors {
		if !slices.Contains(x.worker.attempts, x.lease) {
			d.bundleQueue.RemoveExecutor(x.id)
		}
	}

	for _, k := range d.worker.w.workers {
		for _, a := range k.attempts {
			ours := a.Kind == model.KindExecute && a.def == d.lease.def
			if ours && !slices.ContainsFunc(d.executors, func(x streamExecutor) bool { return x.lease == a }) {
				d.executors = append(d.executors, streamExecutor{d.bundleQueue.AddExecutor(false), k, a})
			}
		}
	}
}

// commitFinishedBundles commits the bundles at the front of the queue that have their results.
func (d *streamDriver) commitFinishedBundles() {
	ck := d.worker.w.checker
	for e := d.bundleQueue.PopReady(); e != nil; e = d.bundleQueue.PopReady() {
		if e.IsWindowClose {
			ck.checkWindowClose(d.sink, e.WindowBound)
			continue
		}
		s := e.Value.recordBundle
		ck.checkBundleCommit(d.sink, e.ID, e.Value.result)
		d.watermarkClock.RecordEventTime(streamPartitions[s.partition],
			watermark.FromTime(toWallTime(recordArrivalTime(s.partition, s.to-1))))
	}
}

// pollSource polls the source, which sometimes doesn't respond. It then cuts the new records into bundles, and closes
// the finished windows.
func (d *streamDriver) pollSource() {
	w := d.worker.w
	if w.chance(0.02) {
		d.sourceSilentUntil = w.now + w.randDuration(0, 4*time.Second)
	}
	if w.now >= d.sourceSilentUntil {
		d.sourceRespondedAt = w.now
	}

	// Read each partition until it is exhausted or the queue is full. An exhausted partition is quiet since its last
	// record, whereas the zero time marks one that still has records.
	quiet := map[string]time.Time{}
	for i, name := range streamPartitions {
		waits := func() bool { return recordArrivalTime(i, d.nextReadOffsets[i]) <= d.sourceRespondedAt }
		for d.assignBundles(); waits() && d.bundleQueue.HasCapacity(toWallTime(w.now)); d.assignBundles() {
			from := d.nextReadOffsets[i]
			for most := from + w.randInt(1, 6); waits() && d.nextReadOffsets[i] < most; {
				d.nextReadOffsets[i]++
			}
			d.bundleQueue.AddBundle(queuedBundle{recordBundle: recordBundle{i, from, d.nextReadOffsets[i]}}, 1, expectedBundleDuration)
		}
		quiet[name] = time.Time{}
		if !waits() {
			quiet[name] = toWallTime(recordArrivalTime(i, d.nextReadOffsets[i]-1))
		}
	}

	d.watermarkClock.UpdateIdleFragments(quiet, toWallTime(d.sourceRespondedAt))
	if mark, _ := d.watermarkClock.Advance(); mark > d.bundleQueue.MaxCloseBound() {
		d.bundleQueue.AddWindowClose(queuedBundle{}, mark)
	}
}

// assignBundles sends the waiting bundles to executors.
func (d *streamDriver) assignBundles() {
	w := d.worker.w
	for _, order := range d.bundleQueue.AssignBundles(toWallTime(w.now)) {
		e := order.Bundle
		s := order.Bundle.Value.recordBundle
		got := &bundleResult{
			recordBundle: s, bundleName: e.ID,
			droppedLateRecord: watermark.FromTime(toWallTime(recordArrivalTime(s.partition, s.from))) < e.WindowBound,
		}
		w.checker.checkBundleNotRunTwice(d, e.ID)
		if i := slices.IndexFunc(d.executors, func(x streamExecutor) bool { return x.id == order.Executor }); i >= 0 {
			d.runOnExecutor(d.executors[i], got)
		} else {
			d.worker.scheduleInProcess(w.randDuration(0, 2*expectedBundleDuration), func() { d.receiveResult(order.Executor, got) })
		}
	}
}

// runOnExecutor runs a bundle on an executor lease. The result goes to whichever driver the job has when the result
// arrives.
func (d *streamDriver) runOnExecutor(x streamExecutor, got *bundleResult) {
	w := d.worker.w
	w.recordEvent("remote bundle")

	// The result usually arrives once, but may be lost or duplicated.
	for range randElement(w, []int{0, 1, 1, 1, 1, 1, 1, 2}) {
		x.worker.scheduleInProcess(w.randDuration(0, randElement(w, []simTime{
			expectedBundleDuration, 3 * expectedBundleDuration, 2 * executorTimeout,
		})), func() {
			to := d.sink.currentDriver
			w.scheduleAfter(0, func() { to.worker.runInGeneration(to.workerGeneration, func() { to.receiveResult(x.id, new(*got)) }) })
		})
	}
	d.worker.scheduleInProcess(executorTimeout, func() {
		delete(d.sink.runningBundles, got.bundleName)
		d.bundleQueue.ReleaseBundle(x.id, got.bundleName)
	})
}

// receiveResult passes a result to the queue.
func (d *streamDriver) receiveResult(from queue.ExecutorID, got *bundleResult) {
	if d.sink.firstResultByBundle[got.bundleName] == nil {
		d.sink.firstResultByBundle[got.bundleName] = got
	}
	if e := d.bundleQueue.RecordResult(from, got.bundleName, 1); e != nil {
		e.Value.result = got
	}
}

// drawExecutorOutcome returns the outcome of an executor lease.
func (k *worker) drawExecutorOutcome() *workpb.Outcome {
	if k.failsAllAttempts || k.w.chance(0.1) {
		return failedOutcome(randElement(k.w, []model.OutcomeClass{
			model.ClassRetryable, model.ClassFatal, model.ClassIneligible, model.ClassKilledMemory,
		}), "the executor broke")
	}
	return &workpb.Outcome{Class: model.ClassDone}
}
