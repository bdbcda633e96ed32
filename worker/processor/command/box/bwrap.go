package box

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// systemFolders are what programs need to run. Those of /run and /var are not among them:
// they have the sockets and the data of others. The name servers are an exception.
var systemFolders = []string{
	"/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/nix", "/snap", "/etc", "/sys", "/run/systemd/resolve",
}

// shared are folders that are not hidden for a secret that lies in them.
var shared = []string{"/etc/ssl", "/etc/pki"}

// settings is where those of workers are usually kept, and secrets beside them.
const settings = "/etc/millrace"

// arrange makes the arguments for what all programs see.
func (b *Box) arrange() {
	bind := map[string]string{} // bwrap's option for each root
	for _, root := range b.Roots {
		for _, path := range bothWays(root) {
			bind[path] = "--bind-try"
			if slices.Contains(b.ReadOnly, root) {
				bind[path] = "--ro-bind-try"
			}
		}
	}
	roots := slices.Sorted(maps.Keys(bind)) // what lies in another one comes after it
	b.seen = slices.Concat(systemFolders, roots)
	b.system = []string{"--die-with-parent", "--unshare-pid", "--unshare-ipc"}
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
	if _, err := os.Stat("/proc/keys"); err == nil { // lists the names of the worker's keys
		b.system = append(b.system, "--ro-bind", "/dev/null", "/proc/keys")
	}
	if root { // whose are the switches of the machine
		b.system = append(b.system, readable([]string{"/proc/sys", "/proc/sysrq-trigger"})...)
	}
	for _, root := range roots {
		if root != "/" {
			b.data = append(b.data, bind[root], root, root)
		}
	}
	var more []string
	for _, path := range b.Read {
		more = append(more, bothWays(path)...)
	}
	b.data = append(b.data, readable(more)...)
	b.seen = append(b.seen, more...)
	for _, secret := range slices.Concat(b.Secrets, []string{settings, b.Temp}) {
		for _, path := range bothWays(secret) {
			b.data = append(b.data, b.hide(path)...)
		}
	}
}

// readable shows what there is of some folders and files.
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

// hide covers a folder, or a file and all that lies beside it: a new key has another name at
// first. Where programs need what lies there, it is the file alone.
func (b *Box) hide(path string) []string {
	info, err := os.Stat(path)
	if err != nil || !b.sees(path) {
		return nil
	}
	folder := path
	if !info.IsDir() {
		folder = filepath.Dir(path)
	}
	needed := func(seen string) bool { return inside(folder, seen) }
	switch {
	case !slices.ContainsFunc(slices.Concat(shared, b.seen), needed):
		return []string{"--tmpfs", folder}
	case !info.IsDir():
		return []string{"--ro-bind", "/dev/null", path}
	}
	return nil
}

// arguments are those of bwrap for one program.
func (b *Box) arguments(c *Cell, folder string) []string {
	home := []string{"--bind", c.own, c.home}
	all := slices.Concat(b.system, home, b.data)
	if c.home == c.own { // which may have been hidden with the others'
		all = slices.Concat(b.system, b.data, home)
	}
	if folder != "" {
		all = append(all, "--bind", folder, folder)
	}
	return append(all, "--remount-ro", "/")
}
