//go:build linux && cgo

package sequences

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker"
)

const (
	// patience is how long a command may take before it counts as hanging.
	patience = 3 * time.Minute
	// processVariable is the environment variable with the number of a process. The process's programs inherit it.
	processVariable = "SEQUENCES_PROCESS"
	// commandsPerShell is how many commands a shell process runs before it is replaced. This bounds its memory,
	// because each command leaks its flags.
	commandsPerShell = 100
)

// lab has the long-lived processes of one parallel subtest: a coordinator, a worker, Python, and a "shell" that
// runs millrace commands in its own process. Thanks to these processes, most commands don't need to start a new
// one. A lab runs one command at a time.
type lab struct {
	t                  *testing.T
	root               string
	env                []string
	workerFlags        []string
	wire               tripwire
	folders, processes int // how many have been created so far

	listen, gossip, store              string // the coordinator's addresses and store
	coordinator, worker, shell, python *process
}

func newLab(t *testing.T) *lab {
	l := &lab{t: t, root: must.Get(filepath.EvalSymlinks(t.TempDir()))}
	l.env = harness.NewFolders(t).Env("GOGC=400", "OPENBLAS_NUM_THREADS=1")
	t.Cleanup(func() { l.worker.stop(); l.shell.stop(); l.python.stop() })
	return l
}

// newFolder makes a working directory. Its name is also valid for a table or a topic.
func (l *lab) newFolder() string {
	l.folders++
	dir := filepath.Join(l.root, fmt.Sprint("s", l.folders))
	must.Do(os.Mkdir(dir, 0o755))
	return dir
}

// process is a child with pipes, in a process group of its own.
type process struct {
	*harness.Process
	in            io.Writer
	number, calls int
}

// command returns a command for launch. The role is the value of roleVariable.
func (l *lab) command(role, program string, args ...string) *exec.Cmd {
	cmd := exec.Command(program, args...)
	cmd.Env, cmd.Stderr = append(slices.Clone(l.env), roleVariable+"="+role), os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	return cmd
}

// launch gives a command the next number, and starts it with harness.Launch or with the tripwire's launch.
func (l *lab) launch(cmd *exec.Cmd, with func(*exec.Cmd) (*harness.Process, error)) *process {
	l.processes++
	cmd.Env = append(cmd.Env, fmt.Sprint(processVariable, "=", l.processes))
	in := must.Get(cmd.StdinPipe())
	return &process{Process: must.Get(with(cmd)), in: in, number: l.processes}
}

// start starts the test's own binary as Millrace or as a shell, under the tripwire.
func (l *lab) start(role string, args ...string) *process {
	return l.launch(l.command(role, harness.Self(), args...), l.wire.launch)
}

// kill kills the process and its children. It doesn't wait, because the tripwire calls it during a system call
// of that process.
func (p *process) kill() { p.Signal(syscall.SIGKILL) }

// stop kills the process, if there is one, and waits until it has exited.
func (p *process) stop() {
	if p != nil {
		p.Close()
	}
}

// call sends a request to the process as a line of JSON, and decodes the line that it answers with.
func (p *process) call(request, reply any) error {
	p.calls++
	defer time.AfterFunc(patience, p.kill).Stop()
	if err := json.NewEncoder(p.in).Encode(request); err != nil {
		return err
	}
	line, err := p.Out.ReadBytes('\n')
	return errors.Join(err, json.Unmarshal(line, reply))
}

func (l *lab) startCluster() {
	l.listen, l.store = "127.0.0.1:0", l.t.TempDir()
	l.t.Cleanup(func() { l.coordinator.stop() })
	l.restartCluster()
	l.env = append(l.env, "MILLRACE_SERVER="+l.listen)
}

func (l *lab) restartCluster() {
	l.coordinator.stop()
	l.worker.stop()
	l.coordinator = l.launch(l.command("program", harness.Self(), "coordinator", "--listen", l.listen, "--gossip", "127.0.0.1:0",
		"--store", l.store, "--keep-jobs", "50", "--log", "error"), harness.Launch)
	must.Do(l.coordinator.AwaitStartup())
	l.listen, l.gossip = l.coordinator.Printed["listen"], l.coordinator.Printed["gossip"]
	l.restartWorker()
}

