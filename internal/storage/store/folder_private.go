package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/millrace/millrace/internal/base/fileperm"
)

// The permission bits that let users other than the owner access or change a folder.
const (
	othersAccessBits fs.FileMode = 0o077
	othersWriteBits  fs.FileMode = 0o022
)

// topLevelFolders are the entries that Millrace makes at the top of a store.
var topLevelFolders = []string{tempFolder, guaranteeCheckFolder, "jobs", "log", "probe", "runs"}

// openPrivateRoot opens a store's folder, and denies other users access to the store. Otherwise they could read the
// jobs' secrets, or plant a job.
func openPrivateRoot(path string) (*os.Root, error) {
	info, err := fileperm.StatOwned(path)
	if err != nil {
		return nil, err
	}
	root, err := fileperm.OpenCheckedFolder(path, info)
	if err != nil {
		return nil, err
	}

	if err := restrictRootPermissions(root, info.Mode()); err != nil {
		return nil, errors.Join(err, root.Close())
	}
	forbidden := forbiddenPermissionBits(root)
	for _, name := range topLevelFolders {
		if err := restrictTopLevelFolder(root, name, forbidden); err != nil {
			return nil, errors.Join(err, root.Close())
		}
	}
	return root, nil
}

// restrictRootPermissions gives a store's folder mode 700. It leaves the mode alone if the folder also has other uses,
// such as being the working directory.
func restrictRootPermissions(root *os.Root, mode fs.FileMode) error {
	if mode&othersAccessBits == 0 {
		return nil
	}

	entries, err := fs.ReadDir(root.FS(), ".")
	if err != nil {
		return err
	}
	hasOtherUses := mode&fs.ModeSticky != 0 ||
		slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return !slices.Contains(topLevelFolders, e.Name()) })
	if !hasOtherUses {
		if err := root.Chmod(".", 0o700); err == nil {
			return nil
		}
	}

	// The folder keeps its mode, which is acceptable as long as other users can only read it.
	if mode&othersWriteBits != 0 {
		return fmt.Errorf("other users can write to %s (chmod go-w changes that)", filepath.Clean(root.Name()))
	}
	return nil
}

// forbiddenPermissionBits returns the permission bits that the folders in topLevelFolders must not have. If the store
// shares a project's folder, the project's own "log" or "runs" folder may stay readable, because the store's files in
// it are private. If the store has been copied, its files may be readable, so the folders must be private.
func forbiddenPermissionBits(root *os.Root) fs.FileMode {
	isAccessibleToOthers := func(name string) bool {
		info, err := root.Lstat(name)
		return err == nil && info.Mode()&othersAccessBits != 0
	}
	if isAccessibleToOthers(".") && !isAccessibleToOthers(tempFolder) {
		return othersWriteBits
	}
	return othersAccessBits
}

// restrictTopLevelFolder checks one of topLevelFolders, and gives it mode 700 if it has a forbidden permission.
func restrictTopLevelFolder(root *os.Root, name string, forbidden fs.FileMode) error {
	info, err := root.Lstat(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if err := fileperm.CheckOwner(filepath.Join(root.Name(), name), info); err != nil {
		return err
	}
	if !info.IsDir() || info.Mode()&forbidden == 0 {
		return nil
	}

	err = root.Chmod(name, 0o700)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
