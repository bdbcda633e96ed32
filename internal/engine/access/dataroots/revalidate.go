package dataroots

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// maxSymlinks limits how many symbolic links are followed. A path with a longer chain of links can't be opened anyway.
const maxSymlinks = 255

// withNFSRevalidation calls lookup, and calls it once more if the path seems to be missing.
//
// An NFS client caches a failed lookup for up to a minute, and so can miss a file that another machine has just
// committed. However, opening a folder makes the client ask the server whether the folder has changed, and discard the
// folder's cached lookups if it has.
func withNFSRevalidation[T any](path string, lookup func(string) (T, error)) (T, error) {
	result, err := lookup(path)
	if !errors.Is(err, fs.ErrNotExist) {
		return result, err
	}
	revalidateNFSParent(path)
	return lookup(path)
}

// revalidateNFSParent opens the folder in which the lookup of a path has failed. That is the nearest existing parent of
// the path, or of the target if the path passes through a dangling link. The folder may be outside the roots, which
// is harmless because it is not read.
func revalidateNFSParent(path string) {
	path = filepath.Clean(path)
	for links := 0; links <= maxSymlinks && path != filepath.Dir(path); {
		parent := filepath.Dir(path)
		// The link itself exists, so the failed lookup was that of its target.
		if target, err := os.Readlink(path); err == nil {
			if real, err := filepath.EvalSymlinks(parent); err == nil && !filepath.IsAbs(target) {
				target = filepath.Join(real, target)
			}
			path = filepath.Clean(target)
			links++
			continue
		}

		// Opening the parent revalidates it. If the parent seems to be missing too, continue one level up.
		folder, err := os.OpenFile(parent, os.O_RDONLY|syscall.O_DIRECTORY, 0)
		if err == nil {
			folder.Close()
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return
		}
		path = parent
	}
}
