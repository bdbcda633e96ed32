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
}

// start returns when all workers are ready. The caller must call stop even if start fails.
func (f *fleet) start(ctx context.Context) (err error) {
	f.folder, err = os.MkdirTemp("", "millrace-scaling-")
	if err != nil {
		return err
	}
	if f.bench.curve.hosts != nil {
		err = f.startOnHosts()
	} else {
		err = f.startInCgroups()
	}
	if err != nil {
		return err
	}
	return f.awaitWorkers(ctx)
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
	// A throttled worker can answer a whole period late, which the gossip profile for loopback doesn't tolerate.
	coordinator, err := f.serve("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--gossip-profile", "lan",
		"--store", filepath.Join(f.folder, "store"))
	if err != nil {
		return err
	}
	f.server = coordinator.Printed["listen"]
	for i := range f.workers {
		host := fmt.Sprint("host", i+1)
		g := newCgroup(cgroupRoot, filepath.Base(f.folder)+"-"+host)
		f.cgroups = append(f.cgroups, g)
		if err := g.create(f.bench.curve.quota); err != nil {
			return fmt.Errorf("cannot set a CPU quota: %w; run as root, or use -ssh", err)
		}
		_, err := f.launch(g.wrap("env", "GOMAXPROCS=1", f.bench.program("millrace"), "worker", "--join", coordinator.Printed["gossip"],
			"--host", host, "--slots", "1", "--max-memory", "1GiB", "--gossip-profile", "lan",
			"--data-root", f.bench.folder, "--python-env", "default="+strings.TrimSpace(python.output)))
		if err != nil {
			return err
		}
	}
	return nil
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
	p, err := f.launch(append([]string{f.bench.program("millrace")}, args...))
	if err != nil {
		return nil, err
	}
	return p, p.AwaitStartup()
}

func (f *fleet) client(ctx context.Context, args ...string) (measured, error) {
	cmd := exec.CommandContext(ctx, f.bench.program("millrace"), args...)
	cmd.Env = f.env()
	return measure(cmd)
}

func (f *fleet) awaitWorkers(ctx context.Context) error {
	deadline := time.Now().Add(fleetStartLimit)
	for ctx.Err() == nil {
		listed, err := f.client(ctx, "workers", "--json")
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
	run, err := f.client(ctx, append([]string{"submit", "--quiet", "--wait", "--output-format", "csv"}, job.args...)...)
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
	return errors.Join(err, os.RemoveAll(f.folder))
}
