package command

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"
)

// terminate sends SIGTERM to a program and its descendants. The result reports whether one still runs.
func (p *process) terminate() (running func() bool) {
	if p.cell.Sandboxed() {
		p.suspendSandbox()
	}
	_ = syscall.Kill(-p.pid, syscall.SIGTERM)
	left := p.family()
	for _, pid := range left {
		if group := groupOf(pid); group != p.pid && group != 0 {
			_ = syscall.Kill(pid, syscall.SIGTERM)
		}
	}
	return func() bool {
		if left = slices.DeleteFunc(left, func(pid int) bool { return groupOf(pid) == 0 }); len(left) == 0 {
			left = p.family() // they may have started others
		}
		return len(left) > 0
	}
}

// suspendSandbox stops bubblewrap's outer process. It would exit on SIGTERM, or with the first program
// inside, and its exit kills the whole sandbox.
func (p *process) suspendSandbox() {
	_ = syscall.Kill(p.pid, syscall.SIGSTOP)
	for errors.Is(unix.Waitid(unix.P_PID, p.pid, nil, unix.WSTOPPED|unix.WEXITED|unix.WNOWAIT, nil), unix.EINTR) {
	}
}

// family lists the running processes that are in the program's group or have its mark, except a
// suspended sandbox.
func (p *process) family() []int {
	mark := []byte(markName + "=" + p.mark + "\x00")
	pids := listYounger(p.pid, lastPID())
	if !p.cell.Sandboxed() {
		pids = append(pids, p.pid)
	}
	return slices.DeleteFunc(pids, func(pid int) bool {
		if groupOf(pid) == p.pid {
			return false
		}
		env, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/environ") // empty if the process has ended
		return !bytes.Contains(env, mark)
	})
}

// groupOf returns the group of a process; 0 if the process has ended.
func groupOf(pid int) int {
	text, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	fields := bytes.Fields(text[bytes.LastIndexByte(text, ')')+1:])
	if len(fields) <= statGroup-statState || bytes.ContainsAny(fields[0], "ZXx") {
		return 0
	}
	group, _ := strconv.Atoi(string(fields[statGroup-statState]))
	return group
}
