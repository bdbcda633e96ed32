package sim

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// simulateShares draws and runs a world of SetupShares. A job with small batches fills the fleet, and a rival arrives
// whose batches need several cores, memory or a GPU. Shares can't be exact, because a batch has a fixed size, so the
// check allows a job half a batch less on each worker and one more in total. The rival must have at least a third of its
// share in any case.
func (w *workloadWorld) simulateShares() {
	const slotMemoryBytes = 1 << 30
	count, slots := w.randInt(1, 6), w.randInt(2, 8)
	batchSlots := w.randInt(1, slots)
	worker := workers.Hello{Slots: slots, MemoryBytes: int64(slots) * slotMemoryBytes}
	batchesPerWorker := slots / batchSlots

	small := itemJob(endlessRecordCount, w.randDuration(2*time.Second, 10*time.Second)).by("anna", 0)
	rival := itemJob(endlessRecordCount, w.randDuration(2*time.Second, 10*time.Second))
	rival.by(randElement(w.world, []string{"anna", "ben"}), int32(w.randIntOrZero(0.3, 1, 10)))
	switch w.randInt(0, 2) {
	case 0:
		rival.needing(batchSlots, 0)
	case 1:
		rival.lastStage().Steps[0].Needs.MemoryBytes = int64(batchSlots)*slotMemoryBytes - slotMemoryBytes/2
	case 2:
		worker.GPUs = w.randInt(1, 4)
		batchesPerWorker = min(batchesPerWorker, worker.GPUs)
		rival.needing(batchSlots, 1)
	}
	situation := fmt.Sprintf("%d workers with %d slots and %d GPUs; the rival is %s's, has the priority %d, and needs %v",
		count, slots, worker.GPUs, rival.settings.User, rival.settings.Priority, rival.lastStage().Steps[0].Needs)
	w.trace("%s", situation)

	w.addWorkers(count, worker)
	w.submit(small)
	w.runFor(20 * time.Second)
	w.submit(rival)
	w.runFor(time.Minute)
	held := w.measureSlots(2*time.Minute, small, rival)

	total := float64(count * slots)
	rivalShare := float64(count * batchesPerWorker * batchSlots)
	if rival.settings.Priority == 0 {
		rivalShare = min(rivalShare, total/2)
	}
	tolerance := float64(batchSlots) * (float64(count)/2 + 1)
	shares := []float64{total - rivalShare, rivalShare}
	for i, minSlots := range []float64{shares[0] - tolerance, max(rivalShare-tolerance, rivalShare/3)} {
		if held[i] < minSlots {
			w.checker.reportViolation("job %d holds %.1f slots on average, but its share is %.1f: %s", i+1, held[i], shares[i], situation)
		}
	}
}
