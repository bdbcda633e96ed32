//go:build unix

package main_test

import (
	"bufio"
	"bytes"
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
	"github.com/millrace/millrace/internal/store/storetest"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// cluster is a coordinator and workers on loopback, each a process.
type cluster struct {
	*world
	coordinator *process
	flags       []string // of the coordinator
	env         []string // of workers
	members     map[string]*process
}

// newCluster starts a coordinator with flags, and so many workers of one slot,
// w1, w2 and so on, that may do everything. They end with the test.
func (w *world) newCluster(workers int, flags ...string) *cluster {
	w.Helper()
	if !longtest.Full() {
		w.Skip("SKIPPED: clusters of processes run in make long")
	}
	c := &cluster{world: w, flags: flags, members: map[string]*process{}}
	ports, err := storetest.FreePorts(2) // where it can be started again
	if err != nil {
		w.Fatal(err)
	}
	c.coordinator = c.boss("127.0.0.1:"+ports[0], "127.0.0.1:"+ports[1])
	w.env = append(w.env, "MILLRACE_SERVER="+c.server())
	for i := range workers {
		c.start(fmt.Sprintf("w%d", i+1))
	}
	for i := range workers {
		c.attached(fmt.Sprintf("w%d", i+1))
	}
	return c
}

// boss starts a coordinator. All of a cluster have one store.
func (c *cluster) boss(listen, gossip string, flags ...string) *process {
	c.Helper()
	args := []string{"coordinator", "--log", "debug", "--listen", listen, "--gossip", gossip, "--store", c.path("store")}
	return c.launch(millrace, slices.Concat(args, c.flags, flags)...)
}

func (c *cluster) server() string { return c.coordinator.said["listen"] }
func (c *cluster) gossip() string { return c.coordinator.said["gossip"] }

// start starts a worker of this name with one slot; flags come last and win.
func (c *cluster) start(name string, flags ...string) *process {
	c.Helper()
	return c.startProgram(c.program, name, append([]string{"--data-root", c.dir, "--allow-command", "*", "--allow-connect", "*", "--sandbox", "auto"}, flags...)...)
}

// startProgram starts a worker that may do only what its flags say.
func (c *cluster) startProgram(program, name string, flags ...string) *process {
	c.Helper()
	temp := c.path("temp-" + name)
	if err := os.MkdirAll(temp, 0o755); err != nil {
		c.Fatal(err)
	}
	args := append([]string{
		"worker", "--log", "debug", "--name", name, "--join", c.gossip(), "--slots", "1", "--temp-dir", temp,
	}, flags...)
	p := c.launch(program, args...)
	c.members[name] = p
	return p
}

// attached waits until the coordinator has heard of a worker's process.
func (c *cluster) attached(name string) {
	c.Helper()
	c.eventually("worker "+name+" is ready", func() bool { return c.workerState(name) == "ready" })
}

// eventually waits for what no process says of itself.
func (c *cluster) eventually(what string, is func() bool) {
	c.Helper()
	deadline := time.After(patience)
	for tick := time.Tick(50 * time.Millisecond); !is(); {
		select {
		case <-tick:
		case <-deadline:
			c.Fatalf("never: %s\n%s\nfiles: %q", what, c.logs(), c.find("."))
		}
	}
}

// logs are the ends of what all processes logged.
func (c *cluster) logs() string {
	var b strings.Builder
	tell := func(name string, p *process) {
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
		tell("coordinator", c.coordinator)
	}
	for name, p := range c.members {
		tell(name, p)
	}
	return b.String()
}

// submit submits a job and waits for its end.
func (c *cluster) submit(args ...string) outcome {
	c.Helper()
	return c.run(append([]string{"submit", "--wait"}, args...)...)
}

// begin submits a job, and returns its identifier at once.
func (c *cluster) begin(args ...string) string {
	c.Helper()
	got := c.run(append([]string{"submit"}, args...)...)
	if got.status != 0 {
		c.Fatalf("submit: %+v", got)
	}
	return strings.TrimSpace(got.stdout)
}

// decode runs a command with --json, and parses the protocol message that it prints.
func (c *cluster) decode(into proto.Message, args ...string) {
	c.Helper()
	got := c.run(append(args, "--json")...)
	if err := protojson.Unmarshal([]byte(got.stdout), into); err != nil {
		c.Fatalf("%v: %v\n%+v", args, err, got)
	}
}

// worker returns a worker's status, or nil if the coordinator doesn't know it.
func (c *cluster) worker(name string) *pb.Worker {
	c.Helper()
	list := &pb.ListWorkersResponse{}
	c.decode(list, "workers")
	for _, w := range list.GetWorkers() {
		if w.GetName() == name {
			return w
		}
	}
	return nil
}

// workerState returns a worker's state as the table of workers shows it.
func (c *cluster) workerState(name string) string { return api.ShortName(c.worker(name).GetState()) }

func (c *cluster) job(id string) *pb.Job {
	c.Helper()
	job := &pb.Job{}
	c.decode(job, "get", id)
	return job
}

// waitReasons returns the reasons why a job's work waits.
func (c *cluster) waitReasons(id string) string {
	c.Helper()
	explained := &pb.ExplainJobResponse{}
	c.decode(explained, "explain", id)
	return strings.Join(explained.GetWaiting(), " ")
}

// ends waits for a job's end, and for the state that it ends in.
func (c *cluster) ends(id, state string) {
	c.Helper()
	c.run("watch", id)
	if j := c.job(id); api.ShortName(j.GetState()) != state {
		c.Errorf("job %s is %s, want %s: %+v\n%s", id, j.State, state, j, c.logs())
	}
}

// process is one that runs beside the test.
type process struct {
	cmd  *exec.Cmd
	out  *bufio.Reader
	said map[string]string // what it printed of itself
	log  *log
	done chan struct{} // closed when it has ended
	sick bool          // it may log errors
}

// log gathers what a process logs, and wakes those who wait for words in it.
type log struct {
	mu     sync.Mutex
	text   bytes.Buffer
	change chan struct{}
}

func (l *log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	close(l.change)
	l.change = make(chan struct{})
	return l.text.Write(p)
}

func (l *log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// has says whether all words are in one line, and what is closed once there is
// more to look at.
func (l *log) has(words []string) (bool, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for line := range strings.Lines(l.text.String()) {
		if !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(line, word) }) {
			return true, nil
		}
	}
	return false, l.change
}

