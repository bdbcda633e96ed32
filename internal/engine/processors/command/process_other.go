//go:build !linux

package command

import (
	"os"
	"syscall"
)

// enlarge does nothing, because pipes have a fixed size on this platform.
func enlarge(*os.File) {}

// marked returns nil, because individual processes can't be found without /proc.
func marked(string, int) []int  { return nil }
func markedGroups() []int       { return nil }
func (*process) writers() []int { return nil }
func (*process) orphans() []int { return nil }

func nameOfAny(pids []int) string {
	if len(pids) == 0 {
		return ""
	}
	return unknownChild
}

// members returns the ID of the program's process group, if the group still has a process.
func (p *process) members() []int {
	if !p.signalGroup(0) {
		return nil
	}
	return []int{p.pid}
}

// MayHaveChildren returns true, because a program's children can't be listed on this platform.
func (*process) MayHaveChildren() bool { return true }

// killMarked does nothing, because processes that have left their group can't be found on this platform.
func killMarked(string, int) {}

// holdGuard does nothing. On this platform, programs keep running if their worker is killed.
func holdGuard() (release func()) { return func() {} }

func guardWasSignalled() bool { return false }

// terminate sends SIGTERM to a program's process group. The returned function reports whether the group still
// exists.
func (p *process) terminate() (running func() bool) {
	p.signalGroup(syscall.SIGTERM)
	return func() bool { return p.signalGroup(0) }
}
