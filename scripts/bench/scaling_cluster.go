package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/tests/harness"
)

// This file starts and measures one cluster of the scaling benchmark, in one of three ways. A single worker on this
// machine is simply `millrace run` in a cgroup. Several workers each get a cgroup, and share a network namespace that
// is separate from the coordinator's. With -ssh, `millrace up ssh` starts the workers on real hosts.

// clusterStartTimeout is generous, because starting may include copying the binary to ssh hosts.
const clusterStartTimeout = 5 * time.Minute

// scalingCluster is a cluster of the scaling benchmark. Its workers have one slot each, and run in cgroups or on ssh
// hosts. Clusters share no ports, state or cgroups, so several can run at once.
type scalingCluster struct {
	bench         *bench
	workerCount   int
	tempDir       string // a local folder for the cluster's store and keys
	serverAddress string // the coordinator's address
	processes     []*harness.Process
	cgroups       []cgroup
	network       *namespacePair // nil with ssh hosts, and for a local run
}

// start returns when all workers are ready and warm. The caller must call stop even if start fails.
func (c *scalingCluster) start(ctx context.Context) (err error) {
	c.tempDir, err = os.MkdirTemp("", "millrace-scaling-")
	if err != nil {
		return err
	}

	switch {
	case c.bench.scaling.isLocalRun(c.workerCount):
		_, err := c.addCgroup("run")
		return err
	case c.bench.scaling.sshHosts != nil:
		err = c.startOnSSHHosts()
	default:
		err = c.startInCgroups()
	}
	if err != nil {
		return err
	}

	if err := c.awaitWorkers(ctx); err != nil {
		return err
	}
	return c.warmUp(ctx)
}

// warmUp runs a query with several tiny batches for each worker, so that no measurement includes starting DuckDB.
func (c *scalingCluster) warmUp(ctx context.Context) error {
	args := []string{"--batch", "1", "--sql", "SELECT count(*) FROM input", ":::"}
	_, err := c.runJob(ctx, append(args, slices.Repeat([]string{"x"}, 4*c.workerCount)...))
	return err
}

func (c *scalingCluster) startOnSSHHosts() error {
	_, err := c.startCoordinator(append([]string{
		"up", "ssh", "--json", "--min", strconv.Itoa(c.workerCount), "--slots", "1", "--data-root", c.bench.workDir, "--listen", "0.0.0.0:0",
	}, c.bench.scaling.sshHosts[:c.workerCount]...)...)
	return err
}

func (c *scalingCluster) startInCgroups() error {
	// The python3 on the PATH may be a wrapper script, which the sandbox would not let run.
	python, err := runAndMeasure(exec.Command("python3", "-c", "import sys; print(sys.executable)"))
	if err != nil {
		return err
	}

	name := netNamespace(filepath.Base(c.tempDir))
	c.network = &namespacePair{name + "-head", name + "-workers"}
	if err := c.network.create(); err != nil {
		return fmt.Errorf("cannot create network namespaces: %w; run as root, or use -ssh", err)
	}

	// Stretch the batches, so that each contains as much work as it would on a whole core.
	targetLease := time.Duration(float64(time.Second) / c.bench.scaling.coresPerWorker).Round(time.Millisecond)
	coordinator, err := c.startCoordinator("coordinator", "--insecure", "--listen", coordinatorIP+":7400", "--target-lease", targetLease.String(),
		"--store", filepath.Join(c.tempDir, "store"))
	if err != nil {
		return err
	}

	c.serverAddress = coordinator.StartupValues["listen"]
	for i := range c.workerCount {
		host := fmt.Sprint("host", i+1)
		g, err := c.addCgroup(host)
		if err != nil {
			return err
		}
		worker := c.throttledCommand(g, "worker", "--insecure", "--join", coordinator.StartupValues["gossip"], "--gossip", workersIP+":0",
			"--host", host, "--data-root", c.bench.workDir, "--python-env", "default="+strings.TrimSpace(python.stdout))
		if _, err := c.startProcess(c.network.workers.wrapCommand(worker...)); err != nil {
			return err
		}
	}
	return nil
}

func (c *scalingCluster) addCgroup(name string) (cgroup, error) {
	g := newCgroup(cgroupRoot, filepath.Base(c.tempDir)+"-"+name)
	c.cgroups = append(c.cgroups, g)
	if err := g.create(c.bench.scaling.coresPerWorker); err != nil {
		return g, fmt.Errorf("cannot set a CPU quota: %w; run as root, or use -ssh", err)
	}
	return g, nil
}

