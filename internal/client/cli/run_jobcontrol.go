package cli

import (
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/processors/command"
)

// handleJobControlSignals makes Ctrl-Z suspend a local run and Ctrl-\ quit it, as with any other program. The signal
// handlers stay in effect until the process exits.
func handleJobControlSignals(bar *progressBar) {
	signals := make(chan os.Signal, 1)
	// Allow suspending only if a shell can resume the process. In the session leader's own group, none can.
	if session, _ := unix.Getsid(0); session != syscall.Getpgrp() {
		signal.Notify(signals, syscall.SIGTSTP)
	}
	// Handle SIGQUIT here, because by default Go would print the stacks of all goroutines.
	if os.Getenv("GOTRACEBACK") == "" && isInTerminalForeground() {
		signal.Notify(signals, syscall.SIGQUIT)
	}

	go func() {
		for sig := range signals {
			if sig == syscall.SIGQUIT {
				temp.RemoveActiveFolders()
				os.Exit(signalError{sig}.exitStatus())
			}

			// The job's programs are suspended too, and the pause doesn't count against timeouts.
			bar.hide()
			command.SuspendAllDuring(func() { activeclock.Pause(suspendProcess) })
			bar.unhide()
		}
	}()
}

// suspendProcess suspends the process until it is resumed. It is needed because Go can't restore the default action of
// SIGTSTP.
func suspendProcess() {
	continued := make(chan os.Signal, 1)
	signal.Notify(continued, syscall.SIGCONT)
	defer signal.Stop(continued)
	if syscall.Kill(os.Getpid(), syscall.SIGSTOP) == nil {
		<-continued
	}
}

// exitProcess ends the process. After Ctrl-C, the process kills itself with SIGINT, because a shell aborts its loop or
// script only if the child dies of that signal.
func exitProcess(status int) {
	if status == (signalError{os.Interrupt}).exitStatus() && isInTerminalForeground() {
		signal.Reset(os.Interrupt)
		_ = syscall.Kill(os.Getpid(), syscall.SIGINT)
		time.Sleep(time.Second / 4) // wait for the signal, which another thread may receive
	}
	os.Exit(status)
}

// isInTerminalForeground reports whether one of the standard streams is a terminal, and this process is in that
// terminal's foreground. If so, keys such as Ctrl-C send signals to this process.
func isInTerminalForeground() bool {
	return slices.ContainsFunc([]int{syscall.Stdin, syscall.Stdout, syscall.Stderr}, func(fd int) bool {
		group, err := unix.IoctlGetInt(fd, unix.TIOCGPGRP)
		return err == nil && group == syscall.Getpgrp()
	})
}

// isInTerminalBackground reports whether a file is this process's terminal, and another shell job is in the foreground.
func isInTerminalBackground(terminal *os.File) bool {
	group, err := unix.IoctlGetInt(int(terminal.Fd()), unix.TIOCGPGRP)
	return err == nil && group != syscall.Getpgrp()
}
