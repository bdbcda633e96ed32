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

// fleetStartLimit is generous, because starting may include copying the binary to ssh hosts.
const fleetStartLimit = 5 * time.Minute

// fleet is a cluster of the scaling benchmark. Its workers have one slot each, and run in cgroups or on ssh hosts.
// Fleets share no ports, state or cgroups, so several can run at once.
type fleet struct {
	bench     *bench
	workers   int
	folder    string // a local folder for the cluster's store and keys
	server    string // the coordinator's address
	processes []*harness.Process
	cgroups   []cgroup
	network   *fleetNetwork // nil with ssh hosts, and for a local run
}

// start returns when all workers are ready and warm. The caller must call stop even if start fails.
func (f *fleet) start(ctx context.Context) (err error) {
	f.folder, err = os.MkdirTemp("", "millrace-scaling-")
	if err != nil {
		return err
	}
	switch {
	case f.bench.curve.isLocalRun(f.workers):
		_, err := f.addCgroup("run")
		return err
	case f.bench.curve.hosts != nil:
		err = f.startOnHosts()
	default:
		err = f.startInCgroups()
	}
	if err != nil {
		return err
	}
	if err := f.awaitWorkers(ctx); err != nil {
		return err
	}
	return f.warmUp(ctx)
}

// warmUp runs a query with several tiny batches for each worker, so that no measurement includes starting DuckDB.
func (f *fleet) warmUp(ctx context.Context) error {
	args := []string{"--batch", "1", "--sql", "SELECT count(*) FROM input", ":::"}
	_, err := f.runJob(ctx, append(args, slices.Repeat([]string{"x"}, 4*f.workers)...))
	return err
}

func (f *fleet) startOnHosts() error {
	_, err := f.serve(append([]string{
		"up", "ssh", "--json", "--min", strconv.Itoa(f.workers), "--slots", "1", "--data-root", f.bench.folder, "--listen", "0.0.0.0:0",
	}, f.bench.curve.hosts[:f.workers]...)...)
	return err
}

func (f *fleet) startInCgroups() error {
	// The python3 on the PATH may be a wrapper script, which the sandbox would not let run.
	python, err := measure(exec.Command("python3", "-c", "import sys; print(sys.executable)"))
	if err != nil {
		return err
	}
	name := netNamespace(filepath.Base(f.folder))
	f.network = &fleetNetwork{name + "-head", name + "-workers"}
	if err := f.network.create(); err != nil {
		return fmt.Errorf("cannot create network namespaces: %w; run as root, or use -ssh", err)
	}

	// Stretch the batches, so that each contains as much work as it would on a whole core.
	targetLease := time.Duration(float64(time.Second) / f.bench.curve.quota).Round(time.Millisecond)
	coordinator, err := f.serve("coordinator", "--insecure", "--listen", headIP+":7400", "--target-lease", targetLease.String(),
		"--store", filepath.Join(f.folder, "store"))
	if err != nil {
		return err
	}
	f.server = coordinator.Printed["listen"]
	for i := range f.workers {
		host := fmt.Sprint("host", i+1)
		g, err := f.addCgroup(host)
		if err != nil {
			return err
		}
		worker := f.throttledCommand(g, "worker", "--insecure", "--join", coordinator.Printed["gossip"], "--gossip", workersIP+":0",
			"--host", host, "--data-root", f.bench.folder, "--python-env", "default="+strings.TrimSpace(python.output))
		if _, err := f.launch(f.network.workers.wrap(worker...)); err != nil {
			return err
		}
	}
	return nil
}

func (f *fleet) addCgroup(name string) (cgroup, error) {
	g := newCgroup(cgroupRoot, filepath.Base(f.folder)+"-"+name)
	f.cgroups = append(f.cgroups, g)
	if err := g.create(f.bench.curve.quota); err != nil {
		return g, fmt.Errorf("cannot set a CPU quota: %w; run as root, or use -ssh", err)
	}
	return g, nil
}

// throttledCommand returns the command line of a Millrace command that has the resources of one worker.
func (f *fleet) throttledCommand(g cgroup, command string, args ...string) []string {
	return append(g.wrap("env", "GOMAXPROCS=1", f.bench.program("millrace"), command, "--slots", "1", "--max-memory", "1GiB"), args...)
}

