//go:build !linux

package command

import (
	"os"
	"syscall"
)

// enlargePipe does nothing, because pipes have a fixed size on this platform.
func enlargePipe(*os.File) {}

// findPIDsWithMarker returns nil, because individual processes can't be found without /proc.
func findPIDsWithMarker(string, int) []int { return nil }
func programProcessGroups() []int          { return nil }
func (*process) outputWriterPIDs() []int   { return nil }
func (*process) sandboxOrphanPIDs() []int  { return nil }

func lastProcessName(pids []int) string {
	if len(pids) == 0 {
		return ""
	}
	return unknownChildName
}

// groupMemberPIDs returns the ID of the program's process group, if the group still has a process.
func (p *process) groupMemberPIDs() []int {
	if !p.signalGroup(0) {
		return nil
	}
	return []int{p.pid}
}

// MayHaveChildren returns true, because a program's children can't be listed on this platform.
func (*process) MayHaveChildren() bool { return true }

// killProcessesWithMarker does nothing, because processes that have left their group can't be found on this platform.
func killProcessesWithMarker(string, int) {}

// acquireOrphanKiller does nothing. On this platform, programs keep running if their worker is killed.
func acquireOrphanKiller() (release func()) { return func() {} }

func orphanKillerWasSignalled() bool { return false }

// terminate sends SIGTERM to a program's process group. The returned function reports whether the group still
// exists.
func (p *process) terminate() (running func() bool) {
	p.signalGroup(syscall.SIGTERM)
	return func() bool { return p.signalGroup(0) }
}

func isMountedNoexec(string) bool { return false }
