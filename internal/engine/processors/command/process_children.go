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

const (
	// pollMillis is how often, in milliseconds, the worker checks whether an invocation was killed while it waits for the
	// invocation's children.
	pollMillis = 100
	// unknownChild is used in place of a process name that can't be found.
	unknownChild = "unknown"
)

// These durations are variables so that tests can change them.
var (
	// childGrace is how long a child process may keep running after its invocation has ended.
	childGrace = time.Second
	// quietWait is how long an invocation waits for its children before it reports that it is waiting.
	quietWait = 3 * time.Second
)

// awaitInvocation waits until a program has exited. If the program succeeded, it also waits until the program's children
// have closed its output. It then kills the rest of the process group. It avoids the cost of searching for
// processes if the invocation leaves no children.
func (p *program) awaitInvocation(proc *process) {
	defer proc.end()
	proc.reap()
	if p.succeeded(proc) {
		proc.awaitOutput()
	}
	if proc.outFolder != "" && !proc.wasKilled() {
		p.endFamily(proc)
		return
	}
	// A sandbox's init process keeps standard error open until it exits, so a closed pipe means that there is no
	// child to wait for. A program can fake that, but the method end kills the sandbox anyway.
	isEmptySandbox := proc.cell.Sandboxed() && isClosed(proc.stderr)
	if !isEmptySandbox && !proc.wasKilled() && proc.signalGroup(0) {
		p.outlasts(proc.report.current(), func() []int { return append(proc.members(), proc.orphans()...) })
	}
}

// endFamily kills all remaining children of an invocation that writes to {out}, so that the file is complete when the worker
// reads it. Killing a child fails the invocation, because {out} may be incomplete. The exception is a daemon such as
// gpg-agent, which has left the process group and doesn't have {out} open.
func (p *program) endFamily(proc *process) {
	family := func() []int { return slices.Concat(proc.members(), proc.orphans(), marked(proc.mark, proc.pid)) }
	if !p.outlasts(proc.report.current(), family) {
		return
	}
	if p.succeeded(proc) {
		proc.unfinished = nameOfAny(append(proc.members(), proc.writers()...))
	}
	proc.killGroup()
	killMarked(proc.mark, proc.pid)
	// Wait until all processes are gone, including a sandbox's init process, which ends last.
	waitWhile(func() bool { return len(family()) > 0 }, termGrace)
}

// endDetached kills a program's descendants that have left its process group. It finds them by their mark (see
// markName). The program argument is the program's PID.
func (p *program) endDetached(a *processor.Attempt, mark string, program int) {
	if p.outlasts(a, func() []int { return marked(mark, program) }) {
		killMarked(mark, program)
	}
}

// outlasts waits up to childGrace for the listed children to exit, and reports whether any is still running. If
// so, the caller must kill it. The user gets a note with the child's name.
func (p *program) outlasts(a *processor.Attempt, list func() []int) bool {
	var left []int
	waitWhile(func() bool { left = list(); return len(left) > 0 }, childGrace)
	// Without a name, the children have just ended, or only a sandbox's init process is left. On a busy machine,
	// that process can take seconds to exit.
	if child := nameOfAny(left); child != "" && a.Note != nil {
		a.Note(note.ChildKilled.New("program", p.name, "child", child))
	}
	return len(left) > 0
}

// awaitOutput waits until no child holds the program's standard output or standard error, or the invocation is killed.
func (p *process) awaitOutput() {
	began := time.Now()
	for searched := began; !isClosed(p.stdout.File) || !isClosed(p.stderr); {
		// Probe the process group on every iteration. If the group has ended, that must be recorded before the
		// system reuses its ID.
		p.signalGroup(0)
		if p.wasKilled() {
			return
		}
		if time.Since(searched) < childGrace {
			continue
		}
		searched = time.Now()
		child := nameOfAny(p.writers())
		// Only the sandbox's init process still holds the pipes, so there is no child to wait for.
		if child == "" && p.cell.Sandboxed() {
			return
		}
		if time.Since(began) >= quietWait {
			p.news.setAwaited(cmp.Or(child, unknownChild))
		}
	}
}

// isClosed waits briefly for all writers to close a pipe. It reports whether they have, or whether the pipe's
// reader has closed it.
func isClosed(pipe *os.File) bool {
	closed := true
	if conn, err := pipe.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) {
			n, _ := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLHUP}}, pollMillis)
			closed = n > 0
		})
	}
	return closed
}

func (p *process) wasKilled() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.killed
}
