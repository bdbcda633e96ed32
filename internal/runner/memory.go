package runner

import (
	"os"
	"runtime"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// peakMemory returns the peak memory of this process and of its largest child process, in bytes.
// getrusage includes the parent's peak in a child's peak. So the result child is 0 (unknown) unless a
// child process used more memory than this process.
func peakMemory() (own, child int64) {
	own, child = maxResident(unix.RUSAGE_SELF), maxResident(unix.RUSAGE_CHILDREN)
	if child <= own {
		child = 0
	}
	if peak := peakOfStatus("/proc/self/status"); peak > 0 {
		own = peak
	}
	return own, child
}

// peakOfStatus reads a process's peak memory, in bytes, from Linux's /proc/PID/status file at path. It
// returns 0 if that fails. Unlike getrusage, this file doesn't include the peak of the parent process.
func peakOfStatus(path string) int64 {
	data, err := os.ReadFile(path)
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(data)) {
		if fields := strings.Fields(line); len(fields) == 3 && fields[0] == "VmHWM:" {
			kilobytes, _ := strconv.ParseInt(fields[1], 10, 64)
			return kilobytes << 10
		}
	}
	return 0
}

// maxResident returns the peak resident memory that getrusage reports, in bytes. who is RUSAGE_SELF or
// RUSAGE_CHILDREN.
func maxResident(who int) int64 {
	var usage unix.Rusage
	if unix.Getrusage(who, &usage) != nil {
		return 0
	}
	if runtime.GOOS == "darwin" || runtime.GOOS == "ios" {
		return int64(usage.Maxrss) // these systems report bytes, and the others kilobytes
	}
	return int64(usage.Maxrss) << 10
}
