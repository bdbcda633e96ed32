//go:build amd64 || arm64

package landlock

import (
	"fmt"
	"os"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	readRights = unix.LANDLOCK_ACCESS_FS_EXECUTE | unix.LANDLOCK_ACCESS_FS_READ_FILE | unix.LANDLOCK_ACCESS_FS_READ_DIR |
		unix.LANDLOCK_ACCESS_FS_RESOLVE_UNIX
	makeDeviceRights = unix.LANDLOCK_ACCESS_FS_MAKE_CHAR | unix.LANDLOCK_ACCESS_FS_MAKE_BLOCK
	// fileRights are the rights that the kernel accepts for anything other than a folder.
	fileRights = unix.LANDLOCK_ACCESS_FS_EXECUTE | unix.LANDLOCK_ACCESS_FS_READ_FILE | unix.LANDLOCK_ACCESS_FS_WRITE_FILE |
		unix.LANDLOCK_ACCESS_FS_TRUNCATE | unix.LANDLOCK_ACCESS_FS_IOCTL_DEV | unix.LANDLOCK_ACCESS_FS_RESOLVE_UNIX
)

var rightsByAccess = [...]uint64{
	List:         unix.LANDLOCK_ACCESS_FS_READ_DIR,
	Read:         readRights,
	ReadIfPublic: readRights,
	Overwrite:    unix.LANDLOCK_ACCESS_FS_WRITE_FILE | unix.LANDLOCK_ACCESS_FS_TRUNCATE,
	ReadWrite:    ^uint64(makeDeviceRights),
}

// Version returns the version of the kernel's Landlock ABI, or 0 if Landlock is unavailable.
func Version() int {
	version, _, errno := unix.Syscall(unix.SYS_LANDLOCK_CREATE_RULESET, 0, 0, unix.LANDLOCK_CREATE_RULESET_VERSION)
	if errno != 0 {
		return 0
	}
	return int(version)
}

// knownRestrictions returns all file rights and scopes of a version of the ABI. It leaves out the network rights,
// because programs may use the network.
func knownRestrictions(version int) unix.LandlockRulesetAttr {
	const ioctlVersion = 5
	known := unix.LandlockRulesetAttr{Handled_access_fs: unix.LANDLOCK_ACCESS_FS_TRUNCATE<<1 - 1} // all rights of MinVersion
	if version >= ioctlVersion {
		known.Handled_access_fs |= unix.LANDLOCK_ACCESS_FS_IOCTL_DEV
	}
	if version >= ScopesVersion {
		known.Scoped = unix.LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET | unix.LANDLOCK_SCOPE_SIGNAL
	}
	if version >= SocketFilesVersion {
		known.Handled_access_fs |= unix.LANDLOCK_ACCESS_FS_RESOLVE_UNIX
	}
	return known
}

// NewRuleset returns a ruleset that denies everything except the grants. It ignores a path that can't be opened, or
// that is a symbolic link, so the caller must list the targets of links.
func NewRuleset(grants []Grant) (*os.File, error) {
	known := knownRestrictions(Version())
	ruleset, err := createRuleset(known)
	if err != nil {
		return nil, err
	}
	for _, grant := range grants {
		if err := addGrant(ruleset, grant, known.Handled_access_fs); err != nil {
			unix.Close(ruleset)
			return nil, fmt.Errorf("grant access to %s: %w", grant.Path, err)
		}
	}
	return os.NewFile(uintptr(ruleset), "Landlock ruleset"), nil
}

func createRuleset(handled unix.LandlockRulesetAttr) (int, error) {
	fd, _, errno := unix.Syscall(unix.SYS_LANDLOCK_CREATE_RULESET, uintptr(unsafe.Pointer(&handled)), unsafe.Sizeof(handled), 0)
	if errno != 0 {
		return 0, fmt.Errorf("create a Landlock ruleset: %w", errno)
	}
	return int(fd), nil
}

func addGrant(ruleset int, grant Grant, knownRights uint64) error {
	fd, err := unix.Open(grant.Path, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err == unix.ENOENT || err == unix.ENOTDIR || err == unix.EACCES {
		return nil
	} else if err != nil {
		return err
	}
	defer unix.Close(fd)
	var info unix.Stat_t
	if err := unix.Fstat(fd, &info); err != nil {
		return err
	}

	kind := info.Mode & unix.S_IFMT
	isPublicFile := kind == unix.S_IFREG && info.Mode&0o444 == 0o444
	rights := rightsByAccess[grant.Access] & knownRights
	if kind != unix.S_IFDIR {
		rights &= fileRights
	}
	if kind == unix.S_IFLNK || rights == 0 || grant.Access == ReadIfPublic && !isPublicFile {
		return nil
	}
	return addRule(ruleset, fd, rights)
}

func addRule(ruleset, fd int, rights uint64) error {
	rule := unix.LandlockPathBeneathAttr{Allowed_access: rights, Parent_fd: int32(fd)}
	_, _, errno := unix.Syscall6(unix.SYS_LANDLOCK_ADD_RULE,
		uintptr(ruleset), unix.LANDLOCK_RULE_PATH_BENEATH, uintptr(unsafe.Pointer(&rule)), 0, 0, 0)
	if errno != 0 {
		return errno
	}
	return nil
}

// restrictThread moves the calling thread into a new domain, which is nested in its current one.
func restrictThread(ruleset int) error {
	if _, _, errno := unix.Syscall(unix.SYS_LANDLOCK_RESTRICT_SELF, uintptr(ruleset), 0, 0); errno != 0 {
		return fmt.Errorf("enforce a Landlock ruleset: %w", errno)
	}
	return nil
}
