package pool

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

const (
	// maxOutputBytes limits the standard output and the standard error of one call.
	maxOutputBytes = 4 << 20
	// pipeCloseTimeout is how long RunCommand waits for a leftover child of the program to close the output pipes.
	pipeCloseTimeout = 5 * time.Second
)

// RunCommand runs a program for a launcher. It returns the standard output, and the standard error as a message.
func RunCommand(ctx context.Context, env []string, program string, args ...string) (text, message string, err error) {
	var stdout, stderr boundedBuffer
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = env
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	cmd.WaitDelay = pipeCloseTimeout
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // shield the program from Ctrl-C, which the pool handles
	// On cancellation, kill the whole process group, including the program's children.
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }

	if err = cmd.Run(); err != nil {
		err = cmp.Or(stdout.err, ctx.Err(), err)
	}
	return string(stdout.text), strings.TrimSpace(string(stderr.text)), err
}

// boundedBuffer is a writer that collects a program's output. It fails beyond maxOutputBytes.
type boundedBuffer struct {
	text []byte
	err  error
}

func (b *boundedBuffer) Write(p []byte) (int, error) {
	if len(b.text)+len(p) > maxOutputBytes {
		b.err = fmt.Errorf("it printed more than %d bytes", maxOutputBytes)
		return 0, b.err
	}
	b.text = append(b.text, p...)
	return len(p), nil
}
