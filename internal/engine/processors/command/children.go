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
	// unknownChild stands for the name of a process that can't be found.
	unknownChild = "unknown"
)

// Tests change these times.
var (
	// childGrace is how long a child may go on after its run has ended.
	childGrace = time.Second
	// quietWait is how long a run waits for its children before it says so.
	quietWait = 3 * time.Second
)

// awaitRun waits until a program has exited and, after a success, its children have closed its output. Then it
// ends the rest of its process group. A run that leaves no child costs no search for processes.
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
	isEmptySandbox := proc.cell.Sandboxed() && isClosed(proc.stderr) // its init process holds the pipe to the last
	if !isEmptySandbox && !proc.wasKilled() && proc.signalGroup(0) {
		p.outlasts(proc.report.current(), proc.members)
	}
}

// endFamily ends all children of a run with {out}, so that none changes the file while the worker reads it.
// A daemon such as gpg-agent leaves the process group, and its end doesn't fail the run unless it has {out} open.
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

// endDetached ends the processes with a mark, which are younger than a program and have left its group.
func (p *program) endDetached(a *processor.Attempt, mark string, program int) {
	if p.outlasts(a, func() []int { return marked(mark, program) }) {
		killMarked(mark, program)
	}
}

// outlasts reports whether one of the listed children outlasts childGrace. It then tells the user, and the
// caller kills the children.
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
		p.signalGroup(0) // notices the group's end, before its number is used again
		if p.wasKilled() {
			return
		}
		if time.Since(searched) < childGrace {
			continue
		}
		searched = time.Now()
		child := nameOfAny(p.writers())
		if child == "" && p.cell.Sandboxed() { // only its init process holds the pipes
			return
		}
		if time.Since(began) >= quietWait {
			p.news.setAwaited(cmp.Or(child, unknownChild))
		}
	}
}

// isClosed waits a moment for all writers to close a pipe, and reports whether they or its reader have.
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
