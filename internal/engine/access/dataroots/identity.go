package dataroots

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
)

// Identities returns an identity for each root that is on a known local file system, by the root's name in LocalPaths.
// Two workers that report different identities have different folders, whereas containers that share a bind mount
// agree. A root on a network file system has no identity, because each client numbers its devices differently.
func (r *Roots) Identities() map[string]string {
	if r == nil {
		return nil
	}
	identities := map[string]string{}
	for _, root := range r.localRoots {
		if root.identity != "" {
			identities[root.configuredPath] = root.identity
		}
	}
	return identities
}

// IdentityOf returns the identity that a folder inside the roots would have as a root. A missing folder has the
// identity of the nearest folder above it, in which it would be created.
func (r *Roots) IdentityOf(folder string) string {
	at, err := r.resolvePath(folder)
	if err != nil {
		return ""
	}
	for path := at.relativePath; path != "." && path != ""; path = filepath.Dir(path) {
		if _, err := at.dir.Stat(path); err == nil {
			return folderIdentity(filepath.Join(at.resolvedPath, path))
		}
	}
	return at.identity
}

// folderIdentity returns a hash of the machine's boot ID and the folder's device and inode. It returns "" if one of them
// is unknown, or if the folder may be shared with other machines.
func folderIdentity(folder string) string {
	boot := bootID()
	var stat syscall.Stat_t
	if boot == "" || !isOnLocalFS(folder) || syscall.Stat(folder, &stat) != nil {
		return ""
	}
	sum := sha256.Sum256(fmt.Append(nil, boot, " ", stat.Dev, stat.Ino))
	return hex.EncodeToString(sum[:8])
}

// ContainingFolder returns the innermost local root that contains a path or a pattern, which need not exist. If another
// file system is mounted between the root and the path, it returns that mount point instead, because the root's
// identity says nothing about the files there. It returns "" if the path is outside the local roots.
func (r *Roots) ContainingFolder(path string) string {
	if r == nil || len(r.localRoots) == 0 {
		return ""
	}
	at, err := r.resolvePath(path)
	if err != nil {
		return ""
	}

	// The loop ends at the latest when it reaches the root that resolvePath has found.
	for folder := at.absolutePath(); ; folder = filepath.Dir(folder) {
		for _, root := range r.localRoots {
			if root.resolvedPath == folder {
				return root.configuredPath
			}
		}
		if isMountPoint(folder) {
			relative, _ := filepath.Rel(at.resolvedPath, folder)
			return filepath.Join(at.configuredPath, relative)
		}
	}
}

// isMountPoint reports whether a path is a folder on another device than its parent. Files don't count, because
// overlayfs reports the device of the layer that contains them.
func isMountPoint(path string) bool {
	info, err := os.Stat(path)
	if err != nil || !info.IsDir() {
		return false
	}
	parent, err := os.Stat(filepath.Dir(path))
	return err == nil && info.Sys().(*syscall.Stat_t).Dev != parent.Sys().(*syscall.Stat_t).Dev
}
