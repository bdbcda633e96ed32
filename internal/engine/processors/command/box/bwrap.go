package box

import (
	"maps"
	"os"
	"slices"
	"strings"
)

// systemFolders are the folders that programs need. /run and /var are left out, because they hold the sockets and
// data of other services. The only exception is the folder of systemd-resolved, whose socket the C library may use to
// resolve names. For /etc, see etcCopy.
var systemFolders = []string{
	"/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/nix", "/snap", "/sys", "/run/systemd/resolve",
}

// arrange builds the bwrap arguments that are the same for all programs.
func (b *Box) arrange() {
	bind := map[string]string{} // bwrap's option for each root
	for _, root := range b.Roots {
		for _, path := range mountPoints(root) {
			bind[path] = "--bind-try"
			if slices.Contains(b.ReadOnly, root) {
				bind[path] = "--ro-bind-try"
			}
		}
	}
	roots := slices.Sorted(maps.Keys(bind)) // parents come before their subfolders
	b.seen = slices.Concat(systemFolders, roots)
	// Don't use --die-with-parent: when a program exits, that option would kill its children while they are still
	// writing. Instead, Cell.Kill ends the sandbox.
	b.system = []string{"--unshare-pid", "--unshare-ipc"}
	root := os.Geteuid() == 0
	if root { // keep only the capability to ignore file permissions
		b.system = append(b.system, "--cap-drop", "ALL", "--cap-add", "CAP_DAC_OVERRIDE")
	}
	if slices.Contains(roots, "/") {
		b.system = append(b.system, bind["/"], "/", "/")
	} else {
		b.system = append(b.system, readable(systemFolders)...)
	}
	b.system = append(b.system, "--proc", "/proc", "--dev", "/dev")
	if _, err := os.Stat("/proc/keys"); err == nil { // hide this file, which lists the names of the worker's keys
		b.system = append(b.system, "--ro-bind", "/dev/null", "/proc/keys")
	}
	// Root could change kernel settings in /proc. Covering only those files is not enough: Linux removes the covers
	// when the sandbox ends, and another job may still hold a descriptor of its /proc.
	if root {
		b.system = append(b.system, "--remount-ro", "/proc")
	}
	for _, root := range roots {
		if root != "/" {
			b.data = append(b.data, bind[root], root, root)
		}
	}
	var more []string
	for _, path := range b.Read {
		more = append(more, mountPoints(path)...)
	}
	b.data = append(b.data, readable(more)...)
	b.seen = append(b.seen, more...)
	for _, program := range b.Programs {
		for _, path := range mountPoints(program) {
			if !b.sees(path) {
				b.data = append(b.data, "--ro-bind-try", path, path)
				b.seen = append(b.seen, path)
			}
		}
	}
}

// mountPoints returns the paths at which the sandbox mounts a file or folder, so that programs find it both as it
// is written and with its links resolved. A link below /etc needs no mount, because the copy of /etc contains it.
func mountPoints(path string) []string {
	paths := withResolved(path)
	if len(paths) > 1 && inside(etc, paths[0]) {
		return paths[1:]
	}
	return paths
}

// readable returns the bwrap arguments that mount the given paths read-only. It skips paths that don't exist.
func readable(paths []string) (arguments []string) {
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

// arguments returns bwrap's arguments for one program.
func (b *Box) arguments(c *Cell, folder, tables string) []string {
	system := slices.Concat(b.system, []string{"--ro-bind", b.etcPath(), etc})
	own := c.own.Path(".")
	temp := []string{"--bind", own, c.temp}
	all := slices.Concat(system, temp, b.data)
	// Mount the private folder last, because it may be inside a read-only data root.
	if c.temp == own {
		all = slices.Concat(system, b.data, temp)
	}
	for _, path := range append([]string{folder}, c.shared...) {
		if path != "" {
			all = append(all, "--bind", path, path)
		}
	}
	if tables != "" {
		all = append(all, "--ro-bind", tables, tables)
	}
	return append(all, "--remount-ro", "/")
}

// etcPath returns the folder to mount as /etc. The worker's own trial of the sandbox gets the real one, so that a
// disk without room for the copy can't make --sandbox auto run programs unconfined.
func (b *Box) etcPath() string {
	if b.etc == nil {
		return etc
	}
	return b.etc.path
}
