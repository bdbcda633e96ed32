package bottleneck

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// WaitReason is the reason why a stage doesn't run more batches.
type WaitReason uint8

// The reasons why a stage may wait.
const (
	NotWaiting              WaitReason = iota // it has its share of the slots, or it is paused
	WaitForSlot                               // it has no slot at all
	WaitForOtherJobs                          // like WaitForSlot, behind jobs that a higher priority would pass
	WaitForConcurrencyLimit                   // it is at its concurrency limit, and slots are free
	WaitForRateLimit                          // it has all the slots that its rate needs
	WaitForDelay                              // its next batch is not due yet
	WaitForReader                             // too much of its result is unread
	WaitForBackoff                            // failed batches wait for their retry
	WaitForDiskSpace                          // a disk is full
	WaitForLastBatches                        // all remaining batches are running
	numWaitReasons
)

// StageMetrics measures one stage of a job. Each measurement takes constant time.
//
// It keeps two kinds of time. SetWaitState attributes the stage's wall-clock time to the reasons for which it waited.
// The Record methods sum the time of attempts, which grows faster than the clock if batches run in parallel.
type StageMetrics struct {
	Plan           *workpb.Plan
	StageNumber    int              // the stage's number in Plan, from 1; 0 unless it processes records
	Layout         *batching.Layout // nil unless the stage reads the source or a table
	Limits         *pb.StepLimits
	Delay          time.Duration // the least time between two batches, or 0
	AvailableSlots int           // the number of batches that could run at once

	waitReason         WaitReason
	runningBatches     int
	waitStateChangedAt model.Time // when waitReason and runningBatches last changed
	timeLostByReason   [numWaitReasons]time.Duration
	activeTime         time.Duration // how long at least one batch was running
	wallTime           time.Duration // how long a batch was running or the stage was waiting

	finishedBatchTotals batchTotals
	totalsByWorker      map[model.WorkerID]*workerTotals
	longestBatch        BatchSample

	attemptTime   time.Duration    // the total time of all attempts
	rateLimitWait time.Duration    // the part of attemptTime spent waiting for a rate limit
	retryTime     time.Duration    // the part of attemptTime spent on failures and retries
	networkWaits  NetworkWaitTimes // the part of attemptTime spent waiting for the network

	shuffleFetchWait       time.Duration            // how long successful batches have waited for other workers' outputs
	shuffleFetchWaitByHost map[string]time.Duration // the part of it in which each host was the reader or the shuffle server

	diskFullTime      time.Duration // the part of attemptTime spent in attempts that hit a full disk
	lastDiskFullError string        // the error of the last attempt that hit a full disk
}

// BatchSample is a running or a successful attempt.
type BatchSample struct {
	Number          uint32
	Worker          model.WorkerID
	From, To        model.Position
	Slots           int
	Records         int64
	WorkTime        time.Duration // excludes the time spent waiting for the network
	NetworkWaitTime time.Duration
	IsRunning       bool
	// InputName is the name of the batch's input, if the worker has reported it.
	InputName string
	// SlowCallRecordName names the record that a slow call is processing. It is empty if no call is slow.
	SlowCallRecordName string
}

// batchTotals is a sum over successful batches.
type batchTotals struct {
	batches, positions, records int64
	elapsed                     time.Duration
}

func (b BatchSample) workTimeTotals() batchTotals {
	return batchTotals{batches: 1, positions: int64(b.To - b.From), records: b.Records, elapsed: b.WorkTime}
}

func (b BatchSample) networkWaitTotals() batchTotals {
	return batchTotals{batches: 1, positions: int64(b.To - b.From), records: b.Records, elapsed: b.NetworkWaitTime}
}

func (t batchTotals) plus(u batchTotals) batchTotals {
	t.batches += u.batches
	t.positions += u.positions
	t.records += u.records
	t.elapsed += u.elapsed
	return t
}

func (t batchTotals) minus(u batchTotals) batchTotals {
	return t.plus(batchTotals{batches: -u.batches, positions: -u.positions, records: -u.records, elapsed: -u.elapsed})
}

// positionsPerSecond returns how many positions one slot processes per second.
func (t batchTotals) positionsPerSecond() float64 {
	return float64(t.positions) / max(t.elapsed, 1).Seconds()
}

func (t batchTotals) meanBatchTime() time.Duration {
	return t.elapsed / time.Duration(max(t.batches, 1))
}

