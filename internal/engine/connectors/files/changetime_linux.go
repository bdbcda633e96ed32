package files

import (
	"io/fs"
	"syscall"
)

// ctimeNanos returns a file's ctime in nanoseconds, or 0 if it is unknown.
func ctimeNanos(info fs.FileInfo) int64 {
	if stat, is := info.Sys().(*syscall.Stat_t); is {
		return stat.Ctim.Nano()
	}
	return 0
}
