//go:build linux && cgo

package modeltest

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
	// commandTimeout is how long a command may take before it counts as hanging.
	commandTimeout = 3 * time.Minute
	// processNumberEnvVar is the environment variable with the number of a process. The process's programs inherit it.
	processNumberEnvVar = "SEQUENCES_PROCESS"
	// maxCommandsPerShell is how many commands a shell process runs before it is replaced. This bounds its memory,
	// because each command leaks its flags.
	maxCommandsPerShell = 100
)

// testEnvironment has the long-lived processes of one parallel subtest: a coordinator, a worker, Python, and a "shell"
// that runs many millrace commands inside one process. Reusing these processes saves most commands the cost of starting
// one. An environment runs one command at a time.
type testEnvironment struct {
	t                         *testing.T
	rootDir                   string
	envVars                   []string
	workerFlags               []string
	tripwire                  tripwire
	folderCount, processCount int // how many have been created so far

	coordinatorAddress, gossipAddress, storeDir string // the coordinator's addresses and store
	coordinator, worker, commandShell, python   *childProcess
}

func newTestEnvironment(t *testing.T) *testEnvironment {
	env := &testEnvironment{t: t, rootDir: must.Get(filepath.EvalSymlinks(t.TempDir()))}
	env.envVars = harness.NewFolders(t).Env("GOGC=400", "OPENBLAS_NUM_THREADS=1")
	t.Cleanup(func() { env.worker.killAndWait(); env.commandShell.killAndWait(); env.python.killAndWait() })
	return env
}

// newFolder makes a working directory. Its name is also valid for a table or a topic.
func (e *testEnvironment) newFolder() string {
	e.folderCount++
	dir := filepath.Join(e.rootDir, fmt.Sprint("s", e.folderCount))
	must.Do(os.Mkdir(dir, 0o755))
	return dir
}

// childProcess is a child with pipes, in a process group of its own.
type childProcess struct {
	*harness.Process
	stdin                      io.Writer
	serialNumber, requestCount int
}

// newCommand returns a command for launchProcess. The role is the value of processRoleEnvVar.
func (e *testEnvironment) newCommand(role, program string, args ...string) *exec.Cmd {
	cmd := exec.Command(program, args...)
	cmd.Env, cmd.Stderr = append(slices.Clone(e.envVars), processRoleEnvVar+"="+role), os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	return cmd
}

// launchProcess gives a command the next number, and starts it with harness.Launch or with the tripwire's launch.
func (e *testEnvironment) launchProcess(cmd *exec.Cmd, with func(*exec.Cmd) (*harness.Process, error)) *childProcess {
	e.processCount++
	cmd.Env = append(cmd.Env, fmt.Sprint(processNumberEnvVar, "=", e.processCount))
	in := must.Get(cmd.StdinPipe())
	return &childProcess{Process: must.Get(with(cmd)), stdin: in, serialNumber: e.processCount}
}

// startTestBinary starts the test's own binary as Millrace or as a shell, under the tripwire.
func (e *testEnvironment) startTestBinary(role string, args ...string) *childProcess {
	return e.launchProcess(e.newCommand(role, harness.TestBinaryPath(), args...), e.tripwire.launch)
}

// kill kills the process and its children. It doesn't wait, because the tripwire calls it during a system call
// of that process.
func (p *childProcess) kill() { p.Signal(syscall.SIGKILL) }

// killAndWait kills the process, if there is one, and waits until it has exited.
func (p *childProcess) killAndWait() {
	if p != nil {
		p.Close()
	}
}

// roundTripJSON sends a request to the process as a line of JSON, and decodes the line that it sends back. It kills a
// process that doesn't respond within commandTimeout.
func (p *childProcess) roundTripJSON(request, reply any) error {
	p.requestCount++
	defer time.AfterFunc(commandTimeout, p.kill).Stop()
	if err := json.NewEncoder(p.stdin).Encode(request); err != nil {
		return err
	}
	line, err := p.Stdout.ReadBytes('\n')
	return errors.Join(err, json.Unmarshal(line, reply))
}

// startCluster starts a coordinator and a worker, to which all later commands connect.
func (e *testEnvironment) startCluster() {
	e.coordinatorAddress, e.storeDir = "127.0.0.1:0", e.t.TempDir()
	e.t.Cleanup(func() { e.coordinator.killAndWait() })
	e.restartCluster()
	e.envVars = append(e.envVars, "MILLRACE_SERVER="+e.coordinatorAddress)
}

// restartCluster kills and replaces both processes. The new coordinator keeps the address, and uses e.storeDir.
func (e *testEnvironment) restartCluster() {
	e.coordinator.killAndWait()
	e.worker.killAndWait()
	e.coordinator = e.launchProcess(e.newCommand("program", harness.TestBinaryPath(), "coordinator",
		"--listen", e.coordinatorAddress, "--gossip", "127.0.0.1:0",
		"--store", e.storeDir, "--keep-jobs", "50", "--log", "error"), harness.Launch)
	must.Do(e.coordinator.AwaitStartup())
	e.coordinatorAddress, e.gossipAddress = e.coordinator.StartupValues["listen"], e.coordinator.StartupValues["gossip"]
	e.restartWorker()
}

