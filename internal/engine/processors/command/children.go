package command

import (
	"cmp"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/note"
)

const (
	// pollMillis is the interval at which a wait for children checks whether the run was killed.
	pollMillis = 100
	// unknownChild is used in place of a process name that can't be found.
	unknownChild = "unknown"
)

// Tests change these times.
var (
	// childGrace is how long a child process may keep running after its run has ended.
	childGrace = time.Second
	// quietWait is how long a run waits for its children before it reports that it is waiting.
	quietWait = 3 * time.Second
)

// awaitRun waits until a program has exited and, if it succeeded, until its children have closed its output. It
// then kills the rest of the process group. If the run leaves no children, no search for processes is needed.
func (p *program) awaitRun(proc *process) {
	defer proc.end()
	proc.reap()
	if p.succeeded(proc) {
		proc.awaitOutput()
	}
	if proc.outFolder != "" && !proc.wasKilled() {
		p.endFamily(proc)
		return
	}
	// A sandbox's init process keeps standard error open until it exits, so a closed pipe means that the sandbox
	// is empty.
	isEmptySandbox := proc.cell.Sandboxed() && isClosed(proc.stderr)
	if !isEmptySandbox && !proc.wasKilled() && proc.signalGroup(0) {
		p.outlasts(proc.report.current(), proc.members)
	}
}

// endFamily kills all children of a run that has {out}, so that none of them changes the file while the worker
// reads it. Killing a daemon that has left the process group, such as gpg-agent, fails the run only if the daemon
// has {out} open.
func (p *program) endFamily(proc *process) {
	family := func() []int { return append(proc.members(), marked(proc.mark, proc.pid)...) }
	if !p.outlasts(proc.report.current(), family) {
		return
	}
	if p.succeeded(proc) {
		proc.unfinished = nameOfAny(append(proc.members(), proc.writers()...))
	}
	proc.signalGroup(unix.SIGKILL)
	killMarked(proc.mark, proc.pid)
	waitWhile(func() bool { return len(family()) > 0 }, termGrace) // a sandbox's init process ends last
}

// endDetached kills the processes that have the given mark, started after the program, and have left its process
// group.
func (p *program) endDetached(a *processor.Attempt, mark string, program int) {
	if p.outlasts(a, func() []int { return marked(mark, program) }) {
		killMarked(mark, program)
	}
}

// outlasts reports whether any of the listed children is still running after childGrace. If so, it tells the user,
// and the caller kills the children.
func (p *program) outlasts(a *processor.Attempt, list func() []int) bool {
	var left []int
	waitWhile(func() bool { left = list(); return len(left) > 0 }, childGrace)
	if len(left) > 0 && a.Note != nil {
		a.Note(note.ChildKilled.New("program", p.name, "child", cmp.Or(nameOfAny(left), unknownChild)))
	}
	return len(left) > 0
}

// awaitOutput waits until no child holds the program's standard output or standard error, or the run is killed.
func (p *process) awaitOutput() {
	began := time.Now()
	for searched := began; !isClosed(p.stdout.File) || !isClosed(p.stderr); {
		// Notice promptly if the process group has ended, before the system reuses its ID.
		p.signalGroup(0)
		if p.wasKilled() {
			return
		}
		if time.Since(searched) < childGrace {
			continue
		}
		searched = time.Now()
		child := nameOfAny(p.writers())
		if child == "" && p.cell.Sandboxed() { // only the sandbox's init process holds the pipes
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
