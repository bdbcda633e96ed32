package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/must"
)

// hostUsage is the sum of the resources that some hosts have used so far.
type hostUsage struct {
	at             time.Time
	cpu            time.Duration // of the processes that are still running
	packets, bytes float64       // sent and received
	privateBytes   float64       // the anonymous memory that is resident now
}

// measureIdleCosts logs the idle costs for docs/performance.md at the fleet's current size, and returns the leader's
// share of a core. The test makes no calls while it measures, because the leader's cost would include them.
func (f *testFleet) measureIdleCosts() (idleLeaderCores float64) {
	workers := f.runningWorkers()

	f.sleep(10 * time.Second) // let gossip spread the news of the last wave
	workersBefore, leaderBefore := f.readUsage(workers...), f.readUsage(f.leader)
	f.sleep(15 * time.Second)
	workersIdle, leaderIdle := f.readUsage(workers...), f.readUsage(f.leader)
	f.Logf("measured at %d workers: idle leader: %s", len(workers), leaderIdle.formatPerHost(leaderBefore, 1))
	f.Logf("measured at %d workers: idle worker: %s", len(workers), workersIdle.formatPerHost(workersBefore, len(workers)))
	return leaderIdle.coresSince(leaderBefore)
}

// measureJobCosts runs a job that fills every slot, and logs its speed and what it costs the leader above idleLeaderCores.
// The job must start each item only once.
func (f *testFleet) measureJobCosts(idleLeaderCores float64) {
	const rounds, itemDuration = 3, 8 * time.Second

	leaderBefore := f.readUsage(f.leader)
	job := f.submitSleepingJob(rounds, itemDuration)
	if repeated := f.wantExactResult(job); repeated != 0 {
		f.Errorf("the job repeated %d items, although nothing failed", repeated)
	}
	leaderBusy := f.readUsage(f.leader)
	seconds := leaderBusy.at.Sub(leaderBefore.at).Seconds()
	secondsAboveIdle := (leaderBusy.coresSince(leaderBefore) - idleLeaderCores) * seconds

	jobs, err := f.client.List(f.ctx, 1)
	must.OK(f, err)
	leases := jobs[0].GetStats().GetBatchesDone()
	f.Logf("measured at %d workers: ideal time over real time %.1f%%, leader's CPU above idle %.2f ms for each of %d leases",
		len(f.runningWorkers()), 100*rounds*itemDuration.Seconds()/seconds, 1000*secondsAboveIdle/float64(leases), leases)
}

func (u hostUsage) coresSince(earlier hostUsage) float64 {
	return (u.cpu - earlier.cpu).Seconds() / u.at.Sub(earlier.at).Seconds()
}

func (u hostUsage) formatPerHost(earlier hostUsage, hosts int) string {
	n := float64(hosts)
	hostSeconds := n * u.at.Sub(earlier.at).Seconds()
	return fmt.Sprintf("%.2f%% of a core, %.1f packets/s, %.1f KB/s, %.0f MB of private memory", 100*u.coresSince(earlier)/n,
		(u.packets-earlier.packets)/hostSeconds, (u.bytes-earlier.bytes)/1e3/hostSeconds, u.privateBytes/1e6/n)
}

func (f *testFleet) readUsage(hosts ...string) hostUsage {
	usage := hostUsage{at: time.Now()}
	devices := readProcFile("/proc/net/dev")
	for _, host := range hosts {
		const receivedBytes, receivedPackets, sentBytes, sentPackets = 0, 1, 8, 9
		port := portPrefix + host + ":"
		usage.bytes += numberAfter(devices, port, receivedBytes) + numberAfter(devices, port, sentBytes)
		usage.packets += numberAfter(devices, port, receivedPackets) + numberAfter(devices, port, sentPackets)

		for _, pid := range listProcessTree(f.processes[host].Cmd.Process.Pid) {
			usage.cpu += readProcessCPUTime(pid)
			usage.privateBytes += 1024 * numberAfter(readProcFile(fmt.Sprintf("/proc/%d/status", pid)), "RssAnon:", 0)
		}
	}
	return usage
}

// measureBusyShare returns the share of the slots in which an item is sleeping. It averages over a second, because
// slots tend to change their items at the same moment.
func (f *testFleet) measureBusyShare() float64 {
	const samples = 5
	busy := 0
	for range samples {
		commands, _ := filepath.Glob("/proc/[0-9]*/comm")
		for _, path := range commands {
			if readProcFile(path) == "sleep\n" {
				busy++
			}
		}
		f.sleep(time.Second / samples)
	}
	return float64(busy) / float64(samples*fleetWorkerSlots*len(f.runningWorkers()))
}

// readProcessCPUTime reads a process's CPU clock, because the ticks in /proc are too coarse for an idle process.
func readProcessCPUTime(pid int) time.Duration {
	var t unix.Timespec
	unix.ClockGettime(int32(^pid<<3|2), &t) // the ID that clock_getcpuclockid returns; t stays zero if the process has ended
	return time.Duration(t.Nano())
}

// listProcessTree returns a process and its descendants.
func listProcessTree(pid int) []int {
	pids := []int{pid}
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid))
	for _, path := range lists {
		for _, child := range strings.Fields(readProcFile(path)) {
			pids = append(pids, listProcessTree(must.Get(strconv.Atoi(child)))...)
		}
	}
	return pids
}

// readProcFile returns an empty string if the file's process has ended.
func readProcFile(path string) string {
	data, _ := os.ReadFile(path)
	return string(data)
}

// numberAfter returns one of the numbers that follow a label in a file of /proc, or 0 if the label is missing.
func numberAfter(text, label string, index int) float64 {
	_, rest, found := strings.Cut(text, label)
	if !found {
		return 0
	}
	return must.Get(strconv.ParseFloat(strings.Fields(firstLine(rest))[index], 64))
}
