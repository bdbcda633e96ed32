package sim

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In a shuffle, each batch derives its own range of keys from the outputs that it reads. If two batches of a stage saw
// different outputs, their ranges could overlap or leave a gap, which would duplicate or lose rows. This file checks
// that they all see the same outputs.

// recordKeyBoundsHash records a hash of the sizes of the outputs that an attempt reads by key. The hash stands for the
// batch's key bounds, which a real worker computes from the indexes of these outputs.
func (ck *checker) recordKeyBoundsHash(a *attempt, outputs []*workpb.Output) {
	if ck.keyBoundsHashByAttempt == nil {
		ck.keyBoundsHashByAttempt = map[uint64]uint64{}
	}
	for _, o := range outputs {
		ck.keyBoundsHashByAttempt[a.attemptID()] = hashUint64s(
			ck.keyBoundsHashByAttempt[a.attemptID()], uint64(o.Bytes), uint64(o.BatchCount))
	}
}

// checkKeyBoundsAgree checks that all accepted attempts of a finished stage have computed their key bounds from the
// same outputs. The bounds would differ if the outputs were merged between two attempts.
func (ck *checker) checkKeyBoundsAgree(t *stageModel, r model.Range) {
	winners := t.outputsInRange(0, t.positionCount)
	for _, p := range winners {
		if ck.keyBoundsHashByAttempt[p.AttemptID] != ck.keyBoundsHashByAttempt[winners[0].AttemptID] {
			ck.reportViolation("the batches of stage %d of job %d computed their bounds from different outputs", r.Stage, r.Job)
		}
	}
}
