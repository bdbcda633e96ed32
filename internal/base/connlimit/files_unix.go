//go:build unix

package connlimit

import (
	"math"
	"syscall"
)

// MaxFiles returns how many files and connections this process may have open.
func MaxFiles() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return math.MaxInt32
	}
	return int(min(limit.Cur, math.MaxInt32))
}
