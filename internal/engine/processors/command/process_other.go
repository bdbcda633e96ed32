//go:build !linux

package command

import (
	"os"
	"syscall"

	"github.com/millrace/millrace/internal/engine/processors/command/box"
)

// attributes starts a program in its own process group.
func attributes(*box.Cell) *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// enlarge does nothing: pipes have a fixed size here.
func enlarge(*os.File) {}

// Without /proc, individual processes can't be found.
func marked(string, int) []int  { return nil }
func markedGroups() []int       { return nil }
func (*process) writers() []int { return nil }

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

// killMarked does nothing: processes that have left their group can't be found here.
func killMarked(string, int) {}

// holdGuard does nothing: here the programs of a killed worker keep running.
func holdGuard() (release func()) { return func() {} }

func guardWasSignalled() bool { return false }

// terminate sends SIGTERM to a program's process group. The result reports whether the group still exists.
func (p *process) terminate() (running func() bool) {
	p.signalGroup(syscall.SIGTERM)
	return func() bool { return p.signalGroup(0) }
}
