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
func (w *world) submitWithID(key, requestID, token string) (*pb.SubmitJobResponse, error) {
	job := spec(program(token))
	for i := range 20 { // the client encodes them in a random order
		job.Stages[0].CommandOptions.Env[fmt.Sprint("V", i)] = "x"
	}
	return w.client.Ensure(w.ctx, job, key, func(r *pb.SubmitJobRequest) { r.RequestId = requestID })
}

// wantOnlyResend checks that a request ID accepts its original variable, and refuses the other one.
func (w *world) wantOnlyResend(key, requestID, original, other string) {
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
	inWorld(t, Config{}, func(w *world) {
		id := w.cancelled(must.Get(w.submitWithID("", "r", "old")).Job)
		w.wantOnlyResend("", "r", "old", "new")

		// The Python package continues a job by using its request ID as a key.
		if response := must.Get(w.submitWithID("r", "r2", "new")); response.GetRetry().GetJob().GetId() != id {
			t.Fatalf("the key gives %v, want a retry", response)
		}
		w.wantOnlyResend("", "r", "old", "new")
		w.wantOnlyResend("r", "r2", "new", "old")

		w.complete(id)
		must.OK(w, w.client.Remove(w.ctx, id))
		w.wantOnlyResend("", "r", "old", "new")
	})
}

func TestRequestID_OfKeyedJobOutlastsRetries(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		job := must.Get(w.submitWithID("k", "r", "old")).Job
		retry := &pb.RetryJobRequest{Id: w.cancelled(job), RequestId: "r2", Env: map[string]string{"TOKEN": "new"}}
		must.Get(w.client.RetryWith(w.ctx, retry))
		w.cancelled(job)
		w.wantOnlyResend("k", "r", "old", "new")

		must.Get(w.client.RetryWith(w.ctx, retry))
		retry.Env["TOKEN"] = "third"
		_, err := w.client.RetryWith(w.ctx, retry)
		w.wantError("another retry", err, api.Invalid)
	})
}
