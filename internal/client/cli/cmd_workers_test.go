package cli

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestWorkers_ListsStateAndLabels(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	c.startWorker("w1", "--label", "gpu=yes", "--zone", "rack 7")
	list := c.listWorkers()
	if len(list) != 1 {
		t.Fatalf("%+v", list)
	}
	w := list[0]
	if w.State != pb.WorkerState_WORKER_STATE_READY || w.Slots != 2 || w.Labels["gpu"] != "yes" || w.Zone != "rack 7" {
		t.Errorf("%+v", w)
	}
	if !slices.Contains(w.Processors, "command:*") || !slices.Contains(w.DataRoots, c.dir) || w.Attached == nil {
		t.Errorf("%+v", w)
	}
	if got := c.runClient("workers"); !strings.Contains(got.stdout, "w1    ready      2") {
		t.Errorf("%+v", got)
	}
}

func TestWorkers_WantedCountMatchesJobLabels(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	c.submit("--label", "gpu=yes", "SELECT 1")
	c.want(c.runClient("workers", "--wanted"), 0, "0\n")
	c.want(c.runClient("workers", "--wanted", "--label", "gpu=yes", "--slots", "4"), 0, "1\n")
}

func TestCordon_HoldsJobsUntilUncordon(t *testing.T) {
	c := startClusterWithBooks(t)
	got := c.runClient("workers", "cordon", "w1")
	if got.exitStatus != 0 || !strings.Contains(got.stdout, "cordoned") {
		t.Errorf("%+v", got)
	}
	id := c.submit("--command", "wc -w", "books/a.txt")
	explained := &workpb.ExplainJobResponse{}
	for len(explained.GetWaiting()) == 0 {
		c.decodeProtoJSON(c.mustStdout(c.runClient("get", "--explain", "--json", id)), explained)
	}
	if got := c.runClient("get", id); !strings.Contains(explained.GetWaiting()[0], "cordoned") || !strings.Contains(got.stdout, "cordoned") {
		t.Errorf("explain prints %v, and get %+v", explained, got)
	}
	if got := c.runClient("workers", "uncordon", "w1", "--json"); !strings.Contains(got.stdout, `"state": "WORKER_STATE_READY"`) {
		t.Errorf("%+v", got)
	}
	c.want(c.runClient("get", "--watch", "-q", id), 0, "")
	for _, args := range [][]string{{"workers", "cordon", "nobody"}, {"workers", "drain", "nobody"}} {
		if got := c.runClient(args...); got.exitStatus == 0 || !strings.Contains(got.stderr, "nobody") {
			t.Errorf("%v: %+v", args, got)
		}
	}
	c.want(c.runClient("workers", "cordon"), 2, "", "--label")
	c.want(c.runClient("workers", "cordon", "--label", "rack=9"), 1, "", "no worker has the label rack=9")
}

func TestUncordon_RejectsDrainingWorker(t *testing.T) {
	c := startClusterWithBooks(t)
	c.makeFIFO("started")
	c.makeFIFO("end")
	c.submit("--command", "cat '"+c.dir+"/started' {}", ":::", c.dir+"/end")
	c.unblockFIFO("started")
	c.mustStdout(c.runClient("workers", "drain", "w1", "--within", "10m"))
	c.want(c.runClient("workers", "uncordon", "w1"), 1, "", "can't undo a drain", "w1")
	c.unblockFIFO("end")
}

func TestUncordon_AcceptsDetachedWorker(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	leaves := c.startWorker("w1")
	c.mustStdout(c.runClient("workers", "cordon", "w1"))
	c.mustStdout(c.runClient("workers", "drain", "w1"))
	leaves.waitForExit()
	for hasLeft := false; !hasLeft; {
		hasLeft = strings.Contains(c.mustStdout(c.runClient("workers")), "cordoned and not attached")
	}
	c.mustStdout(c.runClient("workers", "uncordon", "w1"))
}

