package cli

import (
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// After the first signal, a worker finishes its running batches.
func TestASignalDrainsAWorker(t *testing.T) {
	c := newWorld(t, books).cluster()
	w := c.worker("w1")
	c.fifo("began")
	c.fifo("go")
	id := c.submit("--shell", "--command", "cat began; cat go; cat", "books/a.txt")
	c.release("began")
	w.Signal(syscall.SIGTERM)
	c.release("go")
	if got := w.wait(); got.status != 0 || !strings.Contains(got.stderr, "drains") {
		t.Errorf("%+v", got)
	}
	c.want(c.ask("result", id), 0, books["books/a.txt"]) // the result is still available after the worker has left
}

// After the second signal, a worker does not wait for its batches.
func TestTheSecondSignalStopsAWorker(t *testing.T) {
	c := newWorld(t, books).cluster()
	w := c.worker("w1")
	c.fifo("began")
	c.submit("--shell", "--command", "cat began; "+hangs, "books/a.txt")
	c.release("began")
	w.Signal(syscall.SIGTERM)
	for !drains(c.workers(), "w1") {
	}
	w.Signal(syscall.SIGINT)
	if got := w.wait(); got.status != 130 {
		t.Errorf("%+v", got)
	}
	c.gone("sleep")
}

func drains(workers []*pb.Worker, name string) bool {
	return slices.ContainsFunc(workers, func(w *pb.Worker) bool { return w.Name == name && w.State == pb.WorkerState_WORKER_STATE_DRAINING })
}
