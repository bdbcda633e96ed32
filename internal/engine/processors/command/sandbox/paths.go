package sandbox

import (
	"maps"
	"slices"
	"strings"
)

// This file lists the paths that all programs may use. Bubblewrap mounts them, and Landlock grants access to them.

// systemFolders are the folders that programs need. /run and /var are left out, because they hold the sockets and
// data of other services. The only exception is the folder of systemd-resolved, whose socket the C library may use to
// resolve names. For /etc, see etcCopy.
var systemFolders = []string{
	"/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/nix", "/snap", "/sys", "/run/systemd/resolve",
}

// pathList contains the paths that all programs may use, apart from /etc, /proc and /dev.
type pathList struct {
	rootMounts     []string // the data roots; parents come before their subfolders
	writableRoots  []string // those of rootMounts that programs may change
	readableMounts []string // the ReadablePaths
	programMounts  []string // the ProgramPaths that would otherwise be invisible
	visiblePaths   []string // all of these, and systemFolders
}

// buildPathList sets the pathList from the configuration.
func (iso *Isolator) buildPathList() {
	isWritableByRoot := map[string]bool{}
	for _, root := range iso.DataRoots {
		for _, path := range mountPoints(root) {
			isWritableByRoot[path] = !slices.Contains(iso.ReadOnlyRoots, root)
		}
	}
	iso.rootMounts = slices.Sorted(maps.Keys(isWritableByRoot))
	iso.writableRoots = slices.DeleteFunc(slices.Clone(iso.rootMounts), func(root string) bool { return !isWritableByRoot[root] })

	for _, path := range iso.ReadablePaths {
		iso.readableMounts = append(iso.readableMounts, mountPoints(path)...)
	}
	iso.visiblePaths = slices.Concat(systemFolders, iso.rootMounts, iso.readableMounts)

	for _, program := range iso.ProgramPaths {
		for _, path := range mountPoints(program) {
			if !iso.isVisibleToPrograms(path) {
				iso.programMounts = append(iso.programMounts, path)
				iso.visiblePaths = append(iso.visiblePaths, path)
			}
		}
	}
}

// WithReadablePaths returns an isolator whose programs can also read the given paths. As in Open, it is an error or a
// warning if that shows one of the worker's secrets.
func (iso *Isolator) WithReadablePaths(paths []string) (*Isolator, error) {
	if !iso.IsSandboxed() {
		return iso, nil
	}

	wider := *iso
	wider.visiblePaths = slices.Clone(iso.visiblePaths)
	var mountArgs []string
	for _, given := range paths {
		for _, path := range mountPoints(given) {
			if !wider.isVisibleToPrograms(path) {
				mountArgs = append(mountArgs, "--ro-bind-try", path, path)
				wider.visiblePaths = append(wider.visiblePaths, path)
			}
		}
	}
	// Mount the paths first, so that they don't cover a writable data root inside them.
	wider.dataMountArgs = slices.Concat(mountArgs, iso.dataMountArgs)
	return &wider, iso.refuseOrWarnOfExposure(wider.checkSecretsHidden())
}

// mountPoints returns the paths at which the sandbox mounts a file or folder, so that programs find it both as it
// is written and with its links resolved. A link below /etc needs no mount, because the copy of /etc contains it.
func mountPoints(path string) []string {
	paths := absAndResolvedPaths(path)
	if len(paths) > 1 && containsPath(etcDir, paths[0]) {
		return paths[1:]
	}
	return paths
}

// isDevicePath reports whether a path is below /dev. Programs may also write to such a path in ReadablePaths.
func isDevicePath(path string) bool { return strings.HasPrefix(path, "/dev/") }
