package supervisor

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// childEnvVar is the environment variable that marks a process as a supervised child.
const childEnvVar = "MILLRACE_SUPERVISED"

// The descriptors that a child inherits after the standard ones.
const (
	ordersFD         = 3 + iota // messages from the supervisor; closed when the supervisor exits
	reportsFD                   // messages to the supervisor
	crashOutputFD               // the Go runtime's copy of its crash message
	firstInheritedFD            // the first of Config.InheritedFiles
)

// childProcess is the supervisor's side of a child.
type childProcess struct {
	*os.Process
	orderPipe, reportPipe, crashOutputPipe *os.File
	exitStatus                             chan syscall.WaitStatus

	pipeReaders  sync.WaitGroup
	mergedReport childReport // all of the child's reports, merged
	crashMessage string      // the first line of the crash message
}

// startChildProcess starts a child with this process's arguments and standard streams. The child stays in this process
// group, so that a terminal suspends and resumes the two processes together.
func startChildProcess(files []*os.File) (*childProcess, error) {
	program, err := executablePath()
	if err != nil {
		return nil, err
	}

	p := &childProcess{exitStatus: make(chan syscall.WaitStatus, 1)}
	var orders, reports, crashOutput *os.File // the child's ends of the three pipes
	var ordersErr, reportsErr, crashOutputErr error
	orders, p.orderPipe, ordersErr = os.Pipe()
	p.reportPipe, reports, reportsErr = os.Pipe()
	p.crashOutputPipe, crashOutput, crashOutputErr = os.Pipe()
	defer closeAll(orders, reports, crashOutput)
	if err := errors.Join(ordersErr, reportsErr, crashOutputErr); err != nil {
		p.closePipes()
		return nil, err
	}

	p.Process, err = os.StartProcess(program, os.Args, &os.ProcAttr{
		Env:   append(os.Environ(), childEnvVar+"=1"),
		Files: append([]*os.File{os.Stdin, os.Stdout, os.Stderr, orders, reports, crashOutput}, files...),
		Sys:   childProcAttr(),
	})
	if err != nil {
		p.closePipes()
		return nil, err
	}

	p.pipeReaders.Go(p.readReports)
	p.pipeReaders.Go(p.readCrashMessage)
	go func() { p.exitStatus <- waitForExit(p.Pid) }()
	return p, nil
}

func closeAll(files ...*os.File) {
	for _, f := range files {
		f.Close() // does nothing for nil
	}
}

func (p *childProcess) closePipes() { closeAll(p.orderPipe, p.reportPipe, p.crashOutputPipe) }

func (p *childProcess) close() {
	p.closePipes()
	_ = p.Release()
}

// send sends a message to the child. It ignores errors: they mean that the child has ended, which exitStatus reports.
func (p *childProcess) send(message any) { _ = json.NewEncoder(p.orderPipe).Encode(message) }

// readReports decodes all of the child's reports into p.mergedReport. Each report sets only one field, so the reports
// accumulate.
func (p *childProcess) readReports() {
	decoder := json.NewDecoder(p.reportPipe)
	for {
		if err := decoder.Decode(&p.mergedReport); err != nil {
			return
		}
	}
}

// maxCrashMessageBytes limits the saved line of a crash message, in bytes.
const maxCrashMessageBytes = 300

// readCrashMessage saves the first line of the crash message, and discards the rest so that the child never blocks.
func (p *childProcess) readCrashMessage() {
	line, _ := bufio.NewReader(io.LimitReader(p.crashOutputPipe, maxCrashMessageBytes)).ReadString('\n')
	p.crashMessage = strings.ToValidUTF8(strings.TrimSpace(line), "")
	_, _ = io.Copy(io.Discard, p.crashOutputPipe)
}

// finalReportTimeout limits the wait for the pipes of a child that has ended, because a process that the child has
// started may keep them open.
const finalReportTimeout = 5 * time.Second

// awaitFinalReport returns the reports of a child that has ended, and the first line of its crash message.
func (p *childProcess) awaitFinalReport() (merged childReport, crashMessage string) {
	deadline := time.Now().Add(finalReportTimeout)
	_ = p.reportPipe.SetReadDeadline(deadline)
	_ = p.crashOutputPipe.SetReadDeadline(deadline)
	p.pipeReaders.Wait()
	return p.mergedReport, p.crashMessage
}

// waitForExit waits for a child's end. It also reaps the orphans that end meanwhile.
func waitForExit(pid int) (status syscall.WaitStatus) {
	for {
		exitedPID, err := syscall.Wait4(wait4Target(pid), &status, 0, nil)
		hasFailed := err != nil && !errors.Is(err, syscall.EINTR)
		if exitedPID == pid || hasFailed {
			return status
		}
	}
}

// formatCrashReason describes a crash. The Go runtime turns most fatal signals into a message and an exit status.
func formatCrashReason(status syscall.WaitStatus, crashMessage string) string {
	switch {
	case crashMessage != "":
		return fmt.Sprintf("died of %q", crashMessage)
	case !status.Signaled():
		return fmt.Sprintf("exited with status %d", status.ExitStatus())
	case status.Signal() == syscall.SIGKILL:
		return "was killed by SIGKILL, perhaps because the system ran out of memory"
	}
	return fmt.Sprintf("died of %q", unix.SignalName(status.Signal())+": "+status.Signal().String())
}
