//go:build unix

// Package e2e tests Millrace as its users run it: as a real process, over real files, many of them damaged on
// purpose. They check the exit status and the messages, and that no process or file is left behind.
//
// The tests that begin with newQuickEnv always run. The others need LONG_TESTS=1, and three harnesses need root and
// their own targets. Each of those targets accepts PROGRAM=/usr/bin/millrace to test another build.
//
// # Random faults
//
// The simulator doesn't run the code that dials, retries and transfers data. make chaos covers that code with real
// processes on a virtual network: a leader, a standby, three workers and a client, with TLS and a store that only the
// coordinators open. It needs ip, python3 and Linux 6.14 or later, whose fanotify can inject I/O errors.
//
//	make chaos DURATION=1h          start new rounds for an hour, from a random seed
//	make chaos DURATION=1s SEED=42  repeat the one round whose seed is 42
//
// Each round starts a new cluster, and runs programs, uploads, a shuffle, a Python function and a stream through about
// 90 seconds of faults in hosts, links, the store and a worker's input (see faultsByTarget). Faults come in waves of up
// to three, and the cluster must recover after each wave. In most rounds, one worker also has a permanent fault.
// Finally, the round submits one more job of each kind except the stream.
//
// Jobs use the default retry policy, and no command is repeated. Every job must succeed with exactly the result that
// the test has computed, unless the documentation predicts its failure (see findPrediction). A job counts as stuck 15
// minutes after the last wave, because a worker may need over two minutes to give up each broken transfer. The round
// also fails if a leader is replaced although it has its store and a healthy worker. The run reports the share of calls
// that succeeded during each kind of fault, but these shares depend on the machine's load and decide nothing.
//
// The run stops at the first round that fails, and prints its seed, its faults and the folder with its logs. A seed
// determines the faults and the jobs, but not the timing of the processes, so you may need several tries to reproduce a
// failure. Runs share no ports or folders, so you can start several at once. However, a machine that is too busy to
// finish a TLS handshake in five seconds makes commands fail.
//
// # Large fleets
//
// Some problems appear only when many workers gossip and reconnect at once. make fleet therefore runs two coordinators
// and 200 workers, each in its own network namespace. It needs iproute2, util-linux and about 12 GB of memory, and takes
// about seven minutes on two cores. Run it on an otherwise idle machine, because the workers have a lower priority than
// any other process.
//
//	make fleet RUN='Partition|Rack'  only the matching phases
//	make fleet WORKERS=12            a smaller fleet
//
// The phase Grow adds the workers in waves, and measures their cost. KillWorkers, Partition, KillLeader and Drain then
// each disturb a job on 100 workers, and Rack cuts off the leader together with two of 50.
//
// A phase fails if one of its waits exceeds two minutes, or if the machine has less than 2 GiB of memory left, and the
// next phase then starts with new workers. A failed run keeps its logs in a folder that it names. All other files,
// processes and network devices belong to private namespaces, so they vanish even if you kill the test.
//
// # Virtual hosts
//
// Most tests run as root on one kernel, so they cannot notice a unit that doesn't start, a file that users cannot read,
// or data that a power cut destroys. make vm therefore boots three Debian guests, each with its own kernel, disk,
// systemd and cgroup v2. It builds the Debian package and follows the installation guide as written. It then cuts the
// guests' power during jobs, upgrades and removes the package, and runs the Compose file in a guest's Docker.
//
//	make vm RUN=PowerCut  the guide, and then only the matching cases
//
// The guests run under user-mode Linux, in a network namespace without a route outside, so the target needs x86-64 but
// no KVM. The first run builds their disk in ~/.cache/millrace/vm. A power cut kills a guest's kernel and loses its page
// cache. However, it keeps every write that has reached the virtual disk, so it doesn't model a disk's own cache.
package e2e

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testenv"
)

// The paths of the binaries that the tests run. The test binary itself acts as functions. Without LONG_TESTS=1 it
// also acts as millrace, and no binary is built.
var millraceBinary, functionsBinary, wordcountBinary, gradientBinary string

var prebuiltBinary = flag.String("program", "", "the absolute path of a millrace binary for long tests; nothing is built, not even the examples")

