//go:build amd64 || arm64

package landlock

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// The launcher runs during initialization, so that it also works in a user's own binary that embeds a worker, and
// doesn't wait for the initialization of most other packages. Go keeps initialization on one thread, which matters
// because each restriction applies only to the calling thread. The final exec ends all other threads.
func init() {
	if len(os.Args) > 2 && os.Args[0] == LauncherName {
		fmt.Fprintf(os.Stderr, "%s: %v\n", LauncherName, launchProgram(os.Args[1], os.Args[2:]))
		os.Exit(1)
	}
}

// launchProgram confines this process, and replaces it with the program. It returns only if that fails.
func launchProgram(dir string, argv []string) error {
	for fd := envFD; fd <= rulesetFD; fd++ {
		unix.CloseOnExec(fd)
	}
	envText, err := io.ReadAll(os.NewFile(envFD, "environment"))
	if err != nil {
		return err
	}
	filter, err := io.ReadAll(os.NewFile(filterFD, "seccomp filter"))
	if err != nil {
		return err
	}
	if err := os.Chdir(dir); err != nil {
		return err
	}

	if err := dropPrivileges(); err != nil {
		return fmt.Errorf("give up privileges: %w", err)
	}
	if Version() >= ScopesVersion {
		if err := startGuard(); err != nil {
			return fmt.Errorf("start the sandbox's guard: %w", err)
		}
	}

	// Let the program reopen its input file as /dev/stdin. A pipe needs no rule.
	var stdin unix.Stat_t
	if unix.Fstat(0, &stdin) == nil && stdin.Mode&unix.S_IFMT == unix.S_IFREG {
		_ = addRule(rulesetFD, 0, unix.LANDLOCK_ACCESS_FS_READ_FILE)
	}
	if err := restrictThread(rulesetFD); err != nil {
		return err
	}
	if err := installSeccompFilter(filter); err != nil {
		return fmt.Errorf("install a seccomp filter: %w", err)
	}

	env := strings.FieldsFunc(string(envText), func(c rune) bool { return c == 0 })
	err = syscall.Exec(argv[0], argv, env)
	if err == syscall.ENOEXEC { // run a script without a #! line in the shell, as bubblewrap does
		err = syscall.Exec("/bin/sh", append([]string{"sh"}, argv...), env)
	}
	return fmt.Errorf("run %s: %w", argv[0], err)
}

// dropPrivileges gives up all capabilities for good. As under bubblewrap, root keeps only the capability to ignore file
// permissions.
func dropPrivileges() error {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var current, kept [2]unix.CapUserData
	if err := unix.Capget(&header, &current[0]); err != nil {
		return err
	}
	if os.Geteuid() == 0 {
		kept[0].Permitted = current[0].Permitted & (1 << unix.CAP_DAC_OVERRIDE)
		kept[0].Effective = kept[0].Permitted
	}
	if err := unix.Capset(&header, &kept[0]); err != nil {
		return err
	}
	return unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
}

// guardScript waits for the end of its input, and then kills every process that its Landlock domain lets it signal.
const guardScript = "read -r _; kill -9 -1"

// startGuard moves this thread into the outer domain, starts the guard in it, and reports the guard's PID.
func startGuard() error {
	// Once any domain restricts files, moving a file to another folder needs the permission of every enclosing domain.
	const moveRight = unix.LANDLOCK_ACCESS_FS_REFER
	ruleset, err := createRuleset(unix.LandlockRulesetAttr{Handled_access_fs: moveRight, Scoped: unix.LANDLOCK_SCOPE_SIGNAL})
	if err != nil {
		return err
	}
	if err := addGrant(ruleset, Grant{Path: "/", Access: ReadWrite}, moveRight); err != nil {
		return err
	}
	if err := restrictThread(ruleset); err != nil {
		return err
	}
	// An unconfined guard would kill all processes of the user, so make sure that the restriction works.
	if unix.Kill(os.Getppid(), 0) != unix.EPERM {
		return errors.New("the kernel doesn't enforce Landlock's restriction of signals")
	}

	// Make the guard a child of the worker, because a program may wait for all of its own children. The guard needs its
	// own session to survive the signals that the worker sends to the program's process group.
	pid, err := syscall.ForkExec("/bin/sh", []string{"sh", "-c", guardScript, LauncherName}, &syscall.ProcAttr{
		Dir: "/", Files: []uintptr{lifelineFD}, Sys: &syscall.SysProcAttr{Setsid: true, Cloneflags: unix.CLONE_PARENT},
	})
	if err != nil {
		return err
	}
	_, err = unix.Write(guardPIDFD, fmt.Appendf(nil, `{"child-pid": %d}`, pid))
	return err
}

func installSeccompFilter(filter []byte) error {
	if len(filter) == 0 {
		return errors.New("the worker has sent none")
	}
	program := unix.SockFprog{Len: uint16(len(filter) / unix.SizeofSockFilter), Filter: (*unix.SockFilter)(unsafe.Pointer(&filter[0]))}
	_, _, errno := unix.Syscall(unix.SYS_PRCTL, unix.PR_SET_SECCOMP, unix.SECCOMP_MODE_FILTER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return errno
	}
	return nil
}
