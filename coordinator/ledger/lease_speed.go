package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file predicts how long a batch will take, from the same cost model that sizes batches (stage_costs.go). The
// prediction determines which batches may be queued at a busy worker, and which running batches count as stragglers.

// guessSpeed sets the speed before a batch has finished, from a previous leader's totals or a running batch's progress.
func (c *stageCosts) guessSpeed(positions float64, took time.Duration) {
	if positions > 0 && took > 0 {
		c.typical.PositionsPerSecond = positions / took.Seconds()
	}
}

// seedSpeedFromProgress guesses a stage's speed from a running batch, if there is no measurement yet.
func (l *Ledger) seedSpeedFromProgress(lease *lease) {
	batch := lease.batch
	if batch.kind != model.KindProcess || batch.stage.costs.typical.PositionsPerSecond > 0 {
		return
	}
	bytesRead, totalBytes := lease.lastProgress.GetBytes(), l.inputBytes(batch)
	if bytesRead < totalBytes {
		positionsRead := float64(batch.to-batch.from) * float64(bytesRead) / float64(totalBytes)
		batch.stage.costs.guessSpeed(positionsRead, lease.ageAtLastProgress)
	}
}

// speedIncludingNetwork returns a worker's positions per second, including the time spent on a network link.
func (c *stageCosts) speedIncludingNetwork(worker *workers.Worker) float64 {
	own := c.costOnWorker(worker).PositionsPerSecond
	return own / (1 + own*c.networkSecondsPerPosition)
}

// estimatedDuration returns the batch's expected duration on a worker, or 0 if it is unknown.
func (b *batch) estimatedDuration(worker *workers.Worker) model.Duration {
	return b.durationAtSpeed(b.stage.costs.speedIncludingNetwork(worker))
}

// estimatedComputeTime is like estimatedDuration, but excludes the time spent waiting for a network link.
func (b *batch) estimatedComputeTime(worker *workers.Worker) model.Duration {
	return b.durationAtSpeed(b.stage.costs.costOnWorker(worker).PositionsPerSecond)
}

// durationAtSpeed returns the batch's duration at a speed, up to an hour, or 0 if it is unknown.
func (b *batch) durationAtSpeed(speed float64) model.Duration {
	// The speed applies only to the stage's normal batches, not to executors or to searches for a bad record.
	if speed == 0 || b.kind != b.stage.batchKind() {
		return 0
	}
	const maxSeconds = 3600
	seconds := min(b.stage.costs.startSecondsPerBatch+float64(b.to-b.from)/speed, maxSeconds)
	return model.Duration(seconds * float64(time.Second))
}
