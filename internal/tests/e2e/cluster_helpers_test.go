//go:build unix

package e2e

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// cluster is a coordinator and its workers, each a separate process on loopback.
type cluster struct {
	*testEnv
	coordinator      *process
	coordinatorFlags []string // the coordinator's flags
	workerEnv        []string // the workers' environment
	joinAddress      string   // the gossip address at which new workers join; by default, the coordinator's
	members          map[string]*process
	// canDial says that the test's own process can call the coordinator. Otherwise it runs a command for each status.
	canDial bool
}

// newCluster starts a coordinator with the given flags. It also starts the given number of workers, named w1, w2
// and so on. Each worker has one slot and all permissions. The processes end with the test.
func (w *testEnv) newCluster(workers int, flags ...string) *cluster {
	w.Helper()
	if !w.isQuick {
		longtest.SkipCostly(w)
	}
	c := &cluster{testEnv: w, coordinatorFlags: flags, members: map[string]*process{}, canDial: true}
	ports, err := harness.FreePorts(2) // fixed ports, so that the coordinator can be restarted on them
	must.OK(w, err)
	c.coordinator = c.startCoordinator("127.0.0.1:"+ports[0], "127.0.0.1:"+ports[1])
	w.extraEnv = append(w.extraEnv, "MILLRACE_SERVER="+c.serverAddress())
	for i := range workers {
		c.startWorker(fmt.Sprintf("w%d", i+1))
	}
	for i := range workers {
		c.awaitWorkerReady(fmt.Sprintf("w%d", i+1))
	}
	return c
}

// startCoordinator starts a coordinator. All coordinators of a cluster share one store.
func (c *cluster) startCoordinator(listen, gossip string, flags ...string) *process {
	c.Helper()
	flags = withDefaults(slices.Concat(c.coordinatorFlags, flags), "--log", "debug", "--listen", listen, "--gossip", gossip, "--store", c.path("store"))
	return c.spawnAndAwaitStartup(millraceBinary, append([]string{"coordinator"}, flags...)...)
}

// withDefaults prepends default flags to args, except for flags that args already has. The defaults are given as a
// flat list: a flag, its value, the next flag, and so on.
func withDefaults(args []string, pairs ...string) (all []string) {
	for pair := range slices.Chunk(pairs, 2) {
		if !slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg+"=", pair[0]+"=") }) {
			all = append(all, pair...)
		}
	}
	return append(all, args...)
}

func (c *cluster) serverAddress() string { return c.coordinator.startupFields["listen"] }
func (c *cluster) gossipAddress() string { return c.coordinator.startupFields["gossip"] }

// startWorker starts a worker with one slot and all permissions. The flags override these defaults.
func (c *cluster) startWorker(name string, flags ...string) *process {
	c.Helper()
	return c.startRestrictedWorker(c.binary, name, append([]string{"--data-root", c.dir, "--allow-command", "*", "--allow-connect", "*"}, withDefaults(flags, "--sandbox", "auto")...)...)
}

// startRestrictedWorker starts a worker that has only the permissions in its flags.
func (c *cluster) startRestrictedWorker(program, name string, flags ...string) *process {
	c.Helper()
	temp := c.path("temp-" + name)
	if err := os.MkdirAll(temp, 0o755); err != nil {
		c.Fatal(err)
	}
	args := append([]string{"worker", "--join", cmp.Or(c.joinAddress, c.gossipAddress())}, withDefaults(flags, "--log", "debug", "--name", name, "--slots", "1", "--temp-dir", temp)...)
	p := c.spawnAndAwaitStartup(program, args...)
	c.members[name] = p
	return p
}

// awaitWorkerReady waits until the coordinator reports a worker as ready.
func (c *cluster) awaitWorkerReady(name string) {
	c.Helper()
	c.eventually("worker "+name+" is ready", func() bool { return c.workerState(name) == "ready" })
}

