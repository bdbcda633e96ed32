package e2e

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

const (
	fleetWorkerPrefix = "node"
	fleetWorkerSlots  = 4
	// fleetWaitTimeout limits each wait, so that a fleet that never settles leaves time for the remaining phases.
	fleetWaitTimeout = 2 * time.Minute
	fleetCallTimeout = 10 * time.Second
)

var fleetCoordinators = []string{"head1", "head2"}

// testFleet is a cluster with TLS, whose two coordinators and many workers each run on a host of their own.
type testFleet struct {
	*testing.T                 // the current phase, or the whole test between phases
	ctx        context.Context // ends with the phase, or earlier if time or memory runs out

	dir        string
	allWorkers []string                    // including those that are not running
	allHosts   []string                    // the coordinators and allWorkers
	processes  map[string]*harness.Process // by host; a process stays here until the test has stopped it
	leader     string
	client     *api.Client // connected to the leader
}

// newTestFleet creates the hosts, starts the coordinators, and creates the workers' token. It starts no workers.
func newTestFleet(t *testing.T, maxWorkers int) *testFleet {
	f := &testFleet{T: t, ctx: t.Context(), dir: t.TempDir(), processes: map[string]*harness.Process{}}
	for i := range maxWorkers {
		f.allWorkers = append(f.allWorkers, fmt.Sprint(fleetWorkerPrefix, i+1))
	}
	f.allHosts = slices.Concat(fleetCoordinators, f.allWorkers)
	must.OK(t, os.Mkdir(f.path("logs"), 0o755))
	t.Cleanup(func() {
		f.kill(f.allHosts...)
		f.saveLogsIfFailed()
	})
	f.createNetwork()

	f.runClient("admin", "certs", f.path("pki"))
	for _, host := range fleetCoordinators {
		f.startCoordinator(host)
	}
	f.useLeader(fleetCoordinators[0])
	harness.WriteFile(t, f.path("token"), f.runClient("admin", "token", "create", "--role", "worker"))
	return f
}

func (f *testFleet) path(elements ...string) string {
	return filepath.Join(f.dir, filepath.Join(elements...))
}

// runPhase runs a subtest with the given number of workers. A phase that fails may leave the fleet in any state, so
// the next one then starts with new workers.
func (f *testFleet) runPhase(name string, workers int, phase func()) {
	parent := f.T
	defer func() { f.T = parent }()
	parent.Run(name, func(t *testing.T) {
		f.T = t
		f.ctx = f.guardTimeAndMemory()
		defer func() {
			if t.Failed() {
				f.logDiagnostics()
				f.kill(f.allWorkers...)
			}
		}()

		for _, host := range fleetCoordinators {
			if f.processes[host] == nil {
				f.startCoordinator(host)
			}
		}
		f.await("a coordinator leads", func() bool { return f.isLeader(f.leader) || f.isLeader(f.standby()) })
		if f.isLeader(f.standby()) {
			f.useLeader(f.standby())
		}
		f.resize(workers)
		phase()
	})
}

// await polls until a condition holds.
func (f *testFleet) await(what string, condition func() bool) {
	f.Helper()
	deadline := time.Now().Add(fleetWaitTimeout)
	for !condition() {
		if time.Now().After(deadline) {
			f.Fatalf("waited %v in vain until %s", fleetWaitTimeout, what)
		}
		f.sleep(200 * time.Millisecond)
	}
}

// sleep waits between polls or during a measurement. It fails the phase if time or memory runs out.
func (f *testFleet) sleep(d time.Duration) {
	f.Helper()
	select {
	case <-time.After(d):
	case <-f.ctx.Done():
		f.Fatal(context.Cause(f.ctx))
	}
}

