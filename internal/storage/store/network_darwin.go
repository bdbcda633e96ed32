package store

import "golang.org/x/sys/unix"

// onNetwork reports whether a folder is on a network file system.
func onNetwork(folder string) bool {
	var s unix.Statfs_t
	return unix.Statfs(folder, &s) == nil && s.Flags&unix.MNT_LOCAL == 0
}
