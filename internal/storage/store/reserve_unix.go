//go:build unix

package store

import "golang.org/x/sys/unix"

// diskSpace returns the available and total bytes of a folder's file system, or zeros if they
// are unknown.
func diskSpace(folder string) (available, total int64) {
	var s unix.Statfs_t
	if unix.Statfs(folder, &s) != nil {
		return 0, 0
	}
	return int64(s.Bavail) * int64(s.Bsize), int64(s.Blocks) * int64(s.Bsize) //nolint:unconvert // the field types differ between systems
}
