package sandbox

import (
	"encoding/json"
	"io"
	"os"
	"syscall"
)

// The worker ends a sandbox by killing its init process, because Linux then kills every process in its PID
// namespace. A program can change the group, the environment and the files of that process, so none of these
// identifies it. Instead, bwrap reports the PID, and holds the program back until the worker has a handle to the
// process. Since Linux 5.3 that handle is a pidfd, which can never refer to another process, even if the PID is reused.

// bwrapHandshake is the worker's ends of two pipes to bwrap.
type bwrapHandshake struct {
	initPIDPipe      *os.File // bwrap writes the PID of the init process here (--info-fd)
	startBarrierPipe *os.File // the program starts when this is closed (--block-fd)
}

// openHandshake appends bwrap's ends of the two pipes to ExtraFiles.
func (c *Command) openHandshake() error {
	info, theirInfo, err := os.Pipe()
	if err != nil {
		return err
	}
	c.handshake.initPIDPipe = info
	c.ExtraFiles = append(c.ExtraFiles, theirInfo)

	theirBlock, block, err := os.Pipe()
	if err != nil {
		return err
	}
	c.handshake.startBarrierPipe = block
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
	inst.initProcess = readInitProcess(command.handshake.initPIDPipe)
	return nil
}

// readInitProcess returns a handle to the process that bwrap reports. It returns nil if bwrap has failed before it made
// a sandbox. The exit status then reports that failure.
func readInitProcess(info io.Reader) *os.Process {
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
}
