package sources

import (
	"os"

	"golang.org/x/sys/unix"
)

// fileCreationTime returns a file's creation time in Unix nanoseconds, or 0 if the file system doesn't record it.
func fileCreationTime(file *os.File) int64 {
	var s unix.Statx_t
	if unix.Statx(int(file.Fd()), "", unix.AT_EMPTY_PATH, unix.STATX_BTIME, &s) != nil || s.Mask&unix.STATX_BTIME == 0 {
		return 0
	}
	return s.Btime.Sec*1e9 + int64(s.Btime.Nsec)
}
