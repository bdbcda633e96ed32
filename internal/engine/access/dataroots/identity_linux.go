package dataroots

import (
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// localFSMagicNumbers lists the magic numbers of file systems that only one machine can mount, as statfs reports them.
var localFSMagicNumbers = []uint32{
	unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC, unix.BCACHEFS_SUPER_MAGIC,
	unix.TMPFS_MAGIC, unix.RAMFS_MAGIC, unix.OVERLAYFS_SUPER_MAGIC,
	0x2fc12fc1, // ZFS
}

func isOnLocalFS(folder string) bool {
	var s unix.Statfs_t
	return unix.Statfs(folder, &s) == nil && slices.Contains(localFSMagicNumbers, uint32(s.Type))
}

// bootID returns a text that is unique to the running kernel, or "".
func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return string(id)
}
