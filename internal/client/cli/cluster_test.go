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

// process is a running coordinator or worker.
type process struct {
	*world
	*harness.Process
	facts map[string]string // the values that it printed at startup
	ended bool              // the test has waited for its end
}

// serve starts a coordinator or a worker, and reads the values that it prints at startup. When the test ends, the
// process is told to stop, and must exit successfully.
func (w *world) serve(args ...string) *process {
	w.Helper()
	started := harness.Serve(w, w.command(append(args, "--json")...))
	p := &process{world: w, Process: started, facts: started.Printed}
	w.Cleanup(func() {
		if !p.ended {
			p.Signal(syscall.SIGTERM)
			if got := p.wait(); got.status != 0 {
				w.Errorf("%v: status %d\n%s", args, got.status, got.stderr)
			}
		}
	})
	return p
}

// wait waits for the process to end by itself.
func (p *process) wait() outcome {
	p.ended = true
	status := p.Wait()
	return outcome{stderr: p.Log.String(), status: status}
}

// cluster is a test cluster: a coordinator, and workers that can read the world's folder.
type cluster struct {
	*world
	coordinator *process
}

// cluster starts a coordinator on loopback.
func (w *world) cluster(args ...string) *cluster {
	w.Helper()
	return &cluster{w, w.serve(append([]string{"coordinator"}, withDefault(args, "--listen", "127.0.0.1:0")...)...)}
}

// worker starts a worker, and waits until it has attached.
func (c *cluster) worker(name string, args ...string) *process {
	c.Helper()
	args = withDefault(withDefault(args, "--slots", "2"), "--sandbox", "auto")
	p := c.serve(append([]string{"worker", "--join", c.coordinator.facts["gossip"], "--name", name,
		"--data-root", c.dir, "--temp-dir", c.temp, "--allow-command", "*"}, args...)...)
	must.OK(c, p.AwaitAttached())
	return p
}

// ask runs a client command against the cluster.
func (c *cluster) ask(args ...string) outcome {
	c.Helper()
	return c.askWith("", args...)
}

func (c *cluster) askWith(stdin string, args ...string) outcome {
	c.Helper()
	cmd := c.client(args...)
	cmd.Stdin = io.MultiReader(strings.NewReader(stdin)) // MultiReader makes standard input a pipe, and not a file
	return c.finish(cmd)
}

// client returns a client process that has not been started.
func (c *cluster) client(args ...string) *exec.Cmd {
	c.Helper()
	cmd := c.command(args...)
	cmd.Env = append(cmd.Env, "MILLRACE_SERVER="+c.coordinator.facts["listen"])
	return cmd
}

// submit submits a job, and returns its ID.
func (c *cluster) submit(args ...string) string {
	c.Helper()
	got := c.ask(append([]string{"submit"}, args...)...)
	id := strings.TrimSuffix(got.stdout, "\n")
	if got.status != 0 || id == "" || strings.ContainsAny(id, " \n") {
		c.Fatalf("%v: %+v", args, got)
	}
	return id
}

// decode parses a protocol message from JSON.
func (w *world) decode(text string, into proto.Message) {
	w.Helper()
	if err := protojson.Unmarshal([]byte(text), into); err != nil {
		w.Fatalf("%v: %q", err, text)
	}
}

// summary decodes the summary that --json prints as the last line of standard error, beside a result.
func (w *world) summary(got outcome) *pb.Summary {
	w.Helper()
	summary := &pb.Summary{}
	w.decode(got.stderr[strings.LastIndex(got.stderr, "\n{")+1:], summary)
	return summary
}

// workers lists the workers. It waits until no worker is suspected of being down, which can briefly happen to a
// slow worker.
func (c *cluster) workers() []*pb.Worker {
	c.Helper()
	suspected := func(w *pb.Worker) bool { return w.GetState() == pb.WorkerState_WORKER_STATE_SUSPECTED }
	for {
		list := &pb.ListWorkersResponse{}
		c.decode(c.output(c.ask("workers", "--json")), list)
		if !slices.ContainsFunc(list.GetWorkers(), suspected) {
			return list.GetWorkers()
		}
	}
}

// jobs lists the jobs, newest first.
func (c *cluster) jobs() []*pb.Job {
	c.Helper()
	list := &pb.ListJobsResponse{}
	c.decode(c.output(c.ask("list", "--json")), list)
	return list.GetJobs()
}

// job returns a job's status.
func (c *cluster) job(id string) *pb.Job {
	c.Helper()
	job := &pb.Job{}
	c.decode(c.output(c.ask("get", "--json", id)), job)
	return job
}

func running(j *pb.Job) bool { return j.GetStats().GetBatchesRunning() > 0 }

// until polls a job until the condition holds.
func (c *cluster) until(id string, as func(*pb.Job) bool) *pb.Job {
	c.Helper()
	for {
		if job := c.job(id); as(job) {
			return job
		}
		if c.Failed() {
			c.FailNow()
		}
	}
}

// bookCluster starts a cluster with one worker, in a world with the test books.
func bookCluster(t *testing.T) *cluster {
	t.Helper()
	c := newWorld(t, books).cluster()
	c.worker("w1")
	return c
}

// interrupted runs a process, and sends it a signal once a text appears on its standard error.
func (w *world) interrupted(cmd *exec.Cmd, text string, by syscall.Signal) outcome {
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
			if err := cmd.Process.Signal(by); err != nil {
				w.Fatal(err)
			}
		}
		if err != nil {
			return w.outcomeOf(cmd, cmd.Wait(), stdout, stderr)
		}
	}
}

// write writes a file into the world's folder.
func (w *world) write(name, text string) {
	w.Helper()
	harness.WriteFile(w, filepath.Join(w.dir, name), text)
}

// fifo creates a named pipe. Opening one end blocks until the other end is opened.
func (w *world) fifo(name string) {
	w.Helper()
	if err := syscall.Mkfifo(filepath.Join(w.dir, name), 0o666); err != nil {
		w.Fatal(err)
	}
}

// release unblocks the reader of a named pipe.
func (w *world) release(name string) {
	w.Helper()
	file, err := os.OpenFile(filepath.Join(w.dir, name), os.O_WRONLY, 0)
	if err != nil {
		w.Fatal(err)
	}
	file.Close()
}

// output returns a command's standard output. It fails the test if the command failed.
func (w *world) output(got outcome) string {
	w.Helper()
	if got.status != 0 {
		w.Fatalf("%+v", got)
	}
	return strings.TrimSpace(got.stdout)
}

// withDefault puts a flag and its value before args, unless args has that flag.
func withDefault(args []string, flag, value string) []string {
	if slices.Contains(args, flag) {
		return args
	}
	return append([]string{flag, value}, args...)
}
