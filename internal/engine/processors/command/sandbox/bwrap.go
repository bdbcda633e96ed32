package sandbox

import (
	"os"
	"slices"
)

// This file builds the command line for bubblewrap (bwrap). A sandbox starts with an empty root, and bwrap applies the
// mounts in the order of its arguments, so a later mount covers an earlier one. The order is: system folders, /etc, the
// program's private folder, the data roots and other readable paths, and the folders of the invocation.

// buildCommonBwrapArgs builds the bwrap arguments that are the same for all programs. It sets systemMountArgs and
// dataMountArgs.
func (iso *Isolator) buildCommonBwrapArgs() {
	bindRootArgs := func(root string) []string {
		if slices.Contains(iso.writableRoots, root) {
			return []string{"--bind-try", root, root}
		}
		return []string{"--ro-bind-try", root, root}
	}

	// Don't use --die-with-parent: when a program exits, that option would kill its children while they are still
	// writing. Instead, Instance.Kill ends the sandbox.
	iso.systemMountArgs = []string{"--unshare-pid", "--unshare-ipc"}
	isSuperuser := os.Geteuid() == 0
	if isSuperuser { // keep only the capability to ignore file permissions
		iso.systemMountArgs = append(iso.systemMountArgs, "--cap-drop", "ALL", "--cap-add", "CAP_DAC_OVERRIDE")
	}
	if slices.Contains(iso.rootMounts, "/") {
		iso.systemMountArgs = append(iso.systemMountArgs, bindRootArgs("/")...)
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

	for _, root := range iso.rootMounts {
		if root != "/" {
			iso.dataMountArgs = append(iso.dataMountArgs, bindRootArgs(root)...)
		}
	}
	iso.dataMountArgs = append(iso.dataMountArgs, readOnlyMountArgs(iso.readableMounts)...)
	for _, path := range iso.programMounts {
		iso.dataMountArgs = append(iso.dataMountArgs, "--ro-bind-try", path, path)
	}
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
		case isDevicePath(path):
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
	for _, path := range []string{sideTableDir, inst.timeZoneFile} {
		if path != "" {
			all = append(all, "--ro-bind", path, path)
		}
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
