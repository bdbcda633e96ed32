package sim

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// crashed records that a worker's attempts have ended in a crash. In a world without faults, the leader always
// learns of the crash, so these attempts can't justify a job's failure. In other worlds, the leader may count the
// attempts as lost.
func (b *checker) crashed(k *worker) {
	for _, a := range k.attempts {
		if b.w.params.faultless && a.run.class == model.ClassExpired {
			a.run.class = model.ClassCrashed
		}
	}
}

// checkCrash checks that a worker's crash is blamed only on a job that can crash workers.
func (b *checker) checkCrash(id model.JobID, f *facts.RangeCrashed) {
	if !f.WasIsolated {
		return
	}
	j := b.jobs[id]
	j.crashes++
	if b.w.params.faultless && !j.def.kills() && !j.def.fixed {
		b.fail("a crash counts against job %d, which has no record that causes one", id)
	}
}
