// Package fileperm decides whether a file or folder belongs to the user, and denies other users access to it. It
// trusts root, who can reach all files anyway. It checks only the last element of a path, because the user has
// chosen the parent folders.
package fileperm

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"syscall"

	"github.com/millrace/millrace/internal/base/durable"
)

// CheckOwner returns an error if the file at path belongs to another user. The parameter info must describe that
// file.
func CheckOwner(path string, info fs.FileInfo) error {
	// Accept any device. Only root can create one, and after sudo the terminal belongs to another user.
	if info.Mode()&fs.ModeDevice != 0 {
		return nil
	}

	owner := ownerFromFileInfo(info)
	isRootOrCurrentUser := owner.userID == 0 || int(owner.userID) == os.Geteuid()
	if !isRootOrCurrentUser && !mapsToCurrentUser(owner, path) {
		return fmt.Errorf("%s belongs to another user (ID %d)", path, owner.userID)
	}
	return nil
}

// fileOwner identifies a file's owner: a user ID on a specific file system.
type fileOwner struct {
	deviceID uint64
	userID   uint32
}

func ownerFromFileInfo(info fs.FileInfo) fileOwner {
	s := info.Sys().(*syscall.Stat_t)
	return fileOwner{uint64(s.Dev), s.Uid}
}

// currentUserAliases caches the owners for which mapsToCurrentUser has returned true.
var currentUserAliases sync.Map

// mapsToCurrentUser reports whether the given owner is really this user. Some file systems, such as SMB or NFS with
// root_squash, map users to other IDs. To find out, it creates a file next to path and checks that file's owner.
func mapsToCurrentUser(o fileOwner, path string) bool {
	if _, known := currentUserAliases.Load(o); known {
		return true
	}

	probe, err := os.CreateTemp(filepath.Dir(filepath.Clean(path)), durable.TempPrefix)
	if err != nil {
		return false
	}
	defer os.Remove(probe.Name())
	defer probe.Close()

	info, err := probe.Stat()
	if err != nil || ownerFromFileInfo(info) != o {
		return false
	}
	currentUserAliases.Store(o, true)
	return true
}

// CheckOwnedFolder is like CheckOwner, for a folder whose name Millrace has chosen. It also refuses a symbolic link, so
// info must come from Lstat.
func CheckOwnedFolder(path string, info fs.FileInfo) error {
	if !info.IsDir() {
		return fmt.Errorf("%s is a link or a file, not a folder", path)
	}
	return CheckOwner(path, info)
}

// StatOwned is os.Stat for a path that the user has named. The path may be a link. StatOwned fails if the link or its
// target belongs to another user.
func StatOwned(path string) (fs.FileInfo, error) {
	for len(path) > 1 && os.IsPathSeparator(path[len(path)-1]) {
		path = path[:len(path)-1] // remove trailing slashes, with which Lstat would follow the link
	}

	info, err := os.Lstat(path)
	if err != nil {
		return info, err
	}
	if err := CheckOwner(path, info); err != nil {
		return info, err
	}
	if info.Mode()&fs.ModeSymlink == 0 {
		return info, nil
	}

	// Check the link's target too. Resolving fails for a link to a pipe. The link's own path is used then.
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	if info, err = os.Stat(path); err != nil {
		return nil, err
	}
	return info, CheckOwner(path, info)
}

// OpenCheckedFolder opens the folder at path. It fails if that is no longer the folder described by checked, the result
// of an earlier Stat.
func OpenCheckedFolder(path string, checked fs.FileInfo) (*os.Root, error) {
	dir, err := os.OpenRoot(path + "/") // the slash keeps this from blocking if path is a named pipe
	if err != nil {
		return nil, err
	}
	if info, err := dir.Stat("."); err != nil || !os.SameFile(info, checked) {
		dir.Close()
		return nil, fmt.Errorf("%s was replaced while it was opened", path)
	}
	return dir, nil
}

// MakePrivateFolder creates a folder and its parents with mode 700. If the folder exists, MakePrivateFolder verifies
// its owner with StatOwned and changes its mode to 700.
func MakePrivateFolder(path string) error {
	if err := durable.MkdirAll(path, 0o700); err != nil {
		return err
	}
	info, err := StatOwned(path)
	if err != nil || info.Mode().Perm() == 0o700 {
		return err
	}
	return os.Chmod(path, 0o700)
}

// RestrictToOwner gives a regular file mode 600. It leaves pipes and terminals alone.
func RestrictToOwner(file *os.File) {
	if info, err := file.Stat(); err == nil && info.Mode().IsRegular() {
		_ = file.Chmod(0o600) // ignore the error, because some file systems have no modes
	}
}
