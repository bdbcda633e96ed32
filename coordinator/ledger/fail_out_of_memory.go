package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
)

// A batch that runs out of memory is first split, and then retried with a whole worker. If that fails too, a retry on
// a worker of the same size is futile, so the batch waits for a clearly larger one, however busy that worker is.

// largerMemoryFactor is how much more memory makes a worker clearly larger. Identical machines report slightly
// different sizes, because a worker's default limit depends on the memory that was free when it started.
const largerMemoryFactor = 1.5

// wholeWorkerMemoryBytes returns the memory that a batch can use if it has all of a worker's slots, except those of
// stream drivers.
func (l *Ledger) wholeWorkerMemoryBytes(batch *batch, worker *workers.Worker) int64 {
	usable := resources.UsableMemory(worker.MemoryBytes, batch.stage.job.Settings.Limits)
	bytesPerSlot := usable / int64(max(worker.Slots, 1))
	return bytesPerSlot * int64(l.nonDriverSlots(worker))
}

// exhaustedWholeWorkerBytes returns the memory that a failed batch has run out of although it had all of its worker's
// slots. It returns 0 for any other failure.
func (l *Ledger) exhaustedWholeWorkerBytes(batch *batch, worker *workers.Worker, class model.OutcomeClass) int64 {
	if class != model.ClassKilledMemory || batch.kind != model.KindProcess || !batch.failure().NeedsAllSlots {
		return 0
	}
	return l.wholeWorkerMemoryBytes(batch, worker)
}

// hasClearlyMoreMemory reports whether a worker offers a batch clearly more memory than the batch has run out of.
func (l *Ledger) hasClearlyMoreMemory(batch *batch, worker *workers.Worker) bool {
	return float64(l.wholeWorkerMemoryBytes(batch, worker)) >= largerMemoryFactor*float64(batch.failure().InsufficientMemoryBytes)
}

// awaitsLargerWorker reports whether a batch has run out of a whole worker's memory, and a clearly larger worker could
// run it. A stream never waits like this, because it produces no results in the meantime.
func (l *Ledger) awaitsLargerWorker(batch *batch) bool {
	if batch.failure().InsufficientMemoryBytes == 0 || batch.kind != model.KindProcess || batch.stage.isUnbounded() {
		return false
	}
	return l.hasEligibleWorker(batch, func(worker *workers.Worker) bool {
		return l.hasClearlyMoreMemory(batch, worker) && !worker.IsDiskFull && l.checkWorkerTimeLeft(batch, worker).Kind == placement.OK
	})
}
