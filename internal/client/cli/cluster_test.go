package cli

import (
	"bufio"
	"bytes"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// serverProcess is a running coordinator or worker.
type serverProcess struct {
	*workspace
	*harness.Process
	startupInfo map[string]string // the values that it printed at startup
	wasAwaited  bool              // the test has waited for its end
}

// startServer starts a coordinator or a worker, and reads the values that it prints at startup. When the test ends, the
// process is told to stop, and must exit successfully.
func (w *workspace) startServer(args ...string) *serverProcess {
	w.Helper()
	started := harness.StartServer(w, w.newCommand(append(args, "--json")...))
	p := &serverProcess{workspace: w, Process: started, startupInfo: started.StartupValues}
	w.Cleanup(func() {
		if !p.wasAwaited {
			p.Signal(syscall.SIGTERM)
			if got := p.waitForExit(); got.exitStatus != 0 {
				w.Errorf("%v: status %d\n%s", args, got.exitStatus, got.stderr)
			}
		}
	})
	return p
}

// waitForExit waits for the process to end by itself.
func (p *serverProcess) waitForExit() commandResult {
	p.wasAwaited = true
	status := p.Wait()
	return commandResult{stderr: p.Log.String(), exitStatus: status}
}

// testCluster is a coordinator, with workers that can read the workspace's folder.
type testCluster struct {
	*workspace
	coordinator *serverProcess
}

// startCluster starts a coordinator on loopback.
func (w *workspace) startCluster(args ...string) *testCluster {
	w.Helper()
	return &testCluster{w, w.startServer(append([]string{"coordinator"}, withDefaultFlag(args, "--listen", "127.0.0.1:0")...)...)}
}

// startWorker starts a worker, and waits until it has attached.
func (c *testCluster) startWorker(name string, args ...string) *serverProcess {
	c.Helper()
	args = withDefaultFlag(withDefaultFlag(args, "--slots", "2"), "--sandbox", "auto")
	p := c.startServer(append([]string{"worker", "--join", c.coordinator.startupInfo["gossip"], "--name", name,
		"--data-root", c.dir, "--temp-dir", c.tempDir, "--allow-command", "*"}, args...)...)
	must.OK(c, p.AwaitAttached())
	return p
}

// runClient runs a client command against the cluster.
func (c *testCluster) runClient(args ...string) commandResult {
	c.Helper()
	return c.runClientWithStdin("", args...)
}

func (c *testCluster) runClientWithStdin(stdin string, args ...string) commandResult {
	c.Helper()
	cmd := c.clientCommand(args...)
	cmd.Stdin = io.MultiReader(strings.NewReader(stdin)) // MultiReader makes standard input a pipe, and not a file
	return c.runToExit(cmd)
}

// clientCommand returns a client process that has not been started.
func (c *testCluster) clientCommand(args ...string) *exec.Cmd {
	c.Helper()
	cmd := c.newCommand(args...)
	cmd.Env = append(cmd.Env, "MILLRACE_SERVER="+c.coordinator.startupInfo["listen"])
	return cmd
}

// submit submits a job, and returns its ID.
func (c *testCluster) submit(args ...string) string {
	c.Helper()
	got := c.runClient(append([]string{"submit"}, args...)...)
	id := strings.TrimSuffix(got.stdout, "\n")
	if got.exitStatus != 0 || id == "" || strings.ContainsAny(id, " \n") {
		c.Fatalf("%v: %+v", args, got)
	}
	return id
}

// decodeProtoJSON parses a protocol message from JSON.
func (w *workspace) decodeProtoJSON(text string, into proto.Message) {
	w.Helper()
	if err := protojson.Unmarshal([]byte(text), into); err != nil {
		w.Fatalf("%v: %q", err, text)
	}
}

// parseSummary decodes the summary that --json prints as the last line of standard error, beside a result.
func (w *workspace) parseSummary(got commandResult) *pb.Summary {
	w.Helper()
	summary := &pb.Summary{}
	w.decodeProtoJSON(got.stderr[strings.LastIndex(got.stderr, "\n{")+1:], summary)
	return summary
}

// listWorkers lists the workers. It waits until no worker is suspected of being down, which can briefly happen to a
// slow worker.
func (c *testCluster) listWorkers() []*pb.Worker {
	c.Helper()
	suspected := func(w *pb.Worker) bool { return w.GetState() == pb.WorkerState_WORKER_STATE_SUSPECTED }
	for {
		list := &pb.ListWorkersResponse{}
		c.decodeProtoJSON(c.mustStdout(c.runClient("workers", "--json")), list)
		if !slices.ContainsFunc(list.GetWorkers(), suspected) {
			return list.GetWorkers()
		}
	}
}

// listJobs lists the jobs, newest first.
func (c *testCluster) listJobs() []*pb.Job {
	c.Helper()
	list := &pb.ListJobsResponse{}
	c.decodeProtoJSON(c.mustStdout(c.runClient("list", "--json")), list)
	return list.GetJobs()
}

// getJob returns a job's status.
func (c *testCluster) getJob(id string) *pb.Job {
	c.Helper()
	job := &pb.Job{}
	c.decodeProtoJSON(c.mustStdout(c.runClient("get", "--json", id)), job)
	return job
}

func hasRunningBatch(j *pb.Job) bool { return j.GetStats().GetBatchesRunning() > 0 }

// pollJobUntil polls a job until the condition holds.
func (c *testCluster) pollJobUntil(id string, condition func(*pb.Job) bool) *pb.Job {
	c.Helper()
	for {
		if job := c.getJob(id); condition(job) {
			return job
		}
		if c.Failed() {
			c.FailNow()
		}
	}
}

// startClusterWithBooks starts a cluster with one worker, in a workspace with the test books.
func startClusterWithBooks(t *testing.T) *testCluster {
	t.Helper()
	c := newWorkspace(t, bookFiles).startCluster()
	c.startWorker("w1")
	return c
}

// signalOnStderrText runs a process, and sends it a signal once a text appears on its standard error.
func (w *workspace) signalOnStderrText(cmd *exec.Cmd, text string, sig syscall.Signal) commandResult {
	w.Helper()
	pipe, err := cmd.StderrPipe()
	if err != nil {
		w.Fatal(err)
	}
	stdout := &bytes.Buffer{}
	cmd.Stdout = stdout
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}
	stderr, lines := &bytes.Buffer{}, bufio.NewReader(pipe)
	for sent := false; ; {
		line, err := lines.ReadString('\n')
		stderr.WriteString(line)
		if !sent && strings.Contains(line, text) {
			sent = true
			if err := cmd.Process.Signal(sig); err != nil {
				w.Fatal(err)
			}
		}
		if err != nil {
			return w.resultAfterWait(cmd, cmd.Wait(), stdout, stderr)
		}
	}
}

