package store

import (
	"slices"

	"golang.org/x/sys/unix"
)

// networkFSMagicNumbers lists the magic numbers of network file systems, as statfs reports them.
var networkFSMagicNumbers = []uint32{
	unix.NFS_SUPER_MAGIC, unix.SMB_SUPER_MAGIC, unix.SMB2_SUPER_MAGIC, unix.CIFS_SUPER_MAGIC, unix.CEPH_SUPER_MAGIC,
	unix.AFS_FS_MAGIC, unix.AFS_SUPER_MAGIC, unix.V9FS_MAGIC, unix.OCFS2_SUPER_MAGIC,
	unix.FUSE_SUPER_MAGIC, // GlusterFS, sshfs and most others
	0x0bd00bd0,            // Lustre
	0x47504653,            // GPFS
	0x19830326,            // BeeGFS
	0xaad7aaea,            // PanFS
	0x01161970,            // GFS2
	0x18031977,            // WekaFS
}

// isOnNetworkFS reports whether a folder is on a network file system.
func isOnNetworkFS(folder string) bool {
	var s unix.Statfs_t
	return unix.Statfs(folder, &s) == nil && slices.Contains(networkFSMagicNumbers, uint32(s.Type))
}
