//go:build unix

package e2e

import (
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// The folder store has the cordons in a snapshot, and uncompacted has them in log entries.
func TestRecord_Cordons(t *testing.T) {
	c := newRecordingEnv(t, "cordons").newRecordedCluster().withAPI()
	c.startWorker("suspect")
	c.awaitWorkerReady("suspect")
	c.cordon("suspect")
	must.OK(t, second(c.client.Cordon(c.ctx, &pb.WorkerSelector{Labels: map[string]string{"rack": "retired"}})))
	c.runShell("cp -a store uncompacted")
	c.crashAfterSnapshot()
}

func TestUpgrade_KeepsCordons(t *testing.T) {
	forEachRelease(t, "cordons", func(w *testEnv) {
		for _, folder := range []string{"store", "uncompacted"} {
			c := w.newCluster(0, "--lease", "3s", "--store", w.path(folder)).withAPI()
			c.startWorker("suspect")
			c.startWorker("old-host", "--label", "rack=retired")

			var workers []*pb.Worker
			isAway := func(worker *pb.Worker) bool {
				return worker.GetState() != pb.WorkerState_WORKER_STATE_CORDONED && worker.GetState() != pb.WorkerState_WORKER_STATE_READY
			}
			c.eventually("both workers are attached", func() bool {
				fleet, _ := c.client.Fleet(c.ctx) // it fails until the coordinator leads
				workers = slices.DeleteFunc(fleet.GetWorkers(), isAway)
				return len(workers) == 2
			})
			for _, worker := range workers {
				if worker.GetState() != pb.WorkerState_WORKER_STATE_CORDONED {
					w.Errorf("%s: the worker %v is not cordoned", folder, worker)
				}
			}
			c.crash()
		}
	})
}