// launch starts a process that prints what it is, and waits until it has.
func (c *cluster) launch(program string, args ...string) *process {
	c.Helper()
	return c.started(c.spawn(program, args...), args[0])
}

// started waits until a "coordinator" or a "worker" has printed its addresses.
func (c *cluster) started(p *process, kind string) *process {
	c.Helper()
	for _, key := range map[string][]string{"coordinator": {"listen", "gossip"}, "worker": {"name", "gossip"}}[kind] {
		for p.said[key] == "" {
			line, err := p.out.ReadString('\n')
			if err != nil {
				<-p.done
				c.Fatalf("%q ended: %v\n%s", p.cmd.Args, err, p.log)
			}
			name, value, _ := strings.Cut(strings.TrimSpace(line), " ")
			p.said[name] = value
		}
	}
	return p
}

// pythonFolders are what programs on workers must see for Python, which may lie anywhere.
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

// spawn starts a process that ends with the test at the latest.
func (c *cluster) spawn(program string, args ...string) *process {
	c.Helper()
	cmd := exec.Command(program, args...)
	cmd.Dir = c.dir
	cmd.Env = slices.Concat(os.Environ(), []string{"TMPDIR=" + c.temp, "MILLRACE_ALLOW_READ=" + pythonFolders()}, c.world.env, c.env)
	cmd.WaitDelay = 5 * time.Second
	reader, writer, err := os.Pipe()
	if err != nil {
		c.Fatal(err)
	}
	p := &process{
		cmd: cmd, out: bufio.NewReader(reader), said: map[string]string{},
		log: &log{change: make(chan struct{})}, done: make(chan struct{}),
	}
	cmd.Stdout, cmd.Stderr = writer, p.log
	if err := cmd.Start(); err != nil {
		c.Fatal(err)
	}
	writer.Close()
	go func() {
		cmd.Wait() // its status is in the ProcessState
		close(p.done)
	}()
	c.Cleanup(func() {
		p.kill()
		reader.Close()
		for _, word := range []string{"panic:", "DATA RACE", "level=ERROR"} {
			if said, _ := p.log.has([]string{word}); said && !p.sick {
				c.Errorf("%q said:\n%s", p.cmd.Args[1:], p.log)
			}
		}
	})
	return p
}

// kill ends a process at once, if it has not ended.
func (p *process) kill() {
	p.cmd.Process.Signal(syscall.SIGCONT) // it may be stopped
	p.cmd.Process.Kill()
	<-p.done
}

// hears waits until a process has logged a line with all these words.
func (c *cluster) hears(p *process, words ...string) {
	c.Helper()
	deadline := time.After(patience)
	for {
		said, change := p.log.has(words)
		if said {
			return
		}
		select {
		case <-change:
		case <-p.done:
			if said, _ := p.log.has(words); !said {
				c.Fatalf("ended without %q:\n%s", words, p.log)
			}
			return
		case <-deadline:
			c.Fatalf("never said %q:\n%s", words, c.logs())
		}
	}
}

// exits waits for a process to end, and checks with which status.
func (c *cluster) exits(p *process, status int, said ...string) {
	c.Helper()
	select {
	case <-p.done:
	case <-time.After(patience):
		c.Fatalf("%q does not end:\n%s", p.cmd.Args, c.logs())
	}
	if got := p.cmd.ProcessState.ExitCode(); got != status {
		c.Errorf("%q ended with status %d, want %d:\n%s", p.cmd.Args[1:], got, status, p.log)
	}
	for _, text := range said {
		if !strings.Contains(p.log.String(), text) {
			c.Errorf("%q did not say %q:\n%s", p.cmd.Args[1:], text, p.log)
		}
	}
}

// find names all files below a folder.
func (w *world) find(folder string) []string {
	var all []string
	filepath.WalkDir(w.path(folder), func(path string, entry os.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			all = append(all, path)
		}
		return nil
	})
	return all
}
