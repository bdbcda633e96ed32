// Package procs runs a coordinator and workers as processes of a test's own binary, and kills workers. It leaves it to
// the test to run jobs and check their results.
//
// The test's TestMain must run the command line if harness.IsRunningAsMillrace is true.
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

// Cluster is a coordinator and workers, each in its own process. It is not safe for concurrent use.
type Cluster struct {
	// DataDir is a folder that the workers may read and write.
	DataDir string
	// Client is connected to the coordinator.
	Client *api.Client
	// MergeKillCount counts the workers that were killed during a merge.
	MergeKillCount int

	t              *testing.T
	extraDataRoot  string
	gossipAddress  string
	workers        []*harness.Process
	workersStarted int
}

// Start starts a coordinator with the given flags, and workers with one slot each. The workers may access both
// Cluster.DataDir and the given root folder. All processes end with the test.
func Start(t *testing.T, workers int, root string, flags ...string) *Cluster {
	c := &Cluster{t: t, DataDir: t.TempDir(), extraDataRoot: root}
	addresses := c.startProcess(append([]string{"coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0"},
		flags...)...).StartupValues
	c.gossipAddress = addresses["gossip"]

	client, err := api.Dial(addresses["listen"])
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	c.Client = client

	for range workers {
		c.startWorker()
	}
	return c
}

// startProcess starts a coordinator or a worker, and waits until it has printed its addresses.
func (c *Cluster) startProcess(args ...string) *harness.Process {
	cmd := exec.Command(harness.TestBinaryPath(), args...)
	cmd.Env = append(os.Environ(), harness.RunAsMillraceEnvVar+"=1", "TMPDIR="+c.DataDir)
	cmd.Stderr = c.t.Output()
	return harness.StartServer(c.t, cmd)
}

// MakeFolder makes a folder that the workers may use.
func (c *Cluster) MakeFolder(name string) string {
	path := filepath.Join(c.DataDir, name)
	if err := os.MkdirAll(path, 0o755); err != nil {
		c.t.Fatal(err)
	}
	return path
}

// startWorker starts a worker.
func (c *Cluster) startWorker() {
	c.workersStarted++
	name := fmt.Sprintf("w%d", c.workersStarted)
	worker := c.startProcess("worker", "--name", name, "--join", c.gossipAddress, "--slots", "1", "--log", "error",
		"--temp-dir", c.MakeFolder("temp-"+name), "--data-root", c.DataDir, "--data-root", c.extraDataRoot, "--allow-command", "*")
	c.workers = append(c.workers, worker)
}

// KillAndReplaceWorker kills the worker with the given index, and starts another one. This shifts the indexes of the
// later workers.
func (c *Cluster) KillAndReplaceWorker(at int) {
	c.workers[at].Close()
	c.workers = slices.Delete(c.workers, at, at+1)
	c.startWorker()
}

// WorkerIndex returns the index of the named worker for KillAndReplaceWorker, or -1.
func (c *Cluster) WorkerIndex(name string) int {
	return slices.IndexFunc(c.workers, func(w *harness.Process) bool { return w.StartupValues["name"] == name })
}

// KillWorkerDuringMerge kills a worker during one of a job's merges, unless the job ends first. Merges are short, so it
// first freezes the worker, and kills it only if the merge is still unfinished.
func (c *Cluster) KillWorkerDuringMerge(ctx context.Context, id string) {
	for {
		if at := c.mergingWorkerIndex(ctx, id); at >= 0 {
			process := c.workers[at]
			process.Signal(syscall.SIGSTOP)
			if c.mergingWorkerIndex(ctx, id) == at {
				c.KillAndReplaceWorker(at)
				c.MergeKillCount++
				return
			}
			process.Signal(syscall.SIGCONT)
		}
		if job, err := c.Client.Get(ctx, id); err != nil || api.Ended(job.GetState()) {
			return
		}
	}
}

// mergingWorkerIndex returns the index of a worker that runs a merge of a job, or -1.
func (c *Cluster) mergingWorkerIndex(ctx context.Context, id string) int {
	// Ignore the error, because the caller's next call then fails too.
	running, _ := rpc.ListRunningBatches(ctx, c.Client, id)
	for _, batch := range running {
		if batch.GetKind() == pb.LeaseKind_LEASE_KIND_MERGE && !batch.GetWaiting() {
			return c.WorkerIndex(batch.GetWorker())
		}
	}
	return -1
}