// throttledCommand returns the command line of a Millrace command that has the resources of one worker.
func (c *scalingCluster) throttledCommand(g cgroup, command string, args ...string) []string {
	return append(g.wrapCommand("env", "GOMAXPROCS=1", c.bench.binaryPath("millrace"), command, "--slots", "1", "--max-memory", "1GiB"), args...)
}

// unthrottledCommand returns the command line of a Millrace command that runs on the coordinator's host, without a
// quota.
func (c *scalingCluster) unthrottledCommand(args ...string) []string {
	args = append([]string{c.bench.binaryPath("millrace")}, args...)
	if c.network == nil {
		return args
	}
	return c.network.coordinator.wrapCommand(args...)
}

// commandEnv points commands at this cluster, and hides the user's own clusters and logins.
func (c *scalingCluster) commandEnv() []string {
	return append(os.Environ(), "MILLRACE_SERVER="+c.serverAddress,
		"XDG_STATE_HOME="+filepath.Join(c.tempDir, "state"), "XDG_CONFIG_HOME="+filepath.Join(c.tempDir, "config"))
}

func (c *scalingCluster) startProcess(args []string) (*harness.Process, error) {
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = c.commandEnv()
	p, err := harness.Launch(cmd)
	if err == nil {
		c.processes = append(c.processes, p)
	}
	return p, err
}

// startCoordinator starts a Millrace command that runs a coordinator, and waits until it has printed its addresses.
func (c *scalingCluster) startCoordinator(args ...string) (*harness.Process, error) {
	p, err := c.startProcess(c.unthrottledCommand(args...))
	if err != nil {
		return nil, err
	}
	return p, p.AwaitStartup()
}

// runJob runs a job to its end, and returns its result as CSV.
func (c *scalingCluster) runJob(ctx context.Context, args []string) (processRun, error) {
	args = append([]string{"--quiet", "--output-format", "csv"}, args...)
	if c.bench.scaling.isLocalRun(c.workerCount) {
		return c.runCommand(ctx, c.throttledCommand(c.cgroups[0], "run", args...))
	}
	return c.runCommand(ctx, append(c.unthrottledCommand("submit", "--wait"), args...))
}

func (c *scalingCluster) runCommand(ctx context.Context, args []string) (processRun, error) {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = c.commandEnv()
	return runAndMeasure(cmd)
}

func (c *scalingCluster) awaitWorkers(ctx context.Context) error {
	deadline := time.Now().Add(clusterStartTimeout)
	for ctx.Err() == nil {
		listed, err := c.runCommand(ctx, c.unthrottledCommand("workers", "--json"))
		if strings.Count(listed.stdout, `"WORKER_STATE_READY"`) == c.workerCount {
			return nil
		}
		if i := slices.IndexFunc(c.processes, (*harness.Process).HasExited); i >= 0 {
			return fmt.Errorf("a process has exited:\n%s", c.processes[i].Log.String())
		}
		if time.Now().After(deadline) {
			return errors.Join(err, fmt.Errorf("not all workers are ready after %v:\n%s", clusterStartTimeout, c.processes[0].Log.String()))
		}
		time.Sleep(time.Second)
	}
	return ctx.Err()
}

// measureJob runs a job, and fails unless its result is exactly the expected one.
func (c *scalingCluster) measureJob(ctx context.Context, job verifiableJob) (scalingRun, error) {
	before, err := c.totalCPUUsage()
	if err != nil {
		return scalingRun{}, err
	}

	run, err := c.runJob(ctx, job.args)
	if err != nil {
		return scalingRun{}, err
	}

	after, err := c.totalCPUUsage()
	if err != nil {
		return scalingRun{}, err
	}
	if run.stdout != job.expectedOutput {
		return scalingRun{}, fmt.Errorf("wrong answer: got %d bytes that begin with %.60q, but expected %d bytes that begin with %.60q",
			len(run.stdout), run.stdout, len(job.expectedOutput), job.expectedOutput)
	}
	return scalingRun{c.workerCount, job.recordCount, run.wallTime, after.minus(before)}, nil
}

func (c *scalingCluster) totalCPUUsage() (total cpuUsage, _ error) {
	for _, g := range c.cgroups {
		u, err := g.readCPUUsage()
		if err != nil {
			return total, err
		}
		total = total.plus(u)
	}
	return total, nil
}

// stop ends the workers before their coordinator, and removes everything that start has created.
func (c *scalingCluster) stop() (err error) {
	for _, p := range slices.Backward(c.processes) {
		p.Signal(syscall.SIGTERM)
		p.Wait()
		p.Close()
	}
	for _, g := range c.cgroups {
		err = errors.Join(err, g.remove())
	}
	if c.network != nil {
		err = errors.Join(err, c.network.remove())
	}
	return errors.Join(err, os.RemoveAll(c.tempDir))
}
