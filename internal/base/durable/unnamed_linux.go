package durable

import (
	"fmt"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// createUnnamed creates an unnamed file in the given folder, so that even a killed process leaves nothing
// behind. It returns false if the system can't create such a file.
func createUnnamed(folder string, mode fs.FileMode) (*os.File, bool) {
	if _, err := os.Stat("/proc/self/fd"); err != nil { // linkUnnamed needs /proc to name the file later
		return nil, false
	}
	file, err := os.OpenFile(folder, os.O_WRONLY|unix.O_TMPFILE, mode)
	return file, err == nil
}

// linkUnnamed gives a name to a file from createUnnamed.
func linkUnnamed(file *os.File, path string) error {
	return unix.Linkat(unix.AT_FDCWD, fmt.Sprint("/proc/self/fd/", file.Fd()), unix.AT_FDCWD, path, unix.AT_SYMLINK_FOLLOW)
}
