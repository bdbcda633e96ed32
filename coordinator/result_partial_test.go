package coordinator

import (
	"io"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
)

func (w *testCoordinator) wantIncomplete(err error, reason string) {
	w.Helper()
	refusal := w.wantError("an incomplete result", err, api.Conflict)
	if !note.ResultIncomplete.Is(refusal.Note) || !strings.Contains(refusal.Message, reason) {
		w.Errorf("got %v, want the reason %q", err, reason)
	}
}

func TestReadResult_NeedsAllowPartialIfInputWasSkipped(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.runJobWithBookmarkChange(w.attach("w1", 1), "").Id
		_, err := w.client.Result(w.ctx, id)
		w.wantIncomplete(err, "because the job has skipped input")

		result := must.Get(w.client.Result(w.ctx, id, api.AllowPartial()))
		defer result.Close()
		if text := must.Get(io.ReadAll(result)); string(text) != "row" {
			t.Errorf("got %q", text)
		}
	})
}

func TestReadResult_ErrorReplacesEndOfStream(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		worker := w.attach("w1", 1)
		id := w.submitReadOnce("").Id
		plan := newPlan(2)
		plan.LeavesInput = true
		worker.sendCredit(3)
		worker.reportPlan(plan)
		worker.completeLease(worker.nextGrant(), "first\n")
		result := must.Get(w.client.Result(w.ctx, id))
		defer result.Close()
		must.Get(result.Read(make([]byte, 1)))

		worker.completeLease(worker.nextGrant(), "second\n")
		w.waitForState(id, pb.JobState_JOB_STATE_PARTIAL)
		_, err := io.ReadAll(result)
		w.wantIncomplete(err, "allow_partial")
	})
}
