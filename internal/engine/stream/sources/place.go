package sources

import (
	"fmt"
	"os"
	"syscall"
)

// place identifies a file under any name, by its inode. It adds the creation time if that is known,
// because inodes are reused and device numbers change.
func place(info os.FileInfo, birth int64) string {
	s := info.Sys().(*syscall.Stat_t)
	if birth != 0 {
		return fmt.Sprintf("%x-%x", birth, s.Ino)
	}
	return fmt.Sprintf("%x-%x", uint64(s.Dev), s.Ino)
}

// hasName reports whether an open file is still in some folder.
func hasName(file *os.File) bool {
	info, err := file.Stat()
	return err == nil && info.Sys().(*syscall.Stat_t).Nlink > 0
}