// startOnHost starts millrace in a host's namespaces. Each host has its own PID namespace, because a worker without a
// sandbox scans /proc after every batch, which is expensive if it sees the processes of all the other hosts.
func (f *testFleet) startOnHost(host string, args ...string) {
	niceness := "0"
	script := `mount -n -t proc proc /proc && echo "$0" >/proc/sys/kernel/hostname && exec "$@"`
	if !slices.Contains(fleetCoordinators, host) {
		// A worker has a low priority, as if the coordinators had cores of their own. It would be refused if it could
		// read their store, so an empty folder hides that.
		niceness = "15"
		script = `mount -n -t tmpfs hidden ../store && ` + script
	}
	wrapper := []string{"-n", niceness, "nsenter", "--net=/run/netns/" + host, "sh", "-c", script, host, millraceBinary}
	log, err := os.OpenFile(f.path("logs", host), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	must.OK(f, err)
	defer log.Close()

	cmd := exec.Command("nice", append(wrapper, args...)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWUTS | syscall.CLONE_NEWNS}
	cmd.Env = f.createHome(host)
	cmd.Dir = f.path(host)
	cmd.Stderr = log
	f.processes[host], err = harness.Launch(cmd)
	must.OK(f, err)
}

// createHome creates a host's private folders, and returns an environment that contains none of the test's settings.
func (f *testFleet) createHome(host string) []string {
	must.OK(f, os.MkdirAll(f.path(host, "tmp"), 0o755))
	return []string{"PATH=/usr/bin:/bin", "HOME=" + f.path(host), "TMPDIR=" + f.path(host, "tmp")}
}

// kill kills every process on the hosts, and waits until they have ended.
func (f *testFleet) kill(hosts ...string) {
	hosts = slices.DeleteFunc(slices.Clone(hosts), func(host string) bool { return f.processes[host] == nil })
	for _, host := range hosts {
		f.processes[host].Signal(syscall.SIGKILL) // the kernel then kills the rest of the PID namespace
	}
	for _, host := range hosts {
		f.processes[host].Close()
		delete(f.processes, host)
	}
}

// clientCommand returns a command of the operator, who knows both coordinators.
func (f *testFleet) clientCommand(args ...string) *exec.Cmd {
	cmd := exec.CommandContext(f.ctx, millraceBinary, args...)
	cmd.Env = append(f.createHome("client"), "MILLRACE_PKI="+f.path("pki"), "MILLRACE_SERVER=head1:7400,head2:7400")
	cmd.Dir = f.path("client")
	return cmd
}

func (f *testFleet) runClient(args ...string) string {
	f.Helper()
	stdout, stderr, status := harness.Run(f, f.clientCommand(args...))
	if status != 0 {
		f.Fatalf("%v ended with status %d: %s", args, status, stderr)
	}
	return stdout
}

// startCoordinator starts a coordinator, and waits until it leads or follows a leader.
func (f *testFleet) startCoordinator(host string) {
	f.startOnHost(host, "coordinator", "--pki", f.path("pki"), "--store", f.path("store"), "--join", otherCoordinator(host)+":7401")
	f.await(host+" serves", func() bool {
		f.wantNoExitedProcesses()
		return f.describeCoordinator(host).GetTerm() > 0
	})
}

func otherCoordinator(host string) string {
	return fleetCoordinators[1-slices.Index(fleetCoordinators, host)]
}

func (f *testFleet) standby() string { return otherCoordinator(f.leader) }

func (f *testFleet) dial(host string) *api.Client {
	client, err := api.Dial(host+":7400", api.WithPKI(f.path("pki"), "operator"))
	must.OK(f, err)
	return client
}

// describeCoordinator returns a coordinator's status, or nil if it doesn't answer promptly.
func (f *testFleet) describeCoordinator(host string) *pb.DescribeCoordinatorResponse {
	client := f.dial(host)
	defer client.Close()
	ctx, cancel := context.WithTimeout(f.ctx, 2*time.Second)
	defer cancel()
	response, _ := client.DescribeCoordinator(ctx)
	return response
}

func (f *testFleet) isLeader(host string) bool { return f.describeCoordinator(host).GetIsLeader() }

// useLeader directs the test's calls to a coordinator that has become the leader.
func (f *testFleet) useLeader(host string) {
	if f.client != nil {
		f.client.Close()
	}
	f.leader = host
	f.client = f.dial(host)
}

// runningWorkers returns the workers that the test has started and not yet stopped, in the order of their numbers.
func (f *testFleet) runningWorkers() []string {
	return slices.DeleteFunc(slices.Clone(f.allWorkers), func(name string) bool { return f.processes[name] == nil })
}

// resize drains the last workers, or starts more in waves of a quarter of the largest fleet, until the given number is ready.
func (f *testFleet) resize(size int) {
	f.Helper()
	if running := f.runningWorkers(); len(running) > size {
		f.drain(running[size:])
	}

	waveSize := (len(f.allWorkers) + 3) / 4
	for have := len(f.runningWorkers()); have < size; have += waveSize {
		began := time.Now()
		wave := f.allWorkers[have:min(have+waveSize, size)]
		for _, name := range wave {
			f.startOnHost(name, "worker", "--token", f.path("token"), "--name", name, "--slots", fmt.Sprint(fleetWorkerSlots),
				"--allow-command", "*", "--sandbox", "off")
		}
		f.awaitAllReady()
		f.Logf("measured: the wave from %d to %d workers took %.1f s", have, have+len(wave), time.Since(began).Seconds())
	}
	f.awaitAllReady()
}

// drain drains workers, and waits until they have exited.
func (f *testFleet) drain(workers []string) {
	f.Helper()
	f.runClient(append([]string{"workers", "drain"}, workers...)...)
	f.await("the drained workers have exited", func() bool {
		return !slices.ContainsFunc(workers, func(name string) bool { return !hasProcessExited(f.processes[name]) })
	})
	f.kill(workers...)
}

// wantNoExitedProcesses fails the phase if a coordinator or a worker has exited on its own.
func (f *testFleet) wantNoExitedProcesses() {
	f.Helper()
	for host, p := range f.processes {
		if hasProcessExited(p) {
			f.kill(host)
			f.Fatalf("%s has ended with %v:\n%s", host, p.Cmd.ProcessState, f.readLogTail(host, 20))
		}
	}
}

func hasProcessExited(p *harness.Process) bool {
	select {
	case <-p.Done:
		return true
	default:
		return false
	}
}

// workersByName is the leader's view of the workers.
type workersByName map[string]*pb.Worker

// listWorkers allows a stale answer, so that polling doesn't make the leader write to its log. It ignores f.ctx,
// because the diagnostics need it after that has ended.
func (f *testFleet) listWorkers() (workersByName, error) {
	ctx, cancel := context.WithTimeout(context.Background(), fleetCallTimeout)
	defer cancel()
	list, err := f.client.AllowStale().Workers(ctx)
	workers := workersByName{}
	for _, w := range list {
		workers[w.GetName()] = w
	}
	return workers, err
}

func (listed workersByName) countReady(names []string) (ready int) {
	for _, name := range names {
		if listed[name].GetState() == pb.WorkerState_WORKER_STATE_READY {
			ready++
		}
	}
	return ready
}

func (f *testFleet) awaitAllReady() {
	f.Helper()
	running := f.runningWorkers()
	f.awaitReadyCount(running, len(running))
}

// awaitReadyCount waits until exactly the given number of these workers is ready.
func (f *testFleet) awaitReadyCount(workers []string, ready int) {
	f.Helper()
	f.await(fmt.Sprintf("%d of %d workers are ready", ready, len(workers)), func() bool {
		f.wantNoExitedProcesses()
		listed, err := f.listWorkers()
		return err == nil && listed.countReady(workers) == ready
	})
}