func TestCordon_WarnsOfGeneratedNameAndListsHosts(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	must.OK(t, c.startServer("worker", "--join", c.coordinator.startupInfo["gossip"], "--data-root", ".").AwaitAttached())
	worker := c.listWorkers()[0]
	if got := c.runClient("workers", "cordon", worker.Name); !strings.Contains(got.stderr, "millrace workers cordon "+worker.Host+"\n") {
		t.Errorf("cordon by name: got %+v, want a warning that suggests the host", got)
	}
	if got := c.runClient("workers", "cordon", worker.Host); got.exitStatus != 0 || got.stderr != "" {
		t.Errorf("cordon by host: got %+v, want no warning", got)
	}
	if got := c.runClient("workers"); !strings.Contains(got.stderr, "host "+worker.Host) {
		t.Errorf("got %+v, want the cordoned host listed", got)
	}
	c.want(c.runClient("workers", "uncordon", worker.Name), 1, "", "host "+worker.Host)
	c.want(c.runClient("workers", "drain", "--label", "rack=9"), 1, "", "no worker has the label rack=9")
}

func TestDrain_SelectsWorkersByLabel(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	leaves := c.startWorker("w1", "--label", "rack=7")
	c.startWorker("w2", "--label", "rack=8")
	if got := c.runClient("workers", "drain", "--label", "rack=7", "--within", "5s"); got.exitStatus != 0 || !strings.Contains(got.stdout, "w1") || strings.Contains(got.stdout, "w2") {
		t.Errorf("%+v", got)
	}
	if got := leaves.waitForExit(); got.exitStatus != 0 {
		t.Errorf("%+v", got)
	}
}

func TestTop_PrintsOnceIntoPipe(t *testing.T) {
	c := startClusterWithBooks(t)
	id := c.submit("--function", "missing", "books/a.txt")
	if got := c.mustStdout(c.runClient("top")); !strings.HasPrefix(got, "1 job, ") || !strings.Contains(got, id) || !strings.Contains(got, "w1") {
		t.Errorf("got %s", got)
	}
	got, jobs, workers := c.mustStdout(c.runClient("top", "--json")), &pb.ListJobsResponse{}, &pb.ListWorkersResponse{}
	lenient := protojson.UnmarshalOptions{DiscardUnknown: true}
	err := errors.Join(lenient.Unmarshal([]byte(got), jobs), lenient.Unmarshal([]byte(got), workers))
	if err != nil || len(jobs.GetJobs()) != 1 || len(workers.GetWorkers()) != 1 {
		t.Errorf("%v: %s", err, got)
	}
}

func TestWorkers_LargeFleetBeginsWithTotalsAndTroubledWorkers(t *testing.T) {
	for size, want := range map[int]struct{ totals, names string }{
		10: {"", "w1 w2 w3 w4 w5 w6 w7 w8 w9 w10"},
		11: {"9 ready, 1 suspected, 1 dead\n", "w3 w10 w1 w2 w4 w5 w6 w7 w8 w9 w11"},
	} {
		var workers []*pb.Worker
		for i := range size {
			workers = append(workers, &pb.Worker{Name: fmt.Sprint("w", i+1), State: pb.WorkerState_WORKER_STATE_READY})
		}
		workers[2].State = pb.WorkerState_WORKER_STATE_DEAD
		workers[9].State = pb.WorkerState_WORKER_STATE_SUSPECTED

		dir := t.TempDir()
		a := &app{stdout: must.Get(os.Create(filepath.Join(dir, "out"))), stderr: must.Get(os.Create(filepath.Join(dir, "err")))}
		must.OK(t, a.printFleet(&pb.ListWorkersResponse{Workers: workers}))
		stdout, stderr := string(must.Get(os.ReadFile(filepath.Join(dir, "out")))), string(must.Get(os.ReadFile(filepath.Join(dir, "err"))))

		names := strings.Join(regexp.MustCompile(`w\d+`).FindAllString(stdout, -1), " ")
		if stderr != want.totals || names != want.names || strings.Count(stdout, "ready") != size-2 {
			t.Errorf("%d workers: got\n%s%s\nwant the totals %q and the order %s", size, stderr, stdout, want.totals, want.names)
		}
	}
}