func (e *testEnvironment) restartWorker() {
	e.worker.killAndWait()
	e.worker = e.startTestBinary("program", append([]string{
		"worker", "--name", fmt.Sprint("w", e.processCount), "--join", e.gossipAddress, "--gossip", "127.0.0.1:0",
		"--slots", "2", "--log", "error",
		"--data-root", e.rootDir, "--allow-connect", "*", "--allow-command", "*", "--allow-env", processNumberEnvVar, "--sandbox", "off",
	}, e.workerFlags...)...)
	must.Do(e.worker.AwaitStartup())
}

// commandRequest is a command line of Millrace.
type commandRequest struct {
	Dir   string
	Args  []string
	Stdin string
}

// commandResult is what a command has printed.
type commandResult struct {
	Status         int
	Stdout, Stderr string
	LastEventJSON  string // the last line of --events
}

// summary returns the summary in the command's last event.
func (r commandResult) summary() *pb.Summary {
	event := &pb.Event{}
	must.Do(protojson.Unmarshal([]byte(cmp.Or(r.LastEventJSON, "{}")), event))
	return event.GetEnd()
}

// ensureShell returns the shell for the next command. It replaces a shell that has died or has run too many commands.
func (e *testEnvironment) ensureShell() *childProcess {
	if e.commandShell == nil || e.commandShell.HasExited() || e.commandShell.requestCount >= maxCommandsPerShell {
		e.commandShell.killAndWait()
		e.commandShell = e.startTestBinary("shell")
	}
	return e.commandShell
}

// runCommand lets a shell run a command. The status is -1 if the shell dies.
func (p *childProcess) runCommand(c commandRequest) (o commandResult) {
	if err := p.roundTripJSON(c, &o); err != nil {
		p.killAndWait()
		return commandResult{Status: -1, Stderr: "the command was killed, has crashed, or hangs"}
	}
	return o
}

// runWithTripwire starts a command with the tripwire armed. If the command reaches its nth operation on the
// destination, the victim process is killed just before that operation. File operations count only below the given
// folder. It returns as soon as the victim is killed or the command ends. In either case, ended delivers the result.
func (e *testEnvironment) runWithTripwire(
	shell *childProcess, c commandRequest, victim *childProcess, n int, folder string,
) (killed bool, ended chan commandResult) {
	tripped, ended := make(chan struct{}), make(chan commandResult, 1)
	e.tripwire.arm(n, folder, func() { victim.kill(); close(tripped) })
	go func() { ended <- shell.runCommand(c) }()
	select {
	case o := <-ended:
		ended <- o // put the result back for the caller
	case <-tripped:
	}
	return e.tripwire.disarm(), ended
}

// serveCommands is the main loop of a shell process. It reads millrace commands from standard input, and runs them
// in this process.
func serveCommands(functions []worker.Function) {
	requests, replies := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	commands := make(chan commandRequest)
	go func() {
		for c := (commandRequest{}); requests.Decode(&c) == nil; c = (commandRequest{}) {
			commands <- c
		}
		os.Exit(1) // exit at once: the test has ended, so a running command could wait forever
	}()

	for c := range commands {
		// Give the command its own working directory and standard streams.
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

		lines := strings.Split(strings.TrimSpace(readAndRemove(events)), "\n")
		must.Do(replies.Encode(commandResult{status, readAndRemove(stdout), readAndRemove(stderr), lines[len(lines)-1]}))
	}
}

// readAndRemove returns a temporary file's content, and removes the file.
func readAndRemove(f *os.File) string {
	defer os.Remove(f.Name())
	f.Close()
	return string(must.Get(os.ReadFile(f.Name())))
}

func (e *testEnvironment) startPython() {
	if _, err := exec.LookPath("python3"); err != nil {
		e.t.Skip("SKIPPED: there is no python3")
	}
	e.python = e.launchProcess(e.newCommand("", "python3", "testdata/tools.py"), harness.Launch)
	if _, err := e.python.Stdout.ReadString('\n'); err != nil {
		e.t.Skip("SKIPPED: Python lacks duckdb or pyarrow")
	}
}

// callPythonTool calls a function of testdata/tools.py.
func (e *testEnvironment) callPythonTool(function string, args ...any) ([]observedRow, error) {
	var reply struct {
		Rows  []observedRow
		Error string
	}
	must.Do(e.python.roundTripJSON(append([]any{function}, args...), &reply))
	if reply.Error != "" {
		return nil, errors.New(reply.Error)
	}
	return reply.Rows, nil
}
