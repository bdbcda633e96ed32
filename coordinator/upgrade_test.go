package coordinator

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// storedFixture is the folder of a fixture that a release has written; see upgrade_helpers_test.go in package e2e.
type storedFixture string

// forEachRelease runs a subtest for each release that has the named fixture. Some of what a fixture contains expires
// after minutes, so the subtest's clock starts at the time of the recording.
func forEachRelease(t *testing.T, name string, test func(t *testing.T, f storedFixture)) {
	const releases = "../internal/tests/e2e/testdata/releases/"
	fixtures := must.Get(filepath.Glob(releases + "*/" + name))
	if len(fixtures) == 0 {
		t.Fatalf("no release has the fixture %s", name)
	}
	for _, fixture := range fixtures {
		t.Run(strings.TrimPrefix(fixture, releases), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := storedFixture(fixture)
				time.Sleep(time.Until(must.Get(time.Parse(time.RFC3339, f.read("recorded-at")))))
				test(t, f)
			})
		})
	}
}

func (f storedFixture) read(name string) string {
	return string(must.Get(os.ReadFile(filepath.Join(string(f), name))))
}

// loadLog returns a store with the log of one of the fixture's stores.
func (f storedFixture) loadLog(t *testing.T, folder string) store.Store {
	s := store.NewMemory()
	for _, file := range must.Get(os.ReadDir(filepath.Join(string(f), folder, "log"))) {
		name := "log/" + file.Name()
		must.OK(t, s.Create(t.Context(), name, strings.NewReader(f.read(folder+"/"+name))))
	}
	return s
}

// The stores contain the request ID of a removed job, with a hash of the request.
func TestUpgrade_RecognizesStoredRequestID(t *testing.T) {
	forEachRelease(t, "log", testStoredRequestID)
	forEachRelease(t, "snapshot", testStoredRequestID)
}

func testStoredRequestID(t *testing.T, f storedFixture) {
	w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(f.loadLog(t, "store"), firstAddress))
	defer w.close()
	time.Sleep(time.Minute) // long enough to replace the leader that wrote the fixture

	resend := func(record string) (*pb.SubmitJobResponse, error) {
		return pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, &pb.SubmitJobRequest{User: "analyst", RequestId: "request-1", Spec: &pb.JobSpec{
			Source: &pb.Source{Records: []string{record}},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
		}})
	}
	removedJob := f.read("ids/removed")
	if got, err := resend("a"); !got.GetForgotten() || got.GetJob().GetId() != removedJob {
		t.Errorf("the same request returned %v, %v; want the removed job %s", got, err, removedJob)
	}
	if got, err := resend("another record"); err == nil || !strings.Contains(err.Error(), removedJob) {
		t.Errorf("another request returned %v, %v; want an error that names job %s", got, err, removedJob)
	}
}

// historyStores are the two forms of the fixture history: log entries, and a snapshot.
var historyStores = []string{"uncompacted", "store"}

func TestUpgrade_KeepsStoredResultsAndCordons(t *testing.T) {
	for _, folder := range historyStores {
		t.Run(folder, func(t *testing.T) {
			forEachRelease(t, "history", func(t *testing.T, f storedFixture) { testStoredResultsAndCordons(t, f, folder) })
		})
	}
}

