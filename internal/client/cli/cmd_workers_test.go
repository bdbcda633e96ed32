package cli

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestWorkersAreListed(t *testing.T) {
	c := newWorld(t, nil).cluster()
	c.worker("w1", "--label", "gpu=yes", "--zone", "rack 7")
	list := c.workers()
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
	if got := c.ask("workers"); !strings.Contains(got.stdout, "w1    ready      2") {
		t.Errorf("%+v", got)
	}
}

func TestWantedWorkersHaveTheJobsLabels(t *testing.T) {
	c := newWorld(t, nil).cluster()
	c.submit("--label", "gpu=yes", "SELECT 1")
	c.want(c.ask("workers", "--wanted"), 0, "0\n")
	c.want(c.ask("workers", "--wanted", "--label", "gpu=yes", "--slots", "4"), 0, "1\n")
}

func TestCordonAndUncordon(t *testing.T) {
	c := bookCluster(t)
	got := c.ask("workers", "cordon", "w1")
	if got.status != 0 || !strings.Contains(got.stdout, "cordoned") {
		t.Errorf("%+v", got)
	}
	id := c.submit("--command", "wc -w", "books/a.txt")
	explained := &workpb.ExplainJobResponse{}
	for len(explained.GetWaiting()) == 0 {
		c.decode(c.output(c.ask("get", "--explain", "--json", id)), explained)
	}
	if got := c.ask("get", id); !strings.Contains(explained.GetWaiting()[0], "cordoned") || !strings.Contains(got.stdout, "cordoned") {
		t.Errorf("explain prints %v, and get %+v", explained, got)
	}
	if got := c.ask("workers", "uncordon", "w1", "--json"); !strings.Contains(got.stdout, `"state": "WORKER_STATE_READY"`) {
		t.Errorf("%+v", got)
	}
	c.want(c.ask("get", "--watch", "-q", id), 0, "")
	for _, args := range [][]string{{"workers", "cordon", "nobody"}, {"workers", "drain", "nobody"}} {
		if got := c.ask(args...); got.status == 0 || !strings.Contains(got.stderr, "nobody") {
			t.Errorf("%v: %+v", args, got)
		}
	}
	c.want(c.ask("workers", "cordon"), 2, "", "--label")
	c.want(c.ask("workers", "cordon", "--label", "rack=9"), 1, "", "no worker has the label rack=9")
}

func TestUncordonRefusesADrainingWorker(t *testing.T) {
	c := bookCluster(t)
	c.fifo("started")
	c.fifo("end")
	c.submit("--command", "cat '"+c.dir+"/started' {}", ":::", c.dir+"/end")
	c.release("started")
	c.output(c.ask("workers", "drain", "w1", "--within", "10m"))
	c.want(c.ask("workers", "uncordon", "w1"), 1, "", "can't undo a drain", "w1")
	c.release("end")
}

func TestUncordonAWorkerThatHasLeft(t *testing.T) {
	c := newWorld(t, nil).cluster()
	leaves := c.worker("w1")
	c.output(c.ask("workers", "cordon", "w1"))
	c.output(c.ask("workers", "drain", "w1"))
	leaves.wait()
	for hasLeft := false; !hasLeft; {
		hasLeft = strings.Contains(c.output(c.ask("workers")), "cordoned and not attached")
	}
	c.output(c.ask("workers", "uncordon", "w1"))
}

func TestDrainByLabel(t *testing.T) {
	c := newWorld(t, nil).cluster()
	leaves := c.worker("w1", "--label", "rack=7")
	c.worker("w2", "--label", "rack=8")
	if got := c.ask("workers", "drain", "--label", "rack=7", "--within", "5s"); got.status != 0 || !strings.Contains(got.stdout, "w1") || strings.Contains(got.stdout, "w2") {
		t.Errorf("%+v", got)
	}
	if got := leaves.wait(); got.status != 0 {
		t.Errorf("%+v", got)
	}
}

func TestTopPrintsOnceInAPipe(t *testing.T) {
	c := bookCluster(t)
	id := c.submit("--function", "missing", "books/a.txt")
	if got := c.output(c.ask("top")); !strings.HasPrefix(got, "1 job, ") || !strings.Contains(got, id) || !strings.Contains(got, "w1") {
		t.Errorf("got %s", got)
	}
	got, jobs, workers := c.output(c.ask("top", "--json")), &pb.ListJobsResponse{}, &pb.ListWorkersResponse{}
	lenient := protojson.UnmarshalOptions{DiscardUnknown: true}
	err := errors.Join(lenient.Unmarshal([]byte(got), jobs), lenient.Unmarshal([]byte(got), workers))
	if err != nil || len(jobs.GetJobs()) != 1 || len(workers.GetWorkers()) != 1 {
		t.Errorf("%v: %s", err, got)
	}
}
