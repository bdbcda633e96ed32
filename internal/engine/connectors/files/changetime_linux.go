package files

import (
	"io/fs"
	"syscall"
)

// changeTime returns a file's ctime in nanoseconds, or 0 if it is unknown.
func changeTime(info fs.FileInfo) int64 {
	if stat, is := info.Sys().(*syscall.Stat_t); is {
		return stat.Ctim.Nano()
	}
	return 0
}
