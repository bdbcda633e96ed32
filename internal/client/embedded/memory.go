package embedded

import (
	"bufio"
	"math"
	"strconv"
	"strings"
)

// By default, a worker may use a fraction (defaultMemoryFraction) of the free memory, but at least
// minDefaultMemoryBytes bytes. A local run's default is also capped at maxDefaultMemoryBytes bytes, which keeps
// the whole process under 1 GiB.
const (
	defaultMemoryFraction = 0.7
	maxDefaultMemoryBytes = 768 << 20
	minDefaultMemoryBytes = 64 << 20
)

// fallbackMemoryBytes is the default limit, in bytes, if the free memory is unknown. For example, /proc/meminfo is
// missing on macOS and under systemd's ProcSubset=pid.
const fallbackMemoryBytes = 1 << 30

// DefaultLocalMemoryLimit returns the default memory limit of a local run, in bytes. The limit is the result of
// DefaultWorkerMemoryLimit, capped at 768 MiB.
func DefaultLocalMemoryLimit() int64 { return min(DefaultWorkerMemoryLimit(), maxDefaultMemoryBytes) }

// DefaultWorkerMemoryLimit returns the default memory limit of a cluster's worker, in bytes. The limit is 70 % of the
// free memory of the machine or of the cgroup, whichever is less. It is rounded down to whole MiB, and
// is at least 64 MiB. If neither amount is known, the limit is 1 GiB.
func DefaultWorkerMemoryLimit() int64 {
	free := min(cgroupAvailableMemory(rootFS), readMeminfoBytes("MemAvailable:"))
	if free == math.MaxInt64 {
		return fallbackMemoryBytes
	}
	const mib = 1 << 20
	limit := int64(max(float64(free)*defaultMemoryFraction, minDefaultMemoryBytes))
	return limit - limit%mib
}

// TotalMemory returns the size of the machine's memory in bytes, or what remains of the cgroup's limit if that is less.
// If neither is available, known is false.
func TotalMemory() (bytes int64, known bool) {
	bytes = min(cgroupAvailableMemory(rootFS), readMeminfoBytes("MemTotal:"))
	return bytes, bytes != math.MaxInt64
}

// readMeminfoBytes returns a field of /proc/meminfo in bytes, or math.MaxInt64 if the number is unknown.
func readMeminfoBytes(field string) int64 {
	file, err := rootFS.Open("proc/meminfo")
	if err != nil {
		return math.MaxInt64
	}
	defer file.Close()

	for lines := bufio.NewScanner(file); lines.Scan(); {
		if fields := strings.Fields(lines.Text()); len(fields) >= 2 && fields[0] == field {
			if n, err := strconv.ParseInt(fields[1], 10, 64); err == nil {
				return n << 10 // the file counts in KiB
			}
		}
	}
	return math.MaxInt64
}
