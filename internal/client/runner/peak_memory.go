package runner

import (
	"os"
	"runtime"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// peakMemoryBytes returns the peak memory of this process and of its largest child process, in bytes. The peak that
// getrusage reports for a child includes the memory of this process. So the second result is 0 (unknown) unless a
// child used more memory than this process.
func peakMemoryBytes() (own, child int64) {
	own = maxResidentBytes(unix.RUSAGE_SELF)
	child = maxResidentBytes(unix.RUSAGE_CHILDREN)
	if child <= own {
		child = 0
	}

	if peak := readProcStatusPeakBytes("/proc/self/status"); peak > 0 {
		own = peak
	}
	return own, child
}

// readProcStatusPeakBytes returns the peak memory, in bytes, that a Linux /proc/PID/status file reports. It returns
// 0 if the file is unreadable. Unlike getrusage, this file doesn't include the peak of the parent
// process.
func readProcStatusPeakBytes(path string) int64 {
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

// maxResidentBytes returns the peak resident memory that getrusage reports, in bytes. Pass RUSAGE_SELF to
// measure this process, or RUSAGE_CHILDREN to measure its largest child.
func maxResidentBytes(who int) int64 {
	var usage unix.Rusage
	if unix.Getrusage(who, &usage) != nil {
		return 0
	}
	// Apple's systems report bytes. Other systems report kilobytes.
	if runtime.GOOS == "darwin" || runtime.GOOS == "ios" {
		return int64(usage.Maxrss)
	}
	return int64(usage.Maxrss) << 10
}
