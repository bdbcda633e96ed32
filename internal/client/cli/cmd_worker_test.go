package cli

import (
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// After the first signal, a worker finishes its running batches.
func TestWorker_DrainsOnFirstSignal(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster()
	w := c.startWorker("w1")
	c.makeFIFO("began")
	c.makeFIFO("go")
	id := c.submit("--shell", "--command", "cat began; cat go; cat", "books/a.txt")
	c.unblockFIFO("began")
	w.Signal(syscall.SIGTERM)
	c.unblockFIFO("go")
	if got := w.waitForExit(); got.exitStatus != 0 || !strings.Contains(got.stderr, "drains") {
		t.Errorf("%+v", got)
	}
	c.want(c.runClient("result", id), 0, bookFiles["books/a.txt"]) // the result is still available after the worker has left
}

// After the second signal, a worker does not wait for its batches.
func TestWorker_StopsOnSecondSignal(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster()
	w := c.startWorker("w1")
	c.makeFIFO("began")
	c.submit("--shell", "--command", "cat began; "+announceAndHangScript, "books/a.txt")
	c.unblockFIFO("began")
	w.Signal(syscall.SIGTERM)
	for !isWorkerDraining(c.listWorkers(), "w1") {
	}
	w.Signal(syscall.SIGINT)
	if got := w.waitForExit(); got.exitStatus != 130 {
		t.Errorf("%+v", got)
	}
	c.wantNoProcess("sleep")
}

func isWorkerDraining(workers []*pb.Worker, name string) bool {
	return slices.ContainsFunc(workers, func(w *pb.Worker) bool { return w.Name == name && w.State == pb.WorkerState_WORKER_STATE_DRAINING })
}
