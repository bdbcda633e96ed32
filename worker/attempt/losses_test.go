package attempt

import (
	"context"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
)

func TestNotes_BatchFailsIfItAdmitsLoss(t *testing.T) {
	for _, kind := range note.Kinds {
		b := newRunnerFixture(t)
		b.stepsByFunction["f"] = stepFunc(func(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
			for i := range note.MaxAttemptNotes + 1 { // more notes than a batch keeps
				a.EmitNote(note.ChangedOnWrite.New("column", string(rune('A'+i))))
			}
			a.EmitNote(kind.New())
			return nil
		})

		o := b.runLease(newJobContext(functionStep("f")))
		hasFailed := o.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_FATAL && kind.Caused(o.GetFailure())
		if hasFailed != note.ForbidsSuccess(kind.New()) {
			t.Errorf("%s: the batch ended as %v: %v", kind.Name, o.GetClass(), o.GetFailure())
		}
	}
}
