package sim

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// When a worker crashes, any of its attempts may be the cause. The ledger must blame a job only for a crash during
// which the job's batch ran in isolation, so that innocent jobs lose no attempts. This file checks that rule.

// recordWorkerCrash records that a worker's attempts have ended in a crash. In a world without faults, the leader
// always learns of the crash, so these attempts can't justify a job's failure. In other worlds, the leader may count
// the attempts as lost.
func (ck *checker) recordWorkerCrash(k *worker) {
	for _, a := range k.attempts {
		if ck.w.params.hasOnlyDataFaults && a.checkerRecord.outcomeClass == model.ClassExpired {
			a.checkerRecord.outcomeClass = model.ClassCrashed
		}
	}
}

// checkCrashBlame checks that a worker's crash is blamed only on a job that can crash workers.
func (ck *checker) checkCrashBlame(id model.JobID, f *facts.RangeCrashed) {
	if !f.WasIsolated {
		return
	}
	j := ck.jobs[id]
	j.blamedCrashCount++
	if ck.w.params.hasOnlyDataFaults && !j.def.hasWorkerKillingRecord() && !j.def.areFailuresFixed {
		ck.reportViolation("a crash counts against job %d, which has no record that causes one", id)
	}
}
