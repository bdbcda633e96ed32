package command

import (
	"cmp"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file handles the children that are still running when a program exits. For example, in `sort big | gzip &` the
// shell exits while its children are still writing. Three rules apply:
//
//  1. After a successful exit, the invocation continues for as long as any child holds its standard output or standard
//     error, so that no output is lost.
//  2. Other children get childExitGracePeriod to exit. They are then killed, and the user gets a note.
//  3. If a killed child may have been writing {out}, the invocation fails.

const (
	// pipePollMillis is how often, in milliseconds, the worker checks whether an invocation was killed while it waits
	// for the invocation's children.
	pipePollMillis = 100
	// unknownChildName is used in place of a process name that can't be found.
	unknownChildName = "unknown"
)

// These durations are variables so that tests can change them.
var (
	// childExitGracePeriod is how long a child process may keep running after its invocation has ended.
	childExitGracePeriod = time.Second
	// childWaitReportDelay is how long an invocation waits for its children before it reports that it is waiting.
	childWaitReportDelay = 3 * time.Second
)

// awaitInvocation waits until a program has exited. If the program succeeded, it also waits until the program's
// children have closed its output. It then kills the rest of the process group. It avoids the cost of searching for
// processes if the invocation leaves no children.
func (p *program) awaitInvocation(proc *process) {
	defer proc.killRemainingProcesses()
	proc.reap()
	if p.exitedSuccessfully(proc) {
		proc.awaitOutputPipesClosed()
	}

	if proc.outFolder != "" && !proc.wasKilled() {
		p.killLeftoverChildren(proc)
		return
	}

	// A sandbox's init process keeps standard error open until it exits, so a closed pipe means that there is no
	// child to wait for. A program can fake that, but killRemainingProcesses kills the sandbox anyway.
	isEmptySandbox := proc.sandboxInstance.HasInitProcess() && pollPipeClosed(proc.stderr)
	if isEmptySandbox || proc.wasKilled() {
		return
	}

	children := func() []int { return append(proc.groupMemberPIDs(), proc.sandboxOrphanPIDs()...) }
	// Landlock has no init process that adopts detached children, so only their marker reveals them.
	if isLandlocked := proc.sandboxInstance.IsSandboxed() && !proc.sandboxInstance.HasInitProcess(); isLandlocked {
		children = func() []int { return append(proc.groupMemberPIDs(), findPIDsWithMarker(proc.envMarker, proc.pid)...) }
	} else if !proc.signalGroup(0) {
		return
	}
	p.awaitChildrenOrWarn(proc.stderrMonitor.currentAttempt(), children)
}

// killLeftoverChildren kills all remaining children of an invocation that writes to {out}, so that the file is complete
// when the worker reads it. Killing a child fails the invocation, because {out} may be incomplete. The exception is a
// daemon such as gpg-agent, which has left the process group and doesn't have {out} open.
func (p *program) killLeftoverChildren(proc *process) {
	descendants := func() []int {
		return slices.Concat(proc.groupMemberPIDs(), proc.sandboxOrphanPIDs(), findPIDsWithMarker(proc.envMarker, proc.pid))
	}
	if !p.awaitChildrenOrWarn(proc.stderrMonitor.currentAttempt(), descendants) {
		return
	}

	if p.exitedSuccessfully(proc) {
		proc.killedOutWriterName = lastProcessName(append(proc.groupMemberPIDs(), proc.outputWriterPIDs()...))
	}
	proc.killGroup()
	killProcessesWithMarker(proc.envMarker, proc.pid)
	// Wait until all processes are gone, including a sandbox's init process, which ends last.
	pollWhile(func() bool { return len(descendants()) > 0 }, sigtermGracePeriod)
}

// killDetachedChildren kills a program's descendants that have left its process group. It finds them by their marker
// (see markerEnvVar). The program argument is the program's PID.
func (p *program) killDetachedChildren(a *processor.Attempt, marker string, program int) {
	if p.awaitChildrenOrWarn(a, func() []int { return findPIDsWithMarker(marker, program) }) {
		killProcessesWithMarker(marker, program)
	}
}

// awaitChildrenOrWarn waits up to childExitGracePeriod for the listed children to exit, and reports whether any is
// still running. If so, the caller must kill it. The user gets a note with the child's name.
func (p *program) awaitChildrenOrWarn(a *processor.Attempt, list func() []int) bool {
	var remaining []int
	pollWhile(func() bool { remaining = list(); return len(remaining) > 0 }, childExitGracePeriod)
	// Without a name, the children have just ended, or only a sandbox's init process is left. On a busy machine,
	// that process can take seconds to exit.
	if child := lastProcessName(remaining); child != "" && a.EmitNote != nil {
		a.EmitNote(note.ChildKilled.New("program", p.displayName, "child", child))
	}
	return len(remaining) > 0
}

// awaitOutputPipesClosed waits until no child holds the program's standard output or standard error, or the invocation
// is killed.
func (p *process) awaitOutputPipesClosed() {
	began := time.Now()
	for searched := began; !pollPipeClosed(p.stdout.File) || !pollPipeClosed(p.stderr); {
		// Probe the process group on every iteration. If the group has ended, that must be recorded before the
		// system reuses its ID.
		p.signalGroup(0)
		if p.wasKilled() {
			return
		}

		// Searching for processes is expensive, so do it only once per grace period.
		if time.Since(searched) < childExitGracePeriod {
			continue
		}
		searched = time.Now()
		child := lastProcessName(p.outputWriterPIDs())
		// Only the sandbox's init process still holds the pipes, so there is no child to wait for.
		if child == "" && p.sandboxInstance.HasInitProcess() {
			return
		}
		if time.Since(began) >= childWaitReportDelay {
			p.progress.setAwaitedChild(cmp.Or(child, unknownChildName))
		}
	}
}

// pollPipeClosed waits briefly for all writers to close a pipe. It reports whether they have, or whether the pipe's
// reader has closed it.
func pollPipeClosed(pipe *os.File) bool {
	closed := true
	if conn, err := pipe.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) {
			n, _ := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLHUP}}, pipePollMillis)
			closed = n > 0
		})
	}
	return closed
}

func (p *process) wasKilled() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.killedByWorker
}
