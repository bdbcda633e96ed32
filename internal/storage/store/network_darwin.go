package store

import "golang.org/x/sys/unix"

// isOnNetworkFS reports whether a folder is on a network file system.
func isOnNetworkFS(folder string) bool {
	var s unix.Statfs_t
	return unix.Statfs(folder, &s) == nil && s.Flags&unix.MNT_LOCAL == 0
}