func testStoredResultsAndCordons(t *testing.T, f storedFixture, folder string) {
	config := durableConfig(f.loadLog(t, folder), firstAddress)
	config.JobRetention = time.Second // so that only the held copies of the results remain
	w := newTestCoordinator(t, &fakeNetwork{}, config)
	defer w.close()
	time.Sleep(promisedHoldTime)

	for key, query := range map[string]string{"held": "SELECT 42 AS answer", "held-empty": "SELECT 42 AS answer WHERE false"} {
		got, err := pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, &pb.SubmitJobRequest{
			User: "analyst", Key: key, Wait: durationpb.New(time.Second),
			Spec: &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: query}}}},
		})
		header := got.GetResultHeader()
		hasHeader := header.GetFormat() == pb.Format_FORMAT_ARROW && len(header.GetColumns()) == 1
		if !hasHeader || got.GetJob().GetId() != f.read("ids/"+key) || string(got.GetResult()) != f.read("results/"+key) {
			t.Errorf("the key %s returned %v, %v; want the result that the release has sent", key, got, err)
		}
	}

	// This job is from the first term, and stays beyond its retention only because nobody has read its result.
	time.Sleep(2 * time.Minute)
	result, err := w.client.Result(w.ctx, f.read("ids/unread"))
	must.OK(t, err)
	defer result.Close()
	if got, err := io.ReadAll(result); string(got) != "unread\n" {
		t.Errorf("the unread result is %q, %v", got, err)
	}

	w.attach("crashing", 1)
	fleet := must.Get(w.client.Fleet(w.ctx))
	isCordoned := func(worker *pb.Worker) bool { return worker.GetState() == pb.WorkerState_WORKER_STATE_CORDONED }
	cordons := fleet.GetCordons()
	if len(cordons) != 1 || cordons[0].GetLabels()["rack"] != "retired" || !slices.ContainsFunc(fleet.GetWorkers(), isCordoned) {
		t.Errorf("the fleet is %v, want cordons on the worker crashing and on the label rack=retired", fleet)
	}
}

// Much of a job's history affects only later decisions and estimates, so no result would show that it is lost. However,
// facts and snapshots have separate decoders, and a fault in either makes them disagree.
func TestUpgrade_LogAndSnapshotHaveSameHistory(t *testing.T) {
	forEachRelease(t, "history", func(t *testing.T, f storedFixture) {
		var histories []string
		for _, folder := range historyStores {
			report, s, err := replayLog(t.Context(), f.loadLog(t, folder))
			if err != nil || len(report.Findings) > 0 {
				t.Fatalf("%s: %v, %v", folder, report.Findings, err)
			}
			history := []any{s.JobIDRanges, s.HeldResults}
			for _, job := range s.Jobs {
				if job.Settings.GetUser() != "analyst" { // the job only filled the log until a snapshot was due
					continue
				}
				history = append(history, job.ID, job.Plan == nil, job.WasLeftUnread, job.LastActiveAt, job.Outages, job.StreamInput.ProducerRanges)
				for _, stage := range job.Stages {
					history = append(history, stage.SuccessCount, stage.BadRecordsExemptFromLimit, stage.FailedRanges.List)
				}
			}
			histories = append(histories, string(must.Get(json.Marshal(history))))
		}
		if !strings.Contains(histories[0], "cannot process 2") {
			t.Errorf("the history lacks the error of a failed batch: %s", histories[0])
		}
		if histories[0] != histories[1] {
			t.Errorf("the log has the history\n%s\nbut the snapshot has\n%s", histories[0], histories[1])
		}
	})
}

// If a stored object is damaged, the positions in its intact appends tell each producer what it must send again.
func TestUpgrade_StoredAppendsHaveProducersPositions(t *testing.T) {
	forEachRelease(t, "history", func(t *testing.T, f storedFixture) {
		_, s, err := replayLog(t.Context(), f.loadLog(t, "uncompacted"))
		must.OK(t, err)
		w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(store.NewMemory(), firstAddress))
		defer w.close()
		buffer := w.c.newFrameBuffer(w.ctx)
		defer buffer.release()

		var got, want []string
		for _, job := range s.Jobs {
			for _, r := range job.StreamInput.ProducerRanges {
				want = append(want, fmt.Sprintln(r.Producer, r.From, r.To))
			}
			for _, entry := range job.StreamInput.Entries.List {
				must.OK(t, w.c.forEachAppend(w.ctx, entry, &buffer, func(a storedAppend) error {
					got = append(got, fmt.Sprintln(a.info.GetProducer(), a.info.GetFromPosition(), a.info.GetToPosition()))
					return nil
				}))
			}
		}
		if len(want) == 0 || !slices.Equal(got, want) {
			t.Errorf("the appends have the positions %q, but the log has %q", got, want)
		}
	})
}