// workerTotals is the sum over one worker's batches. It keeps the longest batch separate, so that one slow record
// doesn't make the worker look slow.
type workerTotals struct {
	longestBatch, otherBatches batchTotals
	networkWaitTotals          batchTotals // all batches, counting only their network wait
}

// SetWaitState records a change in the stage's state. From now on, the stage waits for the given reason, and has the
// given number of running batches.
func (s *StageMetrics) SetWaitState(now model.Time, wait WaitReason, running int) {
	elapsed := now.Sub(s.waitStateChangedAt)
	if s.runningBatches > 0 {
		s.activeTime += elapsed
	}
	if s.runningBatches > 0 || s.waitReason != NotWaiting {
		s.wallTime += elapsed
	}

	// During these waits, other batches may keep running. Count only the share of the slots that were idle.
	if s.waitReason == WaitForLastBatches || s.waitReason == WaitForBackoff || s.waitReason == WaitForDiskSpace {
		busyShare := float64(s.runningBatches) / float64(max(s.AvailableSlots, s.runningBatches, 1))
		elapsed = scaleDuration(elapsed, 1-busyShare)
	}
	s.timeLostByReason[s.waitReason] += elapsed

	s.waitStateChangedAt = now
	s.waitReason = wait
	s.runningBatches = running
}

// RecordOutcomeTimes adds the times from an attempt's outcome. It is for attempts that did not fail as a whole,
// although some of their calls may have failed.
func (s *StageMetrics) RecordOutcomeTimes(o *workpb.Outcome) {
	s.attemptTime += o.Elapsed.AsDuration()
	s.rateLimitWait += o.RateWait.AsDuration()
	s.networkWaits.Add(o.NetworkWait)
	s.retryTime += o.RetryTime.AsDuration()
}

// RecordShuffleFetch adds the time that a successful batch has waited for the outputs of other workers. The arguments
// are the hosts of the batch, and of the shuffle server that it has waited for longest.
func (s *StageMetrics) RecordShuffleFetch(reader, shuffleServer string, wait *workpb.NetworkWait) {
	if s.shuffleFetchWaitByHost == nil {
		s.shuffleFetchWaitByHost = map[string]time.Duration{}
	}
	s.shuffleFetchWait += wait.GetTime().AsDuration()
	s.shuffleFetchWaitByHost[reader] += wait.GetTime().AsDuration()
	if shuffleServer != reader {
		s.shuffleFetchWaitByHost[shuffleServer] += wait.GetShuffleServerTime().AsDuration()
	}
}

// RecordFailedAttempt adds the time of a failed attempt.
func (s *StageMetrics) RecordFailedAttempt(took time.Duration) {
	s.attemptTime += took
	s.retryTime += took
}

// RecordDiskFull adds the time and the error of an attempt that failed because a disk was full.
func (s *StageMetrics) RecordDiskFull(took time.Duration, reason string) {
	s.attemptTime += took
	s.diskFullTime += took
	s.lastDiskFullError = reason
}

// RecordFinishedBatch adds a successful batch.
func (s *StageMetrics) RecordFinishedBatch(b BatchSample) {
	batch := b.workTimeTotals()
	s.finishedBatchTotals = s.finishedBatchTotals.plus(batch)
	if b.WorkTime > s.longestBatch.WorkTime {
		s.longestBatch = b
	}

	worker := s.totalsByWorker[b.Worker]
	if worker == nil {
		if s.totalsByWorker == nil {
			s.totalsByWorker = map[model.WorkerID]*workerTotals{}
		}
		worker = &workerTotals{}
		s.totalsByWorker[b.Worker] = worker
	}

	worker.networkWaitTotals = worker.networkWaitTotals.plus(b.networkWaitTotals())
	if batch.elapsed > worker.longestBatch.elapsed {
		worker.otherBatches = worker.otherBatches.plus(worker.longestBatch)
		worker.longestBatch = batch
	} else {
		worker.otherBatches = worker.otherBatches.plus(batch)
	}
}

func scaleDuration(d time.Duration, by float64) time.Duration { return time.Duration(float64(d) * by) }

// durationShare returns part/whole, capped at 1.
func durationShare(part, whole time.Duration) float64 {
	return min(float64(part)/float64(max(whole, 1)), 1)
}