func (l *lab) restartWorker() {
	l.worker.stop()
	l.worker = l.start("program", append([]string{
		"worker", "--name", fmt.Sprint("w", l.processes), "--join", l.gossip, "--gossip", "127.0.0.1:0", "--slots", "2", "--log", "error",
		"--data-root", l.root, "--allow-connect", "*", "--allow-command", "*", "--allow-env", processVariable, "--sandbox", "off",
	}, l.workerFlags...)...)
	must.Do(l.worker.AwaitStartup())
}

// command is a command line of Millrace.
type command struct {
	Dir   string
	Args  []string
	Stdin string
}

// outcome is what a command has printed.
type outcome struct {
	Status         int
	Stdout, Stderr string
	End            string // the last line of --events
}

// summary returns the summary in the command's last event.
func (o outcome) summary() *pb.Summary {
	event := &pb.Event{}
	must.Do(protojson.Unmarshal([]byte(cmp.Or(o.End, "{}")), event))
	return event.GetEnd()
}

// readyShell returns the shell for the next command.
func (l *lab) readyShell() *process {
	if l.shell == nil || l.shell.Exited() || l.shell.calls >= commandsPerShell {
		l.shell.stop()
		l.shell = l.start("shell")
	}
	return l.shell
}

// run lets a shell run a command. The status is -1 if the shell dies.
func (p *process) run(c command) (o outcome) {
	if err := p.call(c, &o); err != nil {
		p.stop()
		return outcome{Status: -1, Stderr: "the command was killed, has crashed, or hangs"}
	}
	return o
}

// runOverWire starts a command with the tripwire armed. If the command reaches its nth operation on the
// destination, the victim process is killed just before that operation. File operations count only below the given
// folder.
func (l *lab) runOverWire(shell *process, c command, victim *process, n int, folder string) (killed bool, ended chan outcome) {
	tripped, ended := make(chan struct{}), make(chan outcome, 1)
	l.wire.arm(n, folder, func() { victim.kill(); close(tripped) })
	go func() { ended <- shell.run(c) }()
	select {
	case o := <-ended:
		ended <- o
	case <-tripped:
	}
	return l.wire.disarm(), ended
}

// serveCommands is the main loop of a shell process. It reads millrace commands from standard input, and runs them
// in this process.
func serveCommands(functions []worker.Function) {
	requests, replies := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	commands := make(chan command)
	go func() {
		for c := (command{}); requests.Decode(&c) == nil; c = (command{}) {
			commands <- c
		}
		os.Exit(1) // exit at once: the test has ended, so a running command could wait forever
	}()
	for c := range commands {
		must.Do(os.Chdir(c.Dir))
		stdin, feed, err := os.Pipe()
		must.Do(err)
		must.Get(feed.WriteString(c.Stdin))
		must.Do(feed.Close())
		stdout, stderr, events := must.Get(os.CreateTemp("", "")), must.Get(os.CreateTemp("", "")), must.Get(os.CreateTemp("", ""))
		os.Stdin, os.Stdout, os.Stderr = stdin, stdout, stderr
		if c.Args[0] != "dead" { // that command has no events
			c.Args = slices.Insert(c.Args, 1, "--events="+events.Name())
		}
		status := cli.Run(c.Args, functions...)
		stdin.Close()
		lines := strings.Split(strings.TrimSpace(take(events)), "\n")
		must.Do(replies.Encode(outcome{status, take(stdout), take(stderr), lines[len(lines)-1]}))
	}
}

// take returns a temporary file's content, and removes the file.
func take(f *os.File) string {
	defer os.Remove(f.Name())
	f.Close()
	return string(must.Get(os.ReadFile(f.Name())))
}

func (l *lab) startPython() {
	if _, err := exec.LookPath("python3"); err != nil {
		l.t.Skip("SKIPPED: there is no python3")
	}
	l.python = l.launch(l.command("", "python3", "testdata/tools.py"), harness.Launch)
	if _, err := l.python.Out.ReadString('\n'); err != nil {
		l.t.Skip("SKIPPED: Python lacks duckdb or pyarrow")
	}
}

// tool calls a function of testdata/tools.py.
func (l *lab) tool(function string, args ...any) ([]seenRow, error) {
	var reply struct {
		Rows  []seenRow
		Error string
	}
	must.Do(l.python.call(append([]any{function}, args...), &reply))
	if reply.Error != "" {
		return nil, errors.New(reply.Error)
	}
	return reply.Rows, nil
}
