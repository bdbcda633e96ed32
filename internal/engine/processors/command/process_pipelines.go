package command

import (
	"errors"
	"os"
	"syscall"

	"github.com/millrace/millrace/internal/contract/placeholder"
)

// pipelineReportPipe receives the failures inside a script's pipelines; see placeholder.CheckPipelines. It is read once,
// after the script has ended, so neither end may block. Standard error can't serve this purpose: scripts redirect it,
// and a copy of it would be inherited by daemons, for which the invocation would then wait. A nil pipe reports nothing.
type pipelineReportPipe struct {
	readFD int
	writer *os.File
}

func openPipelineReportPipe() (*pipelineReportPipe, error) {
	// os.Pipe won't do, because starting a process makes its files blocking.
	var fds [2]int
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	if err := syscall.Pipe(fds[:]); err != nil {
		return nil, os.NewSyscallError("pipe", err)
	}
	syscall.CloseOnExec(fds[0])
	syscall.CloseOnExec(fds[1])

	pipe := &pipelineReportPipe{fds[0], os.NewFile(uintptr(fds[1]), "pipeline reports")}
	return pipe, errors.Join(syscall.SetNonblock(fds[0], true), syscall.SetNonblock(fds[1], true))
}

// addTo adds the pipe to the files of a new process.
func (p *pipelineReportPipe) addTo(files []*os.File) []*os.File {
	if p == nil {
		return files
	}
	unused := make([]*os.File, placeholder.PipelineReportFD-len(files))
	return append(append(files, unused...), p.writer)
}

// readFailure returns the first failure that the script has reported, or nil.
func (p *pipelineReportPipe) readFailure() *placeholder.PipelineFailure {
	if p == nil {
		return nil
	}
	var report [256]byte
	n, _ := syscall.Read(p.readFD, report[:]) // the read fails if the pipe is empty
	return placeholder.ParsePipelineReport(string(report[:max(n, 0)]))
}

func (p *pipelineReportPipe) close() {
	if p != nil {
		_ = syscall.Close(p.readFD)
		p.writer.Close()
	}
}