func TestMain(m *testing.M) {
	if harness.IsRunningAsMillrace() {
		runStreamClientIfRequested()
		runWithFunctions()
	}
	// Most of these tests wait for timers and other processes, so run two tests per core. The -parallel flag is
	// parsed later, and can override this.
	must.Do(flag.Set("test.parallel", fmt.Sprint(2*runtime.GOMAXPROCS(0))))
	flag.Parse()
	os.Exit(buildAndRun(m))
}

func buildAndRun(m *testing.M) int {
	dir, err := os.MkdirTemp("", "millrace-test-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	os.Setenv("XDG_STATE_HOME", filepath.Join(dir, "state"))
	// Make "millrace run" verify its plans, as a cluster would.
	os.Setenv("MILLRACE_TEST_VERIFY", "1")
	os.Setenv(harness.RunAsMillraceEnvVar, "1")
	if err := errors.Join(os.Chmod(dir, 0o755), buildBinaries(dir)); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return m.Run()
}

// buildBinaries sets the paths of the binaries, and builds the binaries that only long tests need.
func buildBinaries(dir string) error {
	functionsBinary = harness.TestBinaryPath()
	if !longtest.Enabled() {
		millraceBinary = functionsBinary
		return nil
	}
	if *prebuiltBinary != "" {
		millraceBinary = *prebuiltBinary
		return nil
	}
	millraceBinary = filepath.Join(dir, "millrace")
	wordcountBinary = filepath.Join(dir, "wordcount")
	gradientBinary = filepath.Join(dir, "gradient")
	args := []string{"build", "-o", dir}
	// Add linker flags only if the user has set none. The user's flags may select a faster linker.
	if !strings.Contains(os.Getenv("GOFLAGS"), "-ldflags") {
		args = append(args, "-ldflags=-s -w")
	}
	cmd := exec.Command("go", append(args, "../../../cmd/millrace", "../../../examples/wordcount", "../../../examples/gradient")...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%v: %w\n%s", cmd.Args, err, out)
	}
	return nil
}

// defaultWaitTimeout is the timeout for a process that hangs. A passing test never reaches it.
const defaultWaitTimeout = harness.HangTimeout

// quickWaitTimeout replaces patience in the quick tests, so that a broken promise fails them soon.
const quickWaitTimeout = time.Minute

// testEnv is a test's temporary folder and environment, in which it runs processes.
type testEnv struct {
	*testing.T
	dir         string
	folders     harness.Folders
	binary      string
	extraEnv    []string
	waitTimeout time.Duration // the timeout for each process and each wait
	isQuick     bool          // the test also runs without LONG_TESTS=1
}

// newLongEnv creates a world with files for a long test. It skips the test unless long tests are on.
func newLongEnv(t *testing.T, files map[string]string) *testEnv {
	t.Helper()
	longtest.Skip(t)
	return newTestEnv(t, files)
}

// newQuickEnv creates an empty world for a parallel test that `go test ./...` runs. Such a test takes a few seconds at
// most, and starts only the binaries millrace and functions.
func newQuickEnv(t *testing.T) *testEnv {
	t.Helper()
	t.Parallel()
	// LONG_TESTS selects the binary, so a cached result must depend on it. The go command notices only the
	// variables that a test reads, and not those that TestMain reads.
	longtest.Enabled()
	w := newTestEnv(t, nil)
	w.waitTimeout = quickWaitTimeout
	w.isQuick = true
	return w
}

// newTestEnv creates a world with files. When the test ends, it checks that the world's processes have exited
// and left no temporary files.
func newTestEnv(t *testing.T, files map[string]string) *testEnv {
	t.Helper()
	dir := testenv.NewWorkingDir(t)
	folders := harness.NewFolders(t)
	// Guides run go and pip, which need the developer's settings for caches and proxies.
	folders.Config = os.Getenv("XDG_CONFIG_HOME")
	w := &testEnv{T: t, dir: dir, folders: folders, binary: millraceBinary, waitTimeout: defaultWaitTimeout}
	for name, text := range files {
		w.write(name, text)
	}
	t.Cleanup(func() {
		w.wantNoProcesses()
		folders.CheckNoTempFiles(t)
	})
	return w
}

// newParallelEnv is like place, and marks the test as parallel.
func newParallelEnv(t *testing.T, files map[string]string) *testEnv {
	t.Helper()
	t.Parallel()
	return newLongEnv(t, files)
}

func (w *testEnv) path(name string) string { return filepath.Join(w.dir, name) }

func (w *testEnv) write(name, text string) {
	w.Helper()
	harness.WriteFile(w, w.path(name), text)
}

func (w *testEnv) read(name string) string {
	w.Helper()
	data, err := os.ReadFile(w.path(name))
	if err != nil {
		w.Fatal(err)
	}
	return string(data)
}

// listFolder returns the names in a folder, or nil if the folder is missing.
func (w *testEnv) listFolder(folder string) []string {
	entries, _ := os.ReadDir(w.path(folder))
	var names []string
	for _, entry := range entries {
		names = append(names, entry.Name())
	}
	return names
}

// readCommittedOutput checks that an output folder has an empty file named _SUCCESS. It returns the contents of the other
// files, in order.
func (w *testEnv) readCommittedOutput(folder string) []string {
	w.Helper()
	if mark := w.read(folder + "/_SUCCESS"); mark != "" {
		w.Errorf("_SUCCESS holds %q", mark)
	}
	names := slices.DeleteFunc(w.listFolder(folder), func(name string) bool { return strings.HasPrefix(name, "_SUCCESS") })
	texts := make([]string, len(names))
	for i, name := range names {
		texts[i] = w.read(filepath.Join(folder, name))
	}
	return texts
}

// command returns a command for the world's binary, without starting it.
func (w *testEnv) command(args ...string) *exec.Cmd {
	cmd := harness.Command(w, w.waitTimeout, w.binary, args...)
	cmd.Dir, cmd.Env = w.dir, w.folders.Env(w.extraEnv...)
	return cmd
}

// runResult is a process's output and exit status.
type runResult struct {
	stdout, stderr string
	status         int
}

// run runs the binary, and waits until it exits.
func (w *testEnv) run(args ...string) runResult {
	w.Helper()
	return w.runCommand(w.command(args...))
}

func (w *testEnv) runCommand(cmd *exec.Cmd) runResult {
	w.Helper()
	stdout, stderr, status := harness.Run(w, cmd)
	return runResult{stdout, stderr, status}
}

// wantSuccess checks that a run succeeded with exactly this output, and that its standard error contains the
// messages.
func (w *testEnv) wantSuccess(got runResult, stdout string, messages ...string) {
	w.Helper()
	w.wantExit(got, 0, stdout, messages...)
}

// wantFailure checks that a run failed without output, and that its standard error contains the messages.
func (w *testEnv) wantFailure(got runResult, messages ...string) {
	w.Helper()
	w.wantExit(got, 1, "", messages...)
}

func (w *testEnv) wantExit(got runResult, status int, stdout string, messages ...string) {
	w.Helper()
	if got.status != status || got.stdout != stdout {
		w.Errorf("status %d, want %d; output:\n%.2000q\nwant:\n%.2000q\nerrors:\n%.4000s", got.status, status, got.stdout, stdout, got.stderr)
	}
	for _, text := range messages {
		if !strings.Contains(got.stderr, text) {
			w.Errorf("%q is missing from:\n%.4000s", text, got.stderr)
		}
	}
	for _, text := range []string{"goroutine ", "panic:", "nil pointer", "stage :"} {
		if status != 0 && strings.Contains(firstLine(got.stderr), text) {
			w.Errorf("%q appears in:\n%.4000s", text, got.stderr)
		}
	}
}

func firstLine(text string) string {
	line, _, _ := strings.Cut(text, "\n")
	return line
}

// wantNoProcesses checks that this world's processes and their children have ended.
func (w *testEnv) wantNoProcesses() {
	w.Helper()
	for _, command := range w.folders.RunningCommandLines() {
		w.Errorf("still runs: %s", command)
	}
}

// makeFIFO creates a named pipe. Opening it blocks until the other end is opened.
func (w *testEnv) makeFIFO(name string) {
	w.Helper()
	if err := syscall.Mkfifo(w.path(name), 0o666); err != nil {
		w.Fatal(err)
	}
}

// waitForReady waits until a program has written "ready" to a named pipe.
func (w *testEnv) waitForReady(name string) {
	w.Helper()
	file, err := os.Open(w.path(name))
	if err != nil {
		w.Fatal(err)
	}
	defer file.Close()
	if text, err := io.ReadAll(file); err != nil || string(text) != "ready\n" {
		w.Fatalf("%s: %q, %v", name, text, err)
	}
}

// needSQL skips the test if the build has no SQL.
func needSQL(t *testing.T) {
	t.Helper()
	if !hasSQL {
		t.Skip("this build has no SQL")
	}
}
