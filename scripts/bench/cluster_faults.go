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

// This file measures how a cluster recovers from faults. Each fault is injected into a job of 20 ms tasks, which runs
// on three workers with one slot each. Every task appends a line to a log file when it begins and when it ends. That
// log reveals how many tasks ran twice, and for how long the fault stopped all progress.

const (
	faultJobTaskCount = 2000
	tasksBeforeFault  = 600 // the number of tasks that end before the fault
)

// faultScenario is a failure to inject while the job runs.
type faultScenario struct {
	name string
	// poisonTask is an input line that kills or hangs its worker. It is added in the middle of the input, and may be
	// empty.
	poisonTask        string
	usesAutoBatchSize bool // the coordinator chooses the batch size; otherwise each task is a batch
	inject            func(c *cluster) error
	revert            func(c *cluster) error // is called 15 s after inject
	resubmitsJob      bool                   // the client submits the job again, with the same key
	needsStandby      bool                   // the cluster has a standby coordinator
}

var faultScenarios = []faultScenario{
	{name: "nothing"},
	{name: "the same, automatic batch sizes", usesAutoBatchSize: true},
	{name: "kill -9 a worker", inject: func(c *cluster) error { return c.killWorker("w1") }},
	{name: "SIGTERM a worker", inject: func(c *cluster) error { return c.signalWorker("w1", syscall.SIGTERM) }},
	{
		name: "SIGSTOP a worker for 15 s", inject: func(c *cluster) error { return c.signalWorker("w1", syscall.SIGSTOP) },
		revert: func(c *cluster) error { return c.signalWorker("w1", syscall.SIGCONT) },
	},
	{name: "add a worker", inject: func(c *cluster) error { return c.addWorker("w4") }},
	{name: "kill -9 the coordinator, start it again", inject: func(c *cluster) error {
		if err := c.killLeader(); err != nil {
			return err
		}
		return c.startLeader(c.serverAddress, c.gossipAddress)
	}},
	{name: "kill -9 the client, run it again", resubmitsJob: true, inject: func(c *cluster) error { return c.waitingClient.Process.Kill() }},
	{name: "one task that kills its process", poisonTask: "task kills"},
	{name: "the same, automatic batch sizes", poisonTask: "task kills", usesAutoBatchSize: true},
	{name: "one task that hangs", poisonTask: "task hangs"},
	{name: "the same, automatic batch sizes", poisonTask: "task hangs", usesAutoBatchSize: true},
}

var failoverScenario = faultScenario{name: "kill -9 the leader, another takes over", needsStandby: true, inject: (*cluster).killLeader}

func (c *cluster) killLeader() error {
	err := c.leader.Process.Kill()
	c.leader.Wait() // the error only reports the kill
	return err
}

func (c *cluster) killWorker(name string) error { return c.workerProcess(name).Process.Kill() }

func (c *cluster) signalWorker(name string, signal syscall.Signal) error {
	supervisor := c.workerProcess(name).Process
	// The supervisor passes most signals on to its child. Only SIGSTOP and SIGCONT must be sent to both processes.
	if signal != syscall.SIGSTOP && signal != syscall.SIGCONT {
		return supervisor.Signal(signal)
	}
	children, err := longtest.ChildPIDs(supervisor.Pid)
	for _, pid := range children {
		err = errors.Join(err, syscall.Kill(pid, signal))
	}
	return errors.Join(err, supervisor.Signal(signal))
}

func (c *cluster) workerProcess(name string) *exec.Cmd {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.workersByName[name]
}

func (b *bench) measureFaultRecovery() error { return b.runFaultScenarios(faultScenarios...) }
func (b *bench) measureFailover() error      { return b.runFaultScenarios(failoverScenario) }

// runFaultScenarios runs the job once for each fault, and prints a line for each.
func (b *bench) runFaultScenarios(faults ...faultScenario) error {
	fmt.Printf("%d tasks of 20 ms, three workers with --slots 1\n", faultJobTaskCount)
	fmt.Printf("%-40s %8s %8s %10s %7s %7s\n", "", "seconds", "complete", "ran twice", "gap s", "status")
	faultless := map[bool]time.Duration{} // the job's duration without a fault, with and without usesAutoBatchSize
	for _, fault := range faults {
		stats, err := b.runFaultScenario(fault)
		if err != nil {
			return fmt.Errorf("%s: %w", fault.name, err)
		}
		if fault.inject == nil && fault.poisonTask == "" {
			faultless[fault.usesAutoBatchSize] = stats.totalDuration
		}
		if fault.poisonTask != "" {
			fmt.Printf("  the bad task began %d times; the other tasks took %.2f times as long as without it\n",
				stats.poisonTaskStarts, stats.totalDuration.Seconds()/faultless[fault.usesAutoBatchSize].Seconds())
		}
	}
	return nil
}

