package sandbox

import (
	"encoding/json"
	"io"
	"os"
	"sync"
	"syscall"
)

// The worker ends a sandbox by killing its init process, because Linux then kills every process in its PID
// namespace. A program can change the group, the environment and the files of that process, so none of these
// identifies it. Instead, bwrap reports the PID, and holds the program back until the worker has a handle to the
// process. Since Linux 5.3 that handle is a pidfd, which can never refer to another process, even if the PID is reused.
//
// At LevelLandlock, the launcher reports the PID of the guard in the same way, and the worker ends the sandbox by
// closing the guard's pipe.

// handshakePipes are the worker's ends of two pipes to bwrap, or to Landlock's launcher.
type handshakePipes struct {
	pidPipe     *os.File // receives the PID of the init process (--info-fd), or of the guard
	triggerPipe *os.File // closing it makes bwrap start the program (--block-fd), or makes the guard kill the program
}

// openHandshake appends the other ends of the two pipes to ExtraFiles.
func (c *Command) openHandshake() error {
	info, theirInfo, err := os.Pipe()
	if err != nil {
		return err
	}
	c.handshake.pidPipe = info
	c.ExtraFiles = append(c.ExtraFiles, theirInfo)

	theirBlock, block, err := os.Pipe()
	if err != nil {
		return err
	}
	c.handshake.triggerPipe = block
	c.ExtraFiles = append(c.ExtraFiles, theirBlock)
	return nil
}

// Start calls the function spawn, which must start the command as a child process with the given attributes. It closes
// the command, which is what lets a sandboxed program begin.
func (inst *Instance) Start(command *Command, spawn func(*syscall.SysProcAttr) error) error {
	defer command.Close()
	start := func() error { return spawn(inst.processAttributes()) }
	if !inst.IsSandboxed() {
		return start()
	}

	var err error
	if inst.isolator.isolatesAbstractSockets {
		err = withIsolatedAbstractSockets(start)
	} else {
		err = start()
	}
	if err != nil {
		return err
	}

	command.closeExtraFiles() // so that the read below ends if bwrap exits
	reported := readReportedProcess(command.handshake.pidPipe)
	if inst.HasInitProcess() {
		inst.initProcess = reported
		return nil
	}

	lifeline := command.handshake.triggerPipe
	command.handshake.triggerPipe = nil // keep it open after the command is closed
	inst.triggerGuard = sync.OnceFunc(func() {
		lifeline.Close()
		if reported != nil {
			_, _ = reported.Wait() // the guard exits as soon as it has sent its signal
		}
	})
	return nil
}

// readReportedProcess returns a handle to the init process or the guard. It returns nil if the kernel supports no guard,
// or if the sandbox could not be made. The exit status then reports that failure.
func readReportedProcess(info io.Reader) *os.Process {
	var reported struct {
		PID int `json:"child-pid"`
	}
	if json.NewDecoder(info).Decode(&reported) != nil || reported.PID <= 0 {
		return nil
	}
	process, _ := os.FindProcess(reported.PID) // it never fails on Unix
	return process
}

// InitPID returns the PID of the sandbox's init process, which adopts the program's orphans. It returns 0 if there is
// no such process.
func (inst *Instance) InitPID() int {
	if inst == nil || inst.initProcess == nil || inst.initProcess.Signal(syscall.Signal(0)) != nil {
		return 0
	}
	return inst.initProcess.Pid
}

// Kill kills all processes in the sandbox, if there is one. It doesn't wait for them.
func (inst *Instance) Kill() {
	if inst != nil && inst.initProcess != nil {
		_ = inst.initProcess.Kill() // it fails only if the process has ended
	}
	if inst != nil && inst.triggerGuard != nil {
		inst.triggerGuard()
	}
}
