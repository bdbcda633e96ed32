package output

import (
	"os"

	"golang.org/x/sys/unix"
)

// startWriteback asks the kernel to write a file's new data to the disk, and doesn't wait for the write.
func startWriteback(file *os.File) {
	// Ignore the error, because the later Sync reports any write error.
	_ = unix.SyncFileRange(int(file.Fd()), 0, 0, unix.SYNC_FILE_RANGE_WRITE)
}
