package sandbox

import (
	"math"
	"syscall"

	"golang.org/x/sys/unix"
)

// processAttributes returns the attributes that start a program in its own process group, and in its instance's cgroup.
// A sandboxed program also gets its own session, so that it can't inject commands into the worker's terminal.
func (inst *Instance) processAttributes() *syscall.SysProcAttr {
	// Mark all descriptors close-on-exec, so that the program doesn't get files that the worker inherited or that
	// a library opened.
	if inst != nil {
		_ = unix.CloseRange(3, math.MaxUint32, unix.CLOSE_RANGE_CLOEXEC)
	}

	sys := &syscall.SysProcAttr{Setpgid: !inst.IsSandboxed(), Setsid: inst.IsSandboxed()}
	if group := inst.CgroupDir(); group != nil {
		sys.UseCgroupFD = true
		sys.CgroupFD = int(group.Fd())
	}
	return sys
}
