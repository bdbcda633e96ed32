package state

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// A worker that missed its acknowledgement must not delete an output that a failed retry restores.
func TestRetryKeepsEarlierResults(t *testing.T) {
	const object = "result"
	stageWith := func(object string) *Stage {
		g := &Stage{Width: 1}
		g.Done.Put(0, 1, &pb.Output{Object: object})
		return g
	}
	s := New()
	s.jobs[1] = &Job{ID: 1, Stages: []*Stage{{Width: 1}}}
	r := plan.Range{Job: 1, To: 1}
	if s.Holds(r, object) {
		t.Error("Holds is true for a range that was never done")
	}
	s.jobs[1].Before = &Before{Stages: []*Stage{stageWith(object)}}
	if !s.Holds(r, object) || s.Holds(r, "other") || s.Holds(r, "") {
		t.Error("Holds must be true only for the result from before the retry")
	}
}