// writeFile writes a file into the workspace's folder.
func (w *workspace) writeFile(name, text string) {
	w.Helper()
	harness.WriteFile(w, filepath.Join(w.dir, name), text)
}

// makeFIFO creates a named pipe. Opening one end blocks until the other end is opened.
func (w *workspace) makeFIFO(name string) {
	w.Helper()
	if err := syscall.Mkfifo(filepath.Join(w.dir, name), 0o666); err != nil {
		w.Fatal(err)
	}
}

// unblockFIFO unblocks the reader of a named pipe.
func (w *workspace) unblockFIFO(name string) {
	w.Helper()
	file, err := os.OpenFile(filepath.Join(w.dir, name), os.O_WRONLY, 0)
	if err != nil {
		w.Fatal(err)
	}
	file.Close()
}

// mustStdout returns a command's standard output. It fails the test if the command failed.
func (w *workspace) mustStdout(got commandResult) string {
	w.Helper()
	if got.exitStatus != 0 {
		w.Fatalf("%+v", got)
	}
	return strings.TrimSpace(got.stdout)
}

// withDefaultFlag puts a flag and its value before args, unless args has that flag.
func withDefaultFlag(args []string, flag, value string) []string {
	if slices.Contains(args, flag) {
		return args
	}
	return append([]string{flag, value}, args...)
}
