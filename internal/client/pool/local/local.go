// Package local starts a pool's workers as processes on this machine. It decides where their logs go, and which
// exits count as failed starts.
package local

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// unconfinedEnvVar passes Launcher.Unconfined to a worker. It is not a setting of `millrace worker`, because a
// worker cannot tell whether its owner also controls the coordinator, which decides who has the owner's name.
const unconfinedEnvVar = "MILLRACE_UNCONFINED"

// IsUnconfinedWorker reports whether this process was started by a Launcher with Unconfined set.
func IsUnconfinedWorker() bool { return os.Getenv(unconfinedEnvVar) == "true" }

// Launcher starts workers as children of this process. It is also the pool's TokenStore.
type Launcher struct {
	pool.TokenFile
	// Unconfined makes the workers start programs as `millrace run` does. Set it before the first call of Start.
	Unconfined bool

	executablePath string
	logFolder      string
	printStatus    func(line string)

	watchers sync.WaitGroup
	mu       sync.Mutex
	workers  []*workerProcess // oldest first; List forgets a worker when it has reported its end
}

// workerProcess is one process of `millrace worker`.
type workerProcess struct {
	pool.Allocation
	process *os.Process
}

// New returns a launcher that runs `program worker`. It keeps the token and the workers' logs in the given private
// folder, and deletes the logs of the pool's earlier process. It calls printStatus when a worker has started or has
// died.
func New(program, folder string, printStatus func(line string)) (*Launcher, error) {
	l := &Launcher{
		TokenFile:      pool.TokenFile(filepath.Join(folder, "token")),
		executablePath: program,
		logFolder:      filepath.Join(folder, "logs"),
		printStatus:    printStatus,
	}
	return l, errors.Join(os.RemoveAll(l.logFolder), os.Mkdir(l.logFolder, 0o700))
}

// Start starts a worker's process.
func (l *Launcher) Start(_ context.Context, w pool.Worker) error {
	log, err := os.OpenFile(l.logPath(w.Name), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()

	cmd := exec.Command(l.executablePath, slices.Concat([]string{"worker", "--token=" + string(l.TokenFile)}, w.Args)...)
	cmd.Env = append(os.Environ(), unconfinedEnvVar+"="+strconv.FormatBool(l.Unconfined))
	cmd.Stderr = log
	cmd.SysProcAttr = workerProcAttr()
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}

	started := make(chan error)
	l.watchers.Go(func() {
		// Keep the thread, because Linux kills the worker when the thread that started it ends.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		if err := cmd.Start(); err != nil {
			started <- err
			return
		}
		running := l.addWorker(w.Name, cmd.Process)
		started <- nil
		l.watchWorker(running, cmd, stdout)
	})
	return <-started
}

func (l *Launcher) logPath(allocation string) string {
	return filepath.Join(l.logFolder, allocation+".log")
}

func (l *Launcher) addWorker(allocation string, process *os.Process) *workerProcess {
	w := &workerProcess{pool.Allocation{ID: strconv.Itoa(process.Pid), WorkerName: allocation, State: pool.Running}, process}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.workers = append(l.workers, w)
	return w
}

// watchWorker announces a worker by the name that it prints, and records its end.
func (l *Launcher) watchWorker(w *workerProcess, cmd *exec.Cmd, stdout io.Reader) {
	firstLine, _ := bufio.NewReader(stdout).ReadString('\n')
	name, isUp := strings.CutPrefix(strings.TrimSpace(firstLine), "name ")
	if isUp {
		l.printStatus(fmt.Sprintf("worker %s is process %s", name, w.ID))
	}

	err := cmd.Wait()
	// A worker exits with 1 or 2 when it has failed. Any other end follows a signal or a drain.
	status := cmd.ProcessState.ExitCode()
	hasFailed := status == 1 || status == 2
	reason := ""
	if hasFailed {
		reason = readLastLogLine(l.logPath(w.WorkerName))
	}
	if isUp && err != nil {
		l.printStatus(fmt.Sprintf("worker %s has died (%v); its log is %s", name, err, l.logPath(w.WorkerName)))
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	w.State = pool.Ended
	w.WasRevoked = !hasFailed
	w.Reason = reason
}

// readLastLogLine returns the last line of a worker's log, or "" if the log can't be read.
func readLastLogLine(path string) string {
	const maxBytes = 4096
	log, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer log.Close()

	_, _ = log.Seek(-maxBytes, io.SeekEnd) // fails for a shorter log, which is then read whole
	tail, _ := io.ReadAll(io.LimitReader(log, maxBytes))
	text := strings.TrimSpace(string(tail))
	return strings.TrimPrefix(text[strings.LastIndexByte(text, '\n')+1:], protocol.FatalErrorPrefix)
}

// List returns the running workers, and those that have ended since the last call.
func (l *Launcher) List(context.Context) (list []pool.Allocation, _ error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range l.workers {
		list = append(list, w.Allocation)
	}
	l.workers = slices.DeleteFunc(l.workers, func(w *workerProcess) bool { return w.State == pool.Ended })
	return list, nil
}

// Cancel does nothing, because a process is never pending.
func (l *Launcher) Cancel(context.Context, pool.Allocation) error { return nil }

// Close kills the workers that still run, waits for their end, and removes the token.
func (l *Launcher) Close() error {
	l.mu.Lock()
	for _, w := range l.workers {
		_ = w.process.Kill() // fails only if the process has ended
	}
	l.mu.Unlock()
	l.watchers.Wait()
	return l.TokenFile.Close()
}
