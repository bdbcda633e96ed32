package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Each stage measures how fast workers process its input. The resulting estimates determine the size of new batches,
// which batches may be queued at a busy worker, and which running batches count as stragglers.

// speedEstimate is the speed of workers in a stage, in positions per second. It excludes the time spent waiting for a
// network link. It is 0 while unknown.
type speedEstimate struct {
	meanPositionsPerSecond    float64
	networkSecondsPerPosition float64 // additional seconds per position spent on a network link
	byWorker                  map[model.WorkerID]float64
}

// speedSmoothingWeight is the weight of a new measurement in the moving average of a speed.
const speedSmoothingWeight = 0.3

// recordMeasurement updates the moving averages of the stage and the worker with a finished batch.
func (e *speedEstimate) recordMeasurement(worker *workers.Worker, positions model.Position, computeTime, networkWait model.Duration) {
	const minSeconds = 1e-6 // avoids dividing by zero
	measured := float64(positions) / max(computeTime.Seconds(), minSeconds)
	networkSeconds := networkWait.Seconds() / float64(max(positions, 1))

	if e.byWorker == nil { // the first measurement
		e.byWorker = map[model.WorkerID]float64{}
		e.networkSecondsPerPosition = networkSeconds
	}
	e.networkSecondsPerPosition += speedSmoothingWeight * (networkSeconds - e.networkSecondsPerPosition)

	smooth := func(old float64) float64 {
		if old == 0 {
			return measured
		}
		return old + speedSmoothingWeight*(measured-old)
	}
	e.meanPositionsPerSecond = smooth(e.meanPositionsPerSecond)
	e.byWorker[worker.ID] = smooth(e.byWorker[worker.ID])
	worker.RelativeSpeed += speedSmoothingWeight * (measured/e.meanPositionsPerSecond - worker.RelativeSpeed)
}

// setInitialEstimate estimates the speed from a previous leader's totals or a running batch's progress.
func (e *speedEstimate) setInitialEstimate(positions float64, took time.Duration) {
	if positions > 0 && took > 0 {
		e.meanPositionsPerSecond = positions / took.Seconds()
	}
}

// seedSpeedFromProgress guesses a stage's speed from a running batch, if there is no measurement yet.
func (l *Ledger) seedSpeedFromProgress(lease *lease) {
	batch := lease.batch
	if batch.kind != model.KindProcess || batch.stage.speed.meanPositionsPerSecond > 0 {
		return
	}
	bytesRead, totalBytes := lease.lastProgress.GetBytes(), l.inputBytes(batch)
	if bytesRead < totalBytes {
		positionsRead := float64(batch.to-batch.from) * float64(bytesRead) / float64(totalBytes)
		batch.stage.speed.setInitialEstimate(positionsRead, lease.ageAtLastProgress)
	}
}

// forWorker returns a worker's speed in the stage. If the worker has no measurement yet, it returns the stage's mean
// speed, scaled by the worker's relative speed.
func (e *speedEstimate) forWorker(worker *workers.Worker) float64 {
	if own := e.byWorker[worker.ID]; own > 0 {
		return own
	}
	return e.meanPositionsPerSecond * worker.RelativeSpeed
}

// forWorkerIncludingNetwork returns a worker's speed, including the time spent on a network link.
func (e *speedEstimate) forWorkerIncludingNetwork(worker *workers.Worker) float64 {
	own := e.forWorker(worker)
	return own / (1 + own*e.networkSecondsPerPosition)
}

// estimatedDuration returns the batch's expected duration on a worker, or 0 if it is unknown.
func (b *batch) estimatedDuration(worker *workers.Worker) model.Duration {
	return b.durationAtSpeed(b.stage.speed.forWorkerIncludingNetwork(worker))
}

// estimatedComputeTime is like estimatedDuration, but excludes the time spent waiting for a network link.
func (b *batch) estimatedComputeTime(worker *workers.Worker) model.Duration {
	return b.durationAtSpeed(b.stage.speed.forWorker(worker))
}

// durationAtSpeed returns the batch's duration at a speed, up to an hour, or 0 if it is unknown.
func (b *batch) durationAtSpeed(speed float64) model.Duration {
	// The speed applies only to the stage's normal batches, not to executors or to searches for a bad record.
	if speed == 0 || b.kind != b.stage.batchKind() {
		return 0
	}
	const maxSeconds = 3600
	seconds := min(float64(b.to-b.from)/speed, maxSeconds)
	return model.Duration(seconds * float64(time.Second))
}
