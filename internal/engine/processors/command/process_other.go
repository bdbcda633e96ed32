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

// awaitExit waits for the program.
func awaitExit(p *process) { p.state, _ = p.handle.Wait() }

// killMarked does nothing: processes that have left their group can't be found here.
func killMarked(string, int) {}

// holdGuard does nothing: here the programs of a killed worker keep running.
func holdGuard() (release func()) { return func() {} }

// terminate sends SIGTERM to a program's process group. The result reports whether the group still exists.
func (p *process) terminate() (running func() bool) {
	_ = syscall.Kill(-p.pid, syscall.SIGTERM)
	return func() bool { return syscall.Kill(-p.pid, 0) == nil }
}