// eventually polls until a condition holds. Use it to wait for a change that doesn't appear in any process's log.
func (c *cluster) eventually(what string, condition func() bool) {
	c.Helper()
	if !harness.Eventually(c.waitTimeout, condition) {
		c.Fatalf("never: %s\n%s\nfiles: %q", what, c.logs(), c.findFiles("."))
	}
}

// logs returns the end of each process's log.
func (c *cluster) logs() string {
	var b strings.Builder
	add := func(name string, p *process) {
		var kept strings.Builder
		for line := range strings.Lines(p.log.String()) {
			if !strings.Contains(line, "msg=gossip says") {
				kept.WriteString(line)
			}
		}
		text := kept.String()
		fmt.Fprintf(&b, "--- %s:\n%s\n", name, text[max(0, len(text)-3000):])
	}
	if c.coordinator != nil {
		add("coordinator", c.coordinator)
	}
	for name, p := range c.members {
		add(name, p)
	}
	return b.String()
}

// submitAndWait submits a job and waits for its end.
func (c *cluster) submitAndWait(args ...string) runResult {
	c.Helper()
	return c.run(append([]string{"submit", "--wait"}, args...)...)
}

// submitAsync submits a job, and returns its ID without waiting.
func (c *cluster) submitAsync(args ...string) string {
	c.Helper()
	got := c.run(append([]string{"submit"}, args...)...)
	if got.status != 0 {
		c.Fatalf("submit: %+v", got)
	}
	return strings.TrimSpace(got.stdout)
}

// runAndDecode runs a command with --json, and parses the protocol message that it prints.
func (c *cluster) runAndDecode(into proto.Message, args ...string) {
	c.Helper()
	got := c.run(append(args, "--json")...)
	if err := protojson.Unmarshal([]byte(got.stdout), into); err != nil {
		c.Fatalf("%v: %v\n%+v", args, err, got)
	}
}

