package sandbox

import (
	"fmt"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// withIsolatedAbstractSockets calls start on a new thread. The processes that start creates can't reach the abstract
// Unix sockets of any other process. Such sockets have no file, so all sandboxes that share a network would share them
// too. The function fails before Linux 6.12, and without Landlock; see landlock(7).
func withIsolatedAbstractSockets(start func() error) error {
	done := make(chan error)
	go func() {
		// The restriction is permanent. Never unlock the thread, so that it ends with this goroutine.
		runtime.LockOSThread()
		if err := restrictAbstractSockets(); err != nil {
			done <- err
			return
		}
		done <- start()
	}()
	return <-done
}

// restrictAbstractSockets moves the calling thread into a new Landlock domain.
func restrictAbstractSockets() error {
	rules := unix.LandlockRulesetAttr{Scoped: unix.LANDLOCK_SCOPE_ABSTRACT_UNIX_SOCKET}
	ruleset, _, errno := unix.Syscall(unix.SYS_LANDLOCK_CREATE_RULESET, uintptr(unsafe.Pointer(&rules)), unsafe.Sizeof(rules), 0)
	if errno != 0 {
		return fmt.Errorf("create a Landlock ruleset: %w", errno)
	}
	defer unix.Close(int(ruleset))

	// Landlock requires an unprivileged thread to give up gaining privileges first.
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("give up new privileges: %w", err)
	}
	if _, _, errno := unix.Syscall(unix.SYS_LANDLOCK_RESTRICT_SELF, ruleset, 0, 0); errno != 0 {
		return fmt.Errorf("enforce a Landlock ruleset: %w", errno)
	}
	return nil
}
