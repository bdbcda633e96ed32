package sources

import (
	"fmt"
	"os"
	"syscall"
)

// inodeKey returns a string that identifies a file regardless of its name. It combines the inode with the creation
// time, because inodes are reused. If the creation time is unknown, it uses the device number, which is less
// stable.
func inodeKey(info os.FileInfo, createdAt int64) string {
	s := info.Sys().(*syscall.Stat_t)
	if createdAt != 0 {
		return fmt.Sprintf("%x-%x", createdAt, s.Ino)
	}
	return fmt.Sprintf("%x-%x", uint64(s.Dev), s.Ino)
}

// hasDirectoryEntry reports whether an open file still has a directory entry, that is, has not been deleted.
func hasDirectoryEntry(file *os.File) bool {
	info, err := file.Stat()
	return err == nil && info.Sys().(*syscall.Stat_t).Nlink > 0
}
