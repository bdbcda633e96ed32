package main

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// Each fault is injected into a job of 20 ms tasks, which runs on three workers with one slot each.
// Every task appends a line to a log file when it begins and when it ends.
const (
	faultTasks = 2000
	faultAfter = 600 // the number of tasks that end before the fault
)

// fault is a failure to inject while the job runs.
type fault struct {
	name string
	// badTask is an input line that kills or hangs its worker. It is added in the middle of the input, and may be
	// empty.
	badTask     string
	autoBatches bool // the coordinator chooses the batch size; otherwise each task is a batch
	do          func(c *cluster) error
	undo        func(c *cluster) error // is called 15 s after the function do
	resubmit    bool                   // the client submits the job again, with the same key
	standby     bool                   // the cluster has a standby coordinator
}

var faults = []fault{
	{name: "nothing"},
	{name: "the same, automatic batch sizes", autoBatches: true},
	{name: "kill -9 a worker", do: func(c *cluster) error { return c.kill("w1") }},
	{name: "SIGTERM a worker", do: func(c *cluster) error { return c.signal("w1", syscall.SIGTERM) }},
	{
		name: "SIGSTOP a worker for 15 s", do: func(c *cluster) error { return c.signal("w1", syscall.SIGSTOP) },
		undo: func(c *cluster) error { return c.signal("w1", syscall.SIGCONT) },
	},
	{name: "add a worker", do: func(c *cluster) error { return c.addWorker("w4") }},
	{name: "kill -9 the coordinator, start it again", do: func(c *cluster) error {
		if err := c.killLeader(); err != nil {
			return err
		}
		return c.start(c.server, c.gossip)
	}},
	{name: "kill -9 the client, run it again", resubmit: true, do: func(c *cluster) error { return c.waiting.Process.Kill() }},
	{name: "one task that kills its process", badTask: "task kills"},
	{name: "the same, automatic batch sizes", badTask: "task kills", autoBatches: true},
	{name: "one task that hangs", badTask: "task hangs"},
	{name: "the same, automatic batch sizes", badTask: "task hangs", autoBatches: true},
}

var failover = fault{name: "kill -9 the leader, another takes over", standby: true, do: (*cluster).killLeader}

func (c *cluster) killLeader() error {
	err := c.leader.Process.Kill()
	c.leader.Wait() // the error only reports the kill
	return err
}

func (c *cluster) kill(name string) error { return c.worker(name).Process.Kill() }

func (c *cluster) signal(name string, signal syscall.Signal) error {
	supervisor := c.worker(name).Process
	// The supervisor passes most signals on to its child. Only SIGSTOP and SIGCONT must be sent to both processes.
	if signal != syscall.SIGSTOP && signal != syscall.SIGCONT {
		return supervisor.Signal(signal)
	}
	children, err := longtest.Children(supervisor.Pid)
	for _, pid := range children {
		err = errors.Join(err, syscall.Kill(pid, signal))
	}
	return errors.Join(err, supervisor.Signal(signal))
}

func (c *cluster) worker(name string) *exec.Cmd {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.workers[name]
}

func (b *bench) faults() error   { return b.runFaults(faults...) }
func (b *bench) failover() error { return b.runFaults(failover) }

// runFaults runs the job once for each fault, and prints a line for each.
func (b *bench) runFaults(faults ...fault) error {
	fmt.Printf("%d tasks of 20 ms, three workers with --slots 1\n", faultTasks)
	fmt.Printf("%-40s %8s %8s %10s %7s %7s\n", "", "seconds", "complete", "ran twice", "gap s", "status")
	faultless := map[bool]time.Duration{} // the job's duration without a fault, with and without autoBatches
	for _, fault := range faults {
		h, err := b.runFault(fault)
		if err != nil {
			return fmt.Errorf("%s: %w", fault.name, err)
		}
		if fault.do == nil && fault.badTask == "" {
			faultless[fault.autoBatches] = h.took
		}
		if fault.badTask != "" {
			fmt.Printf("  the bad task began %d times; the other tasks took %.2f times as long as without it\n", h.badStarts, h.took.Seconds()/faultless[fault.autoBatches].Seconds())
		}
	}
	return nil
}

// runFault runs the job with one fault.
func (b *bench) runFault(fault fault) (h history, _ error) {
	taskLog := filepath.Join(b.folder, "tasks.log")
	if err := os.RemoveAll(taskLog); err != nil {
		return h, err
	}
	c, err := b.startCluster("BENCH_TASK_LOG=" + taskLog)
	if err != nil {
		return h, err
	}
	defer c.stop()
	for _, name := range []string{"w1", "w2", "w3"} {
		if err := c.supervise(name, fault.badTask != ""); err != nil {
			return h, err
		}
	}
	if fault.standby {
		if err := c.startStandby(); err != nil {
			return h, err
		}
	}
	tasks := filepath.Join(c.folder, "tasks.txt")
	if err := writeTasks(tasks, fault.badTask); err != nil {
		return h, err
	}
	args := []string{"submit", "--quiet", "--wait", "--key", "faults", "--function", "task", "--max-bad", "1", tasks}
	if !fault.autoBatches {
		args = append(args, "--batch", "1")
	}
	start := time.Now()
	c.waiting = c.client(args...)
	result, err := startCommand(c.waiting)
	if err != nil {
		return h, err
	}
	if err := c.inject(fault, taskLog); err != nil {
		return h, err
	}
	if fault.resubmit {
		<-result
		c.waiting = c.client(args...)
		if result, err = startCommand(c.waiting); err != nil {
			return h, err
		}
	}
	got := <-result
	return c.reportFault(fault, got, taskLog, tasks, time.Since(start))
}