// headCommand returns the command line of a Millrace command that runs on the coordinator's host, without a quota.
func (f *fleet) headCommand(args ...string) []string {
	args = append([]string{f.bench.program("millrace")}, args...)
	if f.network == nil {
		return args
	}
	return f.network.head.wrap(args...)
}

// env points commands at this fleet, and hides the user's own clusters and logins.
func (f *fleet) env() []string {
	return append(os.Environ(), "MILLRACE_SERVER="+f.server,
		"XDG_STATE_HOME="+filepath.Join(f.folder, "state"), "XDG_CONFIG_HOME="+filepath.Join(f.folder, "config"))
}

func (f *fleet) launch(args []string) (*harness.Process, error) {
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = f.env()
	p, err := harness.Launch(cmd)
	if err == nil {
		f.processes = append(f.processes, p)
	}
	return p, err
}

// serve starts a Millrace command that runs a coordinator, and waits until it has printed its addresses.
func (f *fleet) serve(args ...string) (*harness.Process, error) {
	p, err := f.launch(f.headCommand(args...))
	if err != nil {
		return nil, err
	}
	return p, p.AwaitStartup()
}

// runJob runs a job to its end, and returns its result as CSV.
func (f *fleet) runJob(ctx context.Context, args []string) (measured, error) {
	args = append([]string{"--quiet", "--output-format", "csv"}, args...)
	if f.bench.curve.isLocalRun(f.workers) {
		return f.runCommand(ctx, f.throttledCommand(f.cgroups[0], "run", args...))
	}
	return f.runCommand(ctx, append(f.headCommand("submit", "--wait"), args...))
}

func (f *fleet) runCommand(ctx context.Context, args []string) (measured, error) {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = f.env()
	return measure(cmd)
}

func (f *fleet) awaitWorkers(ctx context.Context) error {
	deadline := time.Now().Add(fleetStartLimit)
	for ctx.Err() == nil {
		listed, err := f.runCommand(ctx, f.headCommand("workers", "--json"))
		if strings.Count(listed.output, `"WORKER_STATE_READY"`) == f.workers {
			return nil
		}
		if i := slices.IndexFunc(f.processes, (*harness.Process).Exited); i >= 0 {
			return fmt.Errorf("a process has exited:\n%s", f.processes[i].Log.String())
		}
		if time.Now().After(deadline) {
			return errors.Join(err, fmt.Errorf("not all workers are ready after %v:\n%s", fleetStartLimit, f.processes[0].Log.String()))
		}
		time.Sleep(time.Second)
	}
	return ctx.Err()
}

// measure runs a job, and fails unless its answer is exactly the expected one.
func (f *fleet) measure(ctx context.Context, job checkedJob) (curvePoint, error) {
	before, err := f.usage()
	if err != nil {
		return curvePoint{}, err
	}
	run, err := f.runJob(ctx, job.args)
	if err != nil {
		return curvePoint{}, err
	}
	after, err := f.usage()
	if err != nil {
		return curvePoint{}, err
	}
	if run.output != job.answer {
		return curvePoint{}, fmt.Errorf("wrong answer: got %d bytes that begin with %.60q, but expected %d bytes that begin with %.60q",
			len(run.output), run.output, len(job.answer), job.answer)
	}
	return curvePoint{f.workers, job.records, run.wall, after.minus(before)}, nil
}

func (f *fleet) usage() (total cpuUsage, _ error) {
	for _, g := range f.cgroups {
		u, err := g.usage()
		if err != nil {
			return total, err
		}
		total = total.plus(u)
	}
	return total, nil
}

// stop ends the workers before their coordinator, and removes everything that start has created.
func (f *fleet) stop() (err error) {
	for _, p := range slices.Backward(f.processes) {
		p.Signal(syscall.SIGTERM)
		p.Wait()
		p.Close()
	}
	for _, g := range f.cgroups {
		err = errors.Join(err, g.remove())
	}
	if f.network != nil {
		err = errors.Join(err, f.network.remove())
	}
	return errors.Join(err, os.RemoveAll(f.folder))
}
