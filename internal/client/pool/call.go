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
	// outputWait is how long Call waits for a leftover child of the program to close the output pipes.
	outputWait = 5 * time.Second
)

// Call runs a program for a launcher. It returns the standard output, and the standard error as a message.
func Call(ctx context.Context, env []string, program string, args ...string) (text, message string, err error) {
	var stdout, stderr output
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = env
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	cmd.WaitDelay = outputWait
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // shield the program from Ctrl-C, which the pool handles
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	if err = cmd.Run(); err != nil {
		err = cmp.Or(stdout.err, ctx.Err(), err)
	}
	return string(stdout.text), strings.TrimSpace(string(stderr.text)), err
}

// output is a writer that collects a program's output. It fails beyond maxOutputBytes.
type output struct {
	text []byte
	err  error
}

func (o *output) Write(p []byte) (int, error) {
	if len(o.text)+len(p) > maxOutputBytes {
		o.err = fmt.Errorf("it printed more than %d bytes", maxOutputBytes)
		return 0, o.err
	}
	o.text = append(o.text, p...)
	return len(p), nil
}
