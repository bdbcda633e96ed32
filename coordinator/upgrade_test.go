package coordinator

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// The stores that releases have written contain the request ID of a removed job, with a hash of the request. The ID
// expires after minutes, so the test's clock starts at the time of the recording.
func TestUpgrade_RecognizesStoredRequestID(t *testing.T) {
	const releases = "../internal/tests/e2e/testdata/releases/"
	for _, name := range []string{"log", "snapshot"} {
		fixtures := must.Get(filepath.Glob(releases + "*/" + name))
		if len(fixtures) == 0 {
			t.Fatalf("no release has the fixture %s", name)
		}
		for _, fixture := range fixtures {
			t.Run(strings.TrimPrefix(fixture, releases), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { testStoredRequestID(t, fixture) })
			})
		}
	}
}

func testStoredRequestID(t *testing.T, fixture string) {
	read := func(name string) []byte { return must.Get(os.ReadFile(filepath.Join(fixture, name))) }
	time.Sleep(time.Until(must.Get(time.Parse(time.RFC3339, string(read("recorded-at"))))))
	s := store.NewMemory()
	for _, file := range must.Get(os.ReadDir(fixture + "/store/log")) {
		name := "log/" + file.Name()
		must.OK(t, s.Create(t.Context(), name, bytes.NewReader(read("store/"+name))))
	}
	w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
	defer w.close()
	time.Sleep(time.Minute) // long enough to replace the leader that wrote the fixture

	resend := func(record string) (*pb.SubmitJobResponse, error) {
		return pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, &pb.SubmitJobRequest{User: "analyst", RequestId: "request-1", Spec: &pb.JobSpec{
			Source: &pb.Source{Records: []string{record}},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
		}})
	}
	removedJob := string(read("ids/removed"))
	if got, err := resend("a"); !got.GetForgotten() || got.GetJob().GetId() != removedJob {
		t.Errorf("the same request returned %v, %v; want the removed job %s", got, err, removedJob)
	}
	if got, err := resend("another record"); err == nil || !strings.Contains(err.Error(), removedJob) {
		t.Errorf("another request returned %v, %v; want an error that names job %s", got, err, removedJob)
	}
}
