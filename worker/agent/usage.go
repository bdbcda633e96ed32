package agent

import (
	"bytes"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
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
		cpu, memory := processTreeUsage("/proc", strconv.Itoa(os.Getpid()))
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

// Fields of /proc/PID/stat, numbered as in proc(5). procStatFirstCPUField is the first of four CPU times: the user and
// system time of the process, and the same for its ended children.
const (
	procStatStateField    = 3
	procStatFirstCPUField = 14
	procStatCPUFieldCount = 4
	procStatRSSPagesField = 24
	procStatClockTick     = 10 * time.Millisecond
)

// processTreeUsage returns the CPU time and the resident bytes of a process and its descendants. It ignores errors,
// because processes may end at any time.
func processTreeUsage(proc, pid string) (cpu time.Duration, memory int64) {
	folder := proc + "/" + pid
	stat, _ := os.ReadFile(folder + "/stat")
	// Skip the command's name, which may contain spaces. The first field after it is the state.
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
	if len(fields) <= procStatRSSPagesField-procStatStateField {
		return 0, 0
	}
	field := func(number int) int64 {
		n, _ := strconv.ParseInt(string(fields[number-procStatStateField]), 10, 64)
		return n
	}

	for i := range procStatCPUFieldCount {
		cpu += time.Duration(field(procStatFirstCPUField+i)) * procStatClockTick
	}
	memory = field(procStatRSSPagesField) * int64(os.Getpagesize())

	threads, _ := os.ReadDir(folder + "/task")
	for _, thread := range threads {
		children, _ := os.ReadFile(folder + "/task/" + thread.Name() + "/children")
		for child := range strings.FieldsSeq(string(children)) {
			childCPU, childMemory := processTreeUsage(proc, child)
			cpu += childCPU
			memory += childMemory
		}
	}
	return cpu, memory
}
