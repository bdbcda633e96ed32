package coordinator

import (
	"bytes"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// The fixture's snapshot contains the request ID of a removed job. It was stored without a hash of the request, so any
// submission under that ID counts as a resend until the ID expires.
func TestUpgrade_RequestIDWithoutHashCountsAsResend(t *testing.T) {
	const folder, removedJob = "../internal/tests/e2e/testdata/v0.1.0/snapshot/store/", "5fdto-2"
	writtenAt := time.Date(2027, time.January, 2, 20, 40, 0, 0, time.UTC)
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(writtenAt))
		s := store.NewMemory()
		for _, file := range must.Get(os.ReadDir(folder + "log")) {
			name := "log/" + file.Name()
			must.OK(t, s.Create(t.Context(), name, bytes.NewReader(must.Get(os.ReadFile(folder+name)))))
		}
		w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
		defer w.close()
		time.Sleep(time.Minute) // long enough to replace the leader that wrote the fixture

		for _, record := range []string{"a", "not the original record"} {
			request := &pb.SubmitJobRequest{}
			text := `{"user": "anna", "request_id": "request-1", "spec": {"source": {"records": ["` + record + `"]}, "stages": [{"command": "cat"}]}}`
			must.OK(t, protojson.Unmarshal([]byte(text), request))
			got, err := pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, request)
			must.OK(t, err)
			if !got.GetForgotten() || got.GetJob().GetId() != removedJob {
				t.Errorf("a resend with the record %q returned %v, want the removed job %s", record, got, removedJob)
			}
		}
	})
}
