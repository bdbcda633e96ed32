package sandbox

import (
	"maps"
	"os"
	"slices"
	"strings"
)

// This file builds the command line for bubblewrap (bwrap). A sandbox starts with an empty root, and bwrap applies the
// mounts in the order of its arguments, so a later mount covers an earlier one. The order is: system folders, /etc, the
// program's private folder, the data roots and other readable paths, and the folders of the invocation.

// systemFolders are the folders that programs need. /run and /var are left out, because they hold the sockets and
// data of other services. The only exception is the folder of systemd-resolved, whose socket the C library may use to
// resolve names. For /etc, see etcCopy.
var systemFolders = []string{
	"/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/nix", "/snap", "/sys", "/run/systemd/resolve",
}

// buildCommonBwrapArgs builds the bwrap arguments that are the same for all programs. It sets systemMountArgs,
// dataMountArgs and visiblePaths.
func (iso *Isolator) buildCommonBwrapArgs() {
	bindOptionByRoot := map[string]string{} // bwrap's option for each root
	for _, root := range iso.DataRoots {
		for _, path := range mountPoints(root) {
			bindOptionByRoot[path] = "--bind-try"
			if slices.Contains(iso.ReadOnlyRoots, root) {
				bindOptionByRoot[path] = "--ro-bind-try"
			}
		}
	}
	roots := slices.Sorted(maps.Keys(bindOptionByRoot)) // parents come before their subfolders
	iso.visiblePaths = slices.Concat(systemFolders, roots)

	// Don't use --die-with-parent: when a program exits, that option would kill its children while they are still
	// writing. Instead, Instance.Kill ends the sandbox.
	iso.systemMountArgs = []string{"--unshare-pid", "--unshare-ipc"}
	isSuperuser := os.Geteuid() == 0
	if isSuperuser { // keep only the capability to ignore file permissions
		iso.systemMountArgs = append(iso.systemMountArgs, "--cap-drop", "ALL", "--cap-add", "CAP_DAC_OVERRIDE")
	}
	if slices.Contains(roots, "/") {
		iso.systemMountArgs = append(iso.systemMountArgs, bindOptionByRoot["/"], "/", "/")
	} else {
		iso.systemMountArgs = append(iso.systemMountArgs, readOnlyMountArgs(systemFolders)...)
	}

	iso.systemMountArgs = append(iso.systemMountArgs, "--proc", "/proc", "--dev", "/dev")
	if _, err := os.Stat("/proc/keys"); err == nil { // hide this file, which lists the names of the worker's keys
		iso.systemMountArgs = append(iso.systemMountArgs, "--ro-bind", "/dev/null", "/proc/keys")
	}
	// Root could change kernel settings in /proc. Covering only those files is not enough: Linux removes the covers
	// when the sandbox ends, and another job may still hold a descriptor of its /proc.
	if isSuperuser {
		iso.systemMountArgs = append(iso.systemMountArgs, "--remount-ro", "/proc")
	}

	// Mount the data roots, the readable paths, and any allowed program that isn't visible yet.
	for _, root := range roots {
		if root != "/" {
			iso.dataMountArgs = append(iso.dataMountArgs, bindOptionByRoot[root], root, root)
		}
	}
	var readable []string
	for _, path := range iso.ReadablePaths {
		readable = append(readable, mountPoints(path)...)
	}
	iso.dataMountArgs = append(iso.dataMountArgs, readOnlyMountArgs(readable)...)
	iso.visiblePaths = append(iso.visiblePaths, readable...)
	for _, program := range iso.ProgramPaths {
		for _, path := range mountPoints(program) {
			if !iso.isVisibleToPrograms(path) {
				iso.dataMountArgs = append(iso.dataMountArgs, "--ro-bind-try", path, path)
				iso.visiblePaths = append(iso.visiblePaths, path)
			}
		}
	}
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

// readOnlyMountArgs returns the bwrap arguments that mount the given paths read-only. It skips paths that don't exist.
func readOnlyMountArgs(paths []string) (arguments []string) {
	for _, path := range paths {
		info, err := os.Lstat(path)
		switch {
		case err != nil:
		case info.Mode()&os.ModeSymlink != 0:
			if target, err := os.Readlink(path); err == nil {
				arguments = append(arguments, "--symlink", target, path)
			}
		case strings.HasPrefix(path, "/dev/"):
			arguments = append(arguments, "--dev-bind", path, path)
		default:
			arguments = append(arguments, "--ro-bind", path, path)
		}
	}
	return arguments
}

// bwrapArgs returns bwrap's arguments for one program.
func (iso *Isolator) bwrapArgs(inst *Instance, uploadDir, sideTableDir string) []string {
	system := slices.Concat(iso.systemMountArgs, []string{"--ro-bind", iso.etcMountSource(), etcDir})
	privatePath := inst.privateDir.Path(".")
	temp := []string{"--bind", privatePath, inst.tempPathInSandbox}
	all := slices.Concat(system, temp, iso.dataMountArgs)
	// Mount the private folder last, because it may be inside a read-only data root.
	if inst.tempPathInSandbox == privatePath {
		all = slices.Concat(system, iso.dataMountArgs, temp)
	}

	for _, path := range append([]string{uploadDir}, inst.sharedDirs...) {
		if path != "" {
			all = append(all, "--bind", path, path)
		}
	}
	if sideTableDir != "" {
		all = append(all, "--ro-bind", sideTableDir, sideTableDir)
	}
	return append(all, "--remount-ro", "/")
}

// etcMountSource returns the folder to mount as /etc. The worker's own test of the sandbox gets the real one, so that a
// disk without room for the copy can't make --sandbox auto run programs unconfined.
func (iso *Isolator) etcMountSource() string {
	if iso.etc == nil {
		return etcDir
	}
	return iso.etc.copyDir
}
