package sim

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// noteBounds records a hash of the sizes of the outputs that an attempt reads by key. The hash stands for the
// batch's key bounds, which a real worker computes from the indexes of these outputs.
func (b *checker) noteBounds(a *attempt, outputs []*workpb.Output) {
	if b.bounds == nil {
		b.bounds = map[uint64]uint64{}
	}
	for _, o := range outputs {
		b.bounds[a.attemptID()] = dice(b.bounds[a.attemptID()], uint64(o.Bytes), uint64(o.BatchCount))
	}
}

// checkBounds checks that all accepted attempts of a finished stage have computed their key bounds from the same
// outputs. The bounds would differ if the outputs were merged between two attempts.
func (b *checker) checkBounds(t *stageModel, r model.Range) {
	winners := t.between(0, t.width)
	for _, p := range winners {
		if b.bounds[p.Attempt] != b.bounds[winners[0].Attempt] {
			b.fail("the batches of stage %d of job %d computed their bounds from different outputs", r.Stage, r.Job)
		}
	}
}
