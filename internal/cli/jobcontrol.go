package cli

import (
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/awake"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/temp"
)

// obeyTerminal makes Ctrl-Z and Ctrl-\ act on a local run as on any program, until the process exits.
func obeyTerminal(bar *progressBar) {
	signals := make(chan os.Signal, 1)
	if session, _ := unix.Getsid(0); session != syscall.Getpgrp() { // otherwise no shell could continue the process
		signal.Notify(signals, syscall.SIGTSTP)
	}
	if os.Getenv("GOTRACEBACK") == "" && inForeground() { // Go would print all goroutines
		signal.Notify(signals, syscall.SIGQUIT)
	}
	go func() {
		for by := range signals {
			if by == syscall.SIGQUIT {
				temp.Abandon()
				os.Exit(interrupted{by}.status())
			}
			bar.hide()
			command.Suspend(func() { awake.Pause(stopSelf) })
			bar.unhide()
		}
	}()
}

// stopSelf stops the process until it is continued. Go can't give SIGTSTP its default action back.
func stopSelf() {
	continued := make(chan os.Signal, 1)
	signal.Notify(continued, syscall.SIGCONT)
	defer signal.Stop(continued)
	if syscall.Kill(os.Getpid(), syscall.SIGSTOP) == nil {
		<-continued
	}
}

// exit ends the process. After Ctrl-C it dies of SIGINT, because only then does a shell leave its loop or script.
func exit(status int) {
	if status == (interrupted{os.Interrupt}).status() && inForeground() {
		signal.Reset(os.Interrupt)
		_ = syscall.Kill(os.Getpid(), syscall.SIGINT)
		time.Sleep(time.Second / 4) // another thread may get the signal
	}
	os.Exit(status)
}

// inForeground reports whether one of the standard streams is a terminal whose keys signal this process.
func inForeground() bool {
	return slices.ContainsFunc([]int{syscall.Stdin, syscall.Stdout, syscall.Stderr}, func(fd int) bool {
		group, err := unix.IoctlGetInt(fd, unix.TIOCGPGRP)
		return err == nil && group == syscall.Getpgrp()
	})
}

// inBackground reports whether a file is this process's terminal, and another job has the foreground.
func inBackground(terminal *os.File) bool {
	group, err := unix.IoctlGetInt(int(terminal.Fd()), unix.TIOCGPGRP)
	return err == nil && group != syscall.Getpgrp()
}