// supervise starts a worker. If restart is true, it restarts the worker whenever it dies, as systemd
// would.
func (c *cluster) supervise(name string, restart bool) error {
	if err := c.addWorker(name); err != nil || !restart {
		return err
	}
	c.supervisors.Go(func() {
		for {
			c.worker(name).Wait()
			if c.stopped.Load() || c.addWorker(name) != nil {
				return
			}
		}
	})
	return nil
}

func writeTasks(path, badTask string) error {
	return writeFile(path, func(w *bufio.Writer) {
		for i := range faultTasks {
			fmt.Fprintf(w, "task %04d\n", i)
			if badTask != "" && i == faultTasks/2 {
				fmt.Fprintln(w, badTask)
			}
		}
	})
}

// commandResult is the output and the exit status of a client's command.
type commandResult struct {
	stdout, stderr string
	status         int
}

// startCommand starts a command. The channel gets its result when it exits.
func startCommand(cmd *exec.Cmd) (<-chan commandResult, error) {
	var stdout, stderr strings.Builder
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	ended := make(chan commandResult, 1)
	go func() {
		cmd.Wait() // ProcessState has the exit status
		ended <- commandResult{stdout.String(), stderr.String(), cmd.ProcessState.ExitCode()}
	}()
	return ended, nil
}

// inject waits until faultAfter tasks have ended, and then causes the fault.
func (c *cluster) inject(fault fault, taskLog string) error {
	for tick := time.Tick(10 * time.Millisecond); ; <-tick {
		if len(readTaskLog(taskLog).ended) >= faultAfter {
			break
		}
	}
	if fault.do != nil {
		if err := fault.do(c); err != nil {
			return err
		}
	}
	if fault.undo != nil {
		time.AfterFunc(15*time.Second, func() { fault.undo(c) })
	}
	return nil
}

// reportFault checks the job's result and the log of task starts and ends, and prints one line of
// results for the fault. If the fault adds a bad task, that task must be missing from the result and
// named on standard error.
func (c *cluster) reportFault(fault fault, got commandResult, taskLog, tasks string, took time.Duration) (h history, _ error) {
	text, err := os.ReadFile(tasks)
	if err != nil {
		return h, err
	}
	want := string(text)
	complete := "NO"
	if fault.badTask != "" {
		want = strings.Replace(want, fault.badTask+"\n", "", 1)
	}
	if got.stdout == want && strings.Contains(got.stderr, fault.badTask) {
		complete = "yes"
	}
	h = readTaskLog(taskLog)
	twice := 0
	for _, n := range h.began {
		twice += n - 1
	}
	fmt.Printf("%-40s %8.1f %8s %10d %7.2f %7d\n", fault.name, took.Seconds(), complete, twice, h.gap.Seconds(), got.status)
	if got.status != 0 {
		fmt.Printf("  errors: %s\n", strings.ReplaceAll(strings.TrimSpace(got.stderr), "\n", "\n        "))
	}
	return h, nil
}

// history summarizes the log file in which tasks record their starts and ends.
type history struct {
	began, ended map[string]int // how often each task began and ended, not counting bad tasks
	badStarts    int            // the number of times that a bad task began
	gap          time.Duration  // the longest time between two consecutive task starts
	took         time.Duration  // from the first start to the last end
}

func readTaskLog(path string) history {
	h := history{began: map[string]int{}, ended: map[string]int{}}
	text, err := os.ReadFile(path)
	if err != nil {
		return h // no task has begun
	}
	var times []int64
	last := int64(0)
	for line := range strings.Lines(string(text)) {
		var event, task string
		var at int64
		if n, _ := fmt.Sscanf(line, "%s %d task %s", &event, &at, &task); n != 3 {
			continue // the line is incomplete
		}
		switch {
		case task == "kills" || task == "hangs":
			h.badStarts++
		case event == "begin":
			h.began[task]++
			times = append(times, at)
		default:
			h.ended[task]++
			last = max(last, at)
		}
	}
	slices.Sort(times)
	for i := 1; i < len(times); i++ {
		h.gap = max(h.gap, time.Duration(times[i]-times[i-1]))
	}
	if len(times) > 0 {
		h.took = time.Duration(last - times[0])
	}
	return h
}