// callCoordinator makes one call to the coordinator, as the operator if the cluster has certificates. Tests poll this way,
// because a command costs far more: most of its time goes into starting the binary.
func callCoordinator[T any](c *cluster, call func(context.Context, *api.Client) (T, error)) T {
	c.Helper()
	var options []api.DialOption
	if len(c.listFolder("pki")) > 0 {
		options = append(options, api.WithPKI(c.path("pki"), "operator"))
	}
	client, err := api.Dial(c.serverAddress(), options...)
	if err != nil {
		c.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(c.Context(), c.waitTimeout)
	defer cancel()
	answer, err := call(ctx, client)
	if err != nil {
		c.Fatalf("%v\n%s", err, c.logs())
	}
	return answer
}

// worker returns a worker's status, or nil if the coordinator doesn't know it.
func (c *cluster) worker(name string) *pb.Worker {
	c.Helper()
	list := &pb.ListWorkersResponse{}
	if c.canDial {
		list = callCoordinator(c, func(ctx context.Context, client *api.Client) (*pb.ListWorkersResponse, error) {
			return client.Fleet(ctx)
		})
	} else {
		c.runAndDecode(list, "workers")
	}
	for _, w := range list.GetWorkers() {
		if w.GetName() == name {
			return w
		}
	}
	return nil
}

// workerState returns a worker's state as the command "millrace workers" prints it.
func (c *cluster) workerState(name string) string {
	return jobspec.EnumShortName(c.worker(name).GetState())
}

func (c *cluster) job(id string) *pb.Job {
	c.Helper()
	if c.canDial {
		return callCoordinator(c, func(ctx context.Context, client *api.Client) (*pb.Job, error) { return client.Get(ctx, id) })
	}
	job := &pb.Job{}
	c.runAndDecode(job, "get", id)
	return job
}

// waitReasons returns the reasons why a job's work waits.
func (c *cluster) waitReasons(id string) string {
	c.Helper()
	explained := &workpb.ExplainJobResponse{}
	c.runAndDecode(explained, "get", "--explain", id)
	return strings.Join(explained.GetWaiting(), " ")
}

// awaitJobEnd waits until a job ends, and checks its final state.
func (c *cluster) awaitJobEnd(id, state string) {
	c.Helper()
	c.run("get", "--watch", id)
	if j := c.job(id); jobspec.EnumShortName(j.GetState()) != state {
		c.Errorf("job %s is %s, want %s: %+v\n%s", id, j.State, state, j, c.logs())
	}
}

// process is a child process that runs in the background. The lowercase fields are aliases for those of
// harness.Process, except for sick.
type process struct {
	*harness.Process
	cmd           *exec.Cmd
	out           *bufio.Reader
	startupFields map[string]string
	log           *harness.Log
	done          <-chan struct{}
	mayLogErrors  bool // the process is allowed to log errors
}

// spawnAndAwaitStartup starts a coordinator or a worker, and waits until it has printed its addresses.
func (c *cluster) spawnAndAwaitStartup(program string, args ...string) *process {
	c.Helper()
	return c.awaitStartup(c.spawn(program, args...))
}

// awaitStartup waits until a coordinator or a worker has printed its addresses.
func (c *cluster) awaitStartup(p *process) *process {
	c.Helper()
	must.OK(c, p.AwaitStartup())
	return p
}

// pythonFolders returns the folders of the Python installation, which sandboxed programs must be allowed
// to read.
var pythonFolders = sync.OnceValue(func() string {
	path, err := exec.LookPath("python3")
	if err != nil {
		return ""
	}
	prefix, err := exec.Command(path, "-c", "import sys; print(sys.base_prefix)").Output()
	if err != nil {
		return ""
	}
	return filepath.Dir(filepath.Dir(path)) + "," + strings.TrimSpace(string(prefix))
})

// spawn starts a process, and kills it when the test ends.
func (c *cluster) spawn(program string, args ...string) *process {
	c.Helper()
	cmd := exec.Command(program, args...)
	cmd.Dir = c.dir
	cmd.Env = c.folders.Env(slices.Concat([]string{"MILLRACE_ALLOW_READ=" + pythonFolders()}, c.testEnv.extraEnv, c.workerEnv)...)
	started := harness.Start(c, cmd)
	p := &process{Process: started, cmd: cmd, out: started.Stdout, startupFields: started.StartupValues, log: started.Log, done: started.Done}
	c.Cleanup(func() {
		p.kill()
		for _, word := range []string{"panic:", "DATA RACE", "level=ERROR"} {
			if p.log.HasLineWith(word) && !p.mayLogErrors {
				c.Errorf("%q said:\n%s", p.cmd.Args[1:], p.log)
			}
		}
	})
	return p
}

// kill kills the process, and waits until it has exited. It first resumes the process, in case it is suspended.
func (p *process) kill() {
	p.Signal(syscall.SIGCONT)
	p.Kill()
}

// waitForLog waits until a process has logged a line with all the words.
func (c *cluster) waitForLog(p *process, words ...string) {
	c.Helper()
	if err := p.AwaitLog(c.waitTimeout, words...); err != nil {
		c.Fatalf("%v\n%s", err, c.logs())
	}
}

// awaitExit waits until a process exits, and checks its status and its log.
func (c *cluster) awaitExit(p *process, status int, messages ...string) {
	c.Helper()
	select {
	case <-p.done:
	case <-time.After(c.waitTimeout):
		c.Fatalf("%q does not end:\n%s", p.cmd.Args, c.logs())
	}
	if got := p.cmd.ProcessState.ExitCode(); got != status {
		c.Errorf("%q ended with status %d, want %d:\n%s", p.cmd.Args[1:], got, status, p.log)
	}
	for _, text := range messages {
		if !strings.Contains(p.log.String(), text) {
			c.Errorf("%q did not say %q:\n%s", p.cmd.Args[1:], text, p.log)
		}
	}
}

// findFiles returns the paths of all files below a folder.
func (w *testEnv) findFiles(folder string) []string {
	var all []string
	filepath.WalkDir(w.path(folder), func(path string, entry os.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			all = append(all, path)
		}
		return nil
	})
	return all
}
