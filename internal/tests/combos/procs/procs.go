// Package procs runs a coordinator and workers as processes of a test's own binary, and kills workers. The
// test decides which jobs run, and judges their answers.
// The test's TestMain must run the command line if harness.IsProgram is true.
package procs

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/tests/harness"
)

// Fleet is a coordinator and workers, each in its own process. It is not safe for concurrent use.
type Fleet struct {
	// Dir is a folder that the workers may read and write.
	Dir string
	// Client is connected to the coordinator.
	Client *api.Client
	// MergersKilled counts the workers that were killed during a merge.
	MergersKilled int

	t       *testing.T
	root    string
	gossip  string
	workers []*harness.Process
	started int
}

// Start starts a coordinator with the given flags, and workers with one slot each. The workers may access both
// Fleet.Dir and the given root folder. All processes end with the test.
func Start(t *testing.T, workers int, root string, flags ...string) *Fleet {
	f := &Fleet{t: t, Dir: t.TempDir(), root: root}
	said := f.start(append([]string{"coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0"}, flags...)...).Printed
	f.gossip = said["gossip"]
	client, err := api.Dial(said["listen"])
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	f.Client = client
	for range workers {
		f.hire()
	}
	return f
}

// start starts a coordinator or a worker, and waits until it has printed its addresses.
func (f *Fleet) start(args ...string) *harness.Process {
	cmd := exec.Command(harness.Self(), args...)
	cmd.Env = append(os.Environ(), harness.ProgramVariable+"=1", "TMPDIR="+f.Dir)
	cmd.Stderr = f.t.Output()
	return harness.Serve(f.t, cmd)
}

// Folder makes a folder that the workers may use.
func (f *Fleet) Folder(name string) string {
	path := filepath.Join(f.Dir, name)
	if err := os.MkdirAll(path, 0o755); err != nil {
		f.t.Fatal(err)
	}
	return path
}

// hire starts a worker.
func (f *Fleet) hire() {
	f.started++
	name := fmt.Sprintf("w%d", f.started)
	worker := f.start("worker", "--name", name, "--join", f.gossip, "--slots", "1", "--log", "error",
		"--temp-dir", f.Folder("temp-"+name), "--data-root", f.Dir, "--data-root", f.root, "--allow-command", "*")
	f.workers = append(f.workers, worker)
}

// Strike kills a worker and starts another one.
func (f *Fleet) Strike(at int) {
	f.workers[at].Close()
	f.workers = slices.Delete(f.workers, at, at+1)
	f.hire()
}

// Find returns the index of a worker for Strike, or -1.
func (f *Fleet) Find(name string) int {
	return slices.IndexFunc(f.workers, func(w *harness.Process) bool { return w.Printed["name"] == name })
}

// StrikeMerger kills a worker during one of a job's merges, unless the job ends first. Merges are short, so it
// first freezes the worker, and kills it only if the merge is still unfinished.
func (f *Fleet) StrikeMerger(ctx context.Context, id string) {
	for {
		if at := f.merger(ctx, id); at >= 0 {
			process := f.workers[at]
			process.Signal(syscall.SIGSTOP)
			if f.merger(ctx, id) == at {
				f.Strike(at)
				f.MergersKilled++
				return
			}
			process.Signal(syscall.SIGCONT)
		}
		if job, err := f.Client.Get(ctx, id); err != nil || api.Ended(job.GetState()) {
			return
		}
	}
}

// merger returns the index of a worker that runs a merge of a job, or -1.
func (f *Fleet) merger(ctx context.Context, id string) int {
	// Ignore the error, because the caller's next call then fails too.
	running, _ := rpc.Running(ctx, f.Client, id)
	for _, batch := range running {
		if batch.GetKind() == pb.LeaseKind_LEASE_KIND_MERGE && !batch.GetWaiting() {
			return f.Find(batch.GetWorker())
		}
	}
	return -1
}
