package agent

import (
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
)

// resourceUsage is the latest measurement of the worker's process and its descendants, which heartbeats report.
type resourceUsage struct {
	usedCores   float32
	memoryBytes int64 // 0 if unknown
	isDiskFull  bool  // the disk of the worker's temporary folder is full

	cpuTime           time.Duration // the CPU time since the process started
	measuredAt        time.Time
	nextMeasurementAt time.Time
	isMeasuring       bool
}

// The pause after a measurement is the measurement's duration times usageIntervalFactor, within a lower and an upper
// bound. So a worker with thousands of programs measures less often.
const (
	usageIntervalFactor = 200
	minUsageInterval    = 500 * time.Millisecond
	maxUsageInterval    = 10 * time.Second
)

// startUsageMeasurement updates a.resourceUsage if a measurement is due. It measures in the background, because a
// heartbeat must not wait for that. The caller holds the mutex.
func (a *Agent) startUsageMeasurement() {
	usage := &a.resourceUsage
	start := time.Now()
	isDue := !start.Before(usage.nextMeasurementAt) && start.Sub(a.startedAt) >= minUsageInterval
	if usage.isMeasuring || !isDue {
		return
	}

	usage.isMeasuring = true
	a.goroutines.Go(func() {
		cpu, memory := processTreeUsage("/proc", os.Getpid())
		// Use a fallback on systems that have no /proc.
		if memory == 0 {
			cpu = rusageCPUTime(syscall.RUSAGE_SELF) + rusageCPUTime(syscall.RUSAGE_CHILDREN)
		}

		pause := min(max(usageIntervalFactor*time.Since(start), minUsageInterval), maxUsageInterval)
		next := resourceUsage{
			memoryBytes:       memory,
			isDiskFull:        a.tempFolder.IsDiskFull(),
			cpuTime:           cpu,
			measuredAt:        start,
			nextMeasurementAt: start.Add(pause),
		}
		a.runLocked(func() {
			if !usage.measuredAt.IsZero() {
				next.usedCores = float32(max(cpu-usage.cpuTime, 0)) / float32(start.Sub(usage.measuredAt))
			}
			*usage = next
		})
	})
}

func rusageCPUTime(who int) time.Duration {
	var r syscall.Rusage
	_ = syscall.Getrusage(who, &r) // it fails only for wrong arguments
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// procStatClockTick is the unit of the CPU times in /proc/PID/stat.
const procStatClockTick = 10 * time.Millisecond

// processTreeUsage returns the CPU time and the resident bytes of a process and its descendants. It ignores errors,
// because processes may end at any time.
func processTreeUsage(proc string, pid int) (cpu time.Duration, memory int64) {
	fs, err := procfs.NewFS(proc)
	if err != nil {
		return 0, 0
	}
	process, err := fs.Proc(pid)
	if err != nil {
		return 0, 0
	}
	stat, _ := process.Stat()
	// CUTime and CSTime are the times of the children that have ended.
	cpu = time.Duration(int(stat.UTime+stat.STime)+stat.CUTime+stat.CSTime) * procStatClockTick
	memory = int64(stat.ResidentMemory())

	folder := proc + "/" + strconv.Itoa(pid)
	threads, _ := os.ReadDir(folder + "/task")
	for _, thread := range threads {
		children, _ := os.ReadFile(folder + "/task/" + thread.Name() + "/children")
		for child := range strings.FieldsSeq(string(children)) {
			childPID, _ := strconv.Atoi(child)
			childCPU, childMemory := processTreeUsage(proc, childPID)
			cpu += childCPU
			memory += childMemory
		}
	}
	return cpu, memory
}
