package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/must"
)

// minAvailableBytes is the memory that the fleet must leave to the rest of the machine.
const minAvailableBytes = 2 << 30

// guardTimeAndMemory returns a context for the current phase. It ends early if memory runs low, or shortly before the
// test's timeout, so that the test can still explain the failure and save the logs.
func (f *testFleet) guardTimeAndMemory() context.Context {
	ctx, cancel := context.WithCancelCause(f.Context())
	deadline, hasDeadline := f.Deadline()
	go func() {
		for ctx.Err() == nil {
			if available := readAvailableBytes(); available < minAvailableBytes {
				cancel(fmt.Errorf("only %.1f GB of memory are left; stop other programs, or lower WORKERS", available/1e9))
			}
			if hasDeadline && time.Until(deadline) < 30*time.Second {
				cancel(errors.New("the test has reached its time limit"))
			}
			time.Sleep(500 * time.Millisecond)
		}
	}()
	return ctx
}

func readAvailableBytes() float64 {
	return 1024 * numberAfter(readProcFile("/proc/meminfo"), "MemAvailable:", 0)
}

// logDiagnostics summarizes the state of the machine, the workers and the logs.
func (f *testFleet) logDiagnostics() {
	f.Logf("%.1f GB of memory are available, and the load is %s", readAvailableBytes()/1e9, readProcFile("/proc/loadavg"))

	listed, err := f.listWorkers()
	running := f.runningWorkers()
	f.Logf("%s shows %d of %d workers as ready (error: %v)", f.leader, listed.countReady(running), len(running), err)
	troubled := slices.DeleteFunc(running, func(name string) bool { return listed[name].GetState() == pb.WorkerState_WORKER_STATE_READY })
	for _, name := range troubled[:min(len(troubled), 5)] {
		f.Logf("%s; exited: %t; its log ends with:\n%s", listed.describe(name), hasProcessExited(f.processes[name]), f.readLogTail(name, 4))
	}

	for _, host := range fleetCoordinators {
		f.Logf("%s has logged:\n%sand its log ends with:\n%s", host, f.countLogMessages(host), f.readLogTail(host, 6))
	}
	f.Logf("the workers have logged:\n%s", f.countLogMessages(f.allWorkers...))
}

func (listed workersByName) describe(name string) string {
	w := listed[name]
	return fmt.Sprintf("%s is %s (session %s, gossip %s, reason %q)", name, jobspec.EnumShortName(w.GetState()),
		jobspec.EnumShortName(w.GetSessionState()), jobspec.EnumShortName(w.GetGossipState()), w.GetReason())
}

// readLog returns a host's log, which is empty if the host has never run.
func (f *testFleet) readLog(host string) string {
	data, _ := os.ReadFile(f.path("logs", host))
	return string(data)
}

func (f *testFleet) readLogTail(host string, count int) string {
	lines := slices.Collect(strings.Lines(f.readLog(host)))
	return strings.Join(lines[max(0, len(lines)-count):], "")
}

// countLogMessages lists the most frequent messages in the hosts' logs since the start of the test.
func (f *testFleet) countLogMessages(hosts ...string) (table string) {
	pattern := regexp.MustCompile(`level=\w+ msg=("[^"]*"|\S+)`)
	counts := map[string]int{}
	for _, host := range hosts {
		for _, message := range pattern.FindAllString(f.readLog(host), -1) {
			counts[message]++
		}
	}
	messages := slices.SortedFunc(maps.Keys(counts), func(a, b string) int { return cmp.Compare(counts[b], counts[a]) })
	for _, message := range messages[:min(len(messages), 10)] {
		table += fmt.Sprintf("%7d %s\n", counts[message], message)
	}
	return table
}

// saveLogsIfFailed copies the logs out of the temporary folder, which vanishes with the test's mount namespace.
func (f *testFleet) saveLogsIfFailed() {
	if !f.Failed() {
		return
	}
	dir, err := os.MkdirTemp("/tmp", "millrace-fleet-logs-")
	must.OK(f, err)
	must.OK(f, os.CopyFS(dir, os.DirFS(f.path("logs"))))
	f.Logf("the logs of all hosts are in %s", dir)
}
