package box

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// systemFolders are the folders that programs need. /run and /var are left out, because they hold the sockets and
// data of other services. The only exception is the folder with the DNS settings.
var systemFolders = []string{
	"/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/nix", "/snap", "/etc", "/sys", "/run/systemd/resolve",
}

// shared lists folders that stay visible even if they contain a secret.
var shared = []string{"/etc/ssl", "/etc/pki"}

// settings is the usual folder for a worker's settings and secrets.
const settings = "/etc/millrace"

// arrange builds the bwrap arguments that are the same for all programs.
func (b *Box) arrange() {
	bind := map[string]string{} // bwrap's option for each root
	for _, root := range b.Roots {
		for _, path := range withResolved(root) {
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
	// Root could change kernel settings in /proc. Covering only those files is not enough; see lockMasks.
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
		more = append(more, withResolved(path)...)
	}
	b.data = append(b.data, readable(more)...)
	b.seen = append(b.seen, more...)
	for _, program := range b.Programs {
		for _, path := range withResolved(program) {
			if !b.sees(path) {
				b.data = append(b.data, "--ro-bind-try", path, path)
				b.seen = append(b.seen, path)
			}
		}
	}
	for _, secret := range slices.Concat(b.Secrets, []string{settings, b.Temp, b.Cache}) {
		for _, path := range withResolved(secret) {
			option, target := b.hide(path)
			if option != nil {
				b.data = slices.Concat(b.data, option, []string{target})
				b.masks = slices.Concat(b.masks, option, []string{resolved(target)})
			}
		}
	}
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

// hide returns the bwrap option that hides a path, and the path to apply it to. If the path is a file, its whole
// folder is hidden, because a renewed key is first written to that folder under another name. If programs need the
// folder, only the file is hidden.
func (b *Box) hide(path string) (option []string, target string) {
	info, err := os.Stat(path)
	if err != nil || !b.sees(path) {
		return nil, ""
	}
	folder := path
	if !info.IsDir() {
		folder = filepath.Dir(path)
	}
	needed := func(seen string) bool { return inside(folder, seen) }
	switch {
	case !slices.ContainsFunc(slices.Concat(shared, b.seen), needed):
		return []string{"--tmpfs"}, folder
	case !info.IsDir():
		return []string{"--ro-bind", "/dev/null"}, path
	}
	return nil, ""
}

// lockMasks returns the start of a sandbox's command line, up to the options of its bwrap.
//
// A mask is a mount that hides a secret inside a visible folder. When a sandbox ends, Linux takes its mounts apart.
// Another job that has got a descriptor of the visible folder then sees the secret. Only locked mounts stay in
// place, which are those that a user namespace has inherited; see mount_namespaces(7). So an outer bwrap mounts the
// masks, and the sandbox inherits them. The argument needed lists the program's folders, which a mask may cover.
func (b *Box) lockMasks(needed []string) []string {
	if len(b.masks) == 0 {
		return []string{"bwrap"}
	}
	line := append([]string{"bwrap", "--unshare-user", "--dev-bind", "/", "/"}, b.masks...)
	for _, path := range needed {
		if path != "" {
			line = append(line, "--bind", resolved(path), resolved(path))
		}
	}
	return append(line, "--", b.bwrap, "--unshare-user")
}

// arguments returns bwrap's arguments for one program.
func (b *Box) arguments(c *Cell, folder, tables string) []string {
	own := c.own.Path(".")
	home := []string{"--bind", own, c.home}
	all := slices.Concat(b.system, home, b.data)
	// Mount the home folder last, because the worker's temporary folder may be hidden.
	if c.home == own {
		all = slices.Concat(b.system, b.data, home)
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
