package coordinator

import (
	"fmt"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
)

// submitWithID submits a program whose variable TOKEN has the given value.
func (w *testCoordinator) submitWithID(key, requestID, token string) (*pb.SubmitJobResponse, error) {
	job := newSpec(withTokenProgram(token))
	for i := range 20 { // the client encodes them in a random order
		job.Stages[0].CommandOptions.Env[fmt.Sprint("V", i)] = "x"
	}
	return w.client.Ensure(w.ctx, job, key, func(r *pb.SubmitJobRequest) { r.RequestId = requestID })
}

// wantOnlyResendAccepted checks that a request ID accepts its original variable, and refuses the other one.
func (w *testCoordinator) wantOnlyResendAccepted(key, requestID, original, other string) {
	w.Helper()
	if response, err := w.submitWithID(key, requestID, original); !response.GetExisted() || response.GetRetry() != nil {
		w.Errorf("a resend gives %v, %v", response, err)
	}
	_, err := w.submitWithID(key, requestID, other)
	if !note.RequestIDReused.Is(w.wantError("another job", err, api.Invalid).Note) {
		w.Errorf("the refusal is %v", err)
	}
}

func TestRequestID_RefusesDifferentJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.cancelJob(must.Get(w.submitWithID("", "r", "old")).Job)
		w.wantOnlyResendAccepted("", "r", "old", "new")

		// The Python package continues a job by using its request ID as a key.
		if response := must.Get(w.submitWithID("r", "r2", "new")); response.GetRetry().GetJob().GetId() != id {
			t.Fatalf("the key gives %v, want a retry", response)
		}
		w.wantOnlyResendAccepted("", "r", "old", "new")
		w.wantOnlyResendAccepted("r", "r2", "new", "old")

		w.runJobToEnd(id)
		must.OK(w, w.client.Remove(w.ctx, id))
		w.wantOnlyResendAccepted("", "r", "old", "new")
	})
}

func TestRequestID_ResendIsStillRecognizedAfterJobRetry(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job := must.Get(w.submitWithID("k", "r", "old")).Job
		retry := &pb.RetryJobRequest{Id: w.cancelJob(job), RequestId: "r2", Env: map[string]string{"TOKEN": "new"}}
		must.Get(w.client.RetryWith(w.ctx, retry))
		w.cancelJob(job)
		w.wantOnlyResendAccepted("k", "r", "old", "new")

		must.Get(w.client.RetryWith(w.ctx, retry))
		retry.Env["TOKEN"] = "third"
		_, err := w.client.RetryWith(w.ctx, retry)
		w.wantError("another retry", err, api.Invalid)
	})
}