// runFaultScenario runs the job with one fault.
func (b *bench) runFaultScenario(fault faultScenario) (stats taskLogStats, _ error) {
	taskLog := filepath.Join(b.workDir, "tasks.log")
	if err := os.RemoveAll(taskLog); err != nil {
		return stats, err
	}

	c, err := b.startCluster("BENCH_TASK_LOG=" + taskLog)
	if err != nil {
		return stats, err
	}
	defer c.stop()

	for _, name := range []string{"w1", "w2", "w3"} {
		if err := c.addSupervisedWorker(name, fault.poisonTask != ""); err != nil {
			return stats, err
		}
	}

	if fault.needsStandby {
		if err := c.startStandby(); err != nil {
			return stats, err
		}
	}

	tasks := filepath.Join(c.tempDir, "tasks.txt")
	if err := writeTaskInput(tasks, fault.poisonTask); err != nil {
		return stats, err
	}

	args := []string{"submit", "--quiet", "--wait", "--key", "faults", "--function", "task", "--max-bad", "1", tasks}
	if !fault.usesAutoBatchSize {
		args = append(args, "--batch", "1")
	}

	start := time.Now()
	c.waitingClient = c.clientCommand(args...)
	result, err := startCommand(c.waitingClient)
	if err != nil {
		return stats, err
	}
	if err := c.injectFaultMidJob(fault, taskLog); err != nil {
		return stats, err
	}

	if fault.resubmitsJob {
		<-result
		c.waitingClient = c.clientCommand(args...)
		if result, err = startCommand(c.waitingClient); err != nil {
			return stats, err
		}
	}
	got := <-result
	return c.reportFaultOutcome(fault, got, taskLog, tasks, time.Since(start))
}

// addSupervisedWorker starts a worker. If restart is true, it restarts the worker whenever it dies, as systemd
// would.
func (c *cluster) addSupervisedWorker(name string, restart bool) error {
	if err := c.addWorker(name); err != nil || !restart {
		return err
	}
	c.workerRestarters.Go(func() {
		for {
			c.workerProcess(name).Wait()
			if c.isStopped.Load() || c.addWorker(name) != nil {
				return
			}
		}
	})
	return nil
}

func writeTaskInput(path, badTask string) error {
	return writeFile(path, func(w *bufio.Writer) {
		for i := range faultJobTaskCount {
			fmt.Fprintf(w, "task %04d\n", i)
			if badTask != "" && i == faultJobTaskCount/2 {
				fmt.Fprintln(w, badTask)
			}
		}
	})
}

// commandResult is the output and the exit status of a client's command.
type commandResult struct {
	stdout, stderr string
	exitCode       int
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

// injectFaultMidJob waits until tasksBeforeFault tasks have ended, and then causes the fault.
func (c *cluster) injectFaultMidJob(fault faultScenario, taskLog string) error {
	for tick := time.Tick(10 * time.Millisecond); ; <-tick {
		if len(readTaskLog(taskLog).endsByTask) >= tasksBeforeFault {
			break
		}
	}

	if fault.inject != nil {
		if err := fault.inject(c); err != nil {
			return err
		}
	}

	if fault.revert != nil {
		time.AfterFunc(15*time.Second, func() { fault.revert(c) })
	}
	return nil
}

// reportFaultOutcome checks the job's result and the log of task starts and ends, and prints one line of
// results for the fault. If the fault adds a poison task, that task must be missing from the result and
// named on standard error.
func (c *cluster) reportFaultOutcome(
	fault faultScenario, got commandResult, taskLog, tasks string, took time.Duration,
) (stats taskLogStats, _ error) {
	text, err := os.ReadFile(tasks)
	if err != nil {
		return stats, err
	}

	want := string(text)
	complete := "NO"
	if fault.poisonTask != "" {
		want = strings.Replace(want, fault.poisonTask+"\n", "", 1)
	}
	if got.stdout == want && strings.Contains(got.stderr, fault.poisonTask) {
		complete = "yes"
	}

	stats = readTaskLog(taskLog)
	twice := 0
	for _, n := range stats.startsByTask {
		twice += n - 1
	}

	fmt.Printf("%-40s %8.1f %8s %10d %7.2f %7d\n", fault.name, took.Seconds(), complete, twice, stats.maxGapBetweenStarts.Seconds(), got.exitCode)
	if got.exitCode != 0 {
		fmt.Printf("  errors: %s\n", strings.ReplaceAll(strings.TrimSpace(got.stderr), "\n", "\n        "))
	}
	return stats, nil
}

// taskLogStats summarizes the log file in which tasks record their starts and ends.
type taskLogStats struct {
	startsByTask, endsByTask map[string]int // how often each task began and ended, not counting poison tasks
	poisonTaskStarts         int            // the number of times that a poison task began
	maxGapBetweenStarts      time.Duration  // the longest time between two consecutive task starts
	totalDuration            time.Duration  // from the first start to the last end
}

func readTaskLog(path string) taskLogStats {
	stats := taskLogStats{startsByTask: map[string]int{}, endsByTask: map[string]int{}}
	text, err := os.ReadFile(path)
	if err != nil {
		return stats // no task has begun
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
			stats.poisonTaskStarts++
		case event == "begin":
			stats.startsByTask[task]++
			times = append(times, at)
		default:
			stats.endsByTask[task]++
			last = max(last, at)
		}
	}

	slices.Sort(times)
	for i := 1; i < len(times); i++ {
		stats.maxGapBetweenStarts = max(stats.maxGapBetweenStarts, time.Duration(times[i]-times[i-1]))
	}

	if len(times) > 0 {
		stats.totalDuration = time.Duration(last - times[0])
	}
	return stats
}
