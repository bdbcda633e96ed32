package runner

import (
	"cmp"
	"runtime"

	"github.com/prometheus/procfs"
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

	// Prefer /proc where it exists, because its figure doesn't include the peak of the parent process.
	if self, err := procfs.Self(); err == nil {
		status, _ := self.NewStatus()
		own = cmp.Or(int64(status.VmHWM), own)
	}
	return own, child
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
