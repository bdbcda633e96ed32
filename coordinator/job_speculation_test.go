package coordinator

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestSpeculate_WarnsWhileOnlyOneWorkerCanRunJob(t *testing.T) {
	for _, speculate := range []*bool{nil, new(false), new(true)} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			f := w.attach("w1", 2)
			id := w.submitKept("", func(s *pb.JobSpec) { s.Speculate = speculate }).GetId()
			f.sendCredit(2)
			f.reportPlan(newPlan(2))
			f.nextGrant()
			warns := func() bool {
				job, err := w.client.Get(w.ctx, id)
				must.OK(w, err)
				return note.SpeculationNeedsWorker.FindIn(job.GetNotes()) != nil
			}

			if want := speculate != nil && *speculate; warns() != want {
				t.Errorf("with one worker, the warning is shown: %t, want %t", !want, want)
			}
			w.attach("w2", 1)
			if warns() {
				t.Error("the warning remains although a second worker has attached")
			}
		})
	}
}
