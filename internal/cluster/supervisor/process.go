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

// childVariable is the environment variable that marks a process as a supervised child.
const childVariable = "MILLRACE_SUPERVISED"

// The descriptors that a child inherits after the standard ones.
const (
	ordersFD    = 3 + iota // messages from the supervisor; closed when the supervisor exits
	reportsFD              // messages to the supervisor
	crashFD                // the Go runtime's copy of its crash message
	firstFileFD            // the first of Config.Files
)

// process is the supervisor's side of a child.
type process struct {
	*os.Process
	orders, reports, crash *os.File
	ended                  chan syscall.WaitStatus

	readers   sync.WaitGroup
	said      report // all of the child's reports, merged
	lastWords string // the first line of the crash message
}

// start starts a child with this process's arguments and standard streams. The child stays in this process group,
// so that a terminal suspends and resumes the two processes together.
func start(files []*os.File) (_ *process, err error) {
	program, err := executable()
	if err != nil {
		return nil, err
	}
	p := &process{ended: make(chan syscall.WaitStatus, 1)}
	var orders, reports, crash *os.File // the child's ends of the three pipes
	var errs [3]error
	orders, p.orders, errs[0] = os.Pipe()
	p.reports, reports, errs[1] = os.Pipe()
	p.crash, crash, errs[2] = os.Pipe()
	defer closeAll(orders, reports, crash)
	if err = errors.Join(errs[:]...); err == nil {
		p.Process, err = os.StartProcess(program, os.Args, &os.ProcAttr{
			Env:   append(os.Environ(), childVariable+"=1"),
			Files: append([]*os.File{os.Stdin, os.Stdout, os.Stderr, orders, reports, crash}, files...),
			Sys:   attributes(),
		})
	}
	if err != nil {
		closeAll(p.orders, p.reports, p.crash)
		return nil, err
	}
	p.readers.Go(p.readReports)
	p.readers.Go(p.readCrash)
	go func() { p.ended <- wait(p.Pid) }()
	return p, nil
}

func closeAll(files ...*os.File) {
	for _, f := range files {
		f.Close() // does nothing for nil
	}
}

func (p *process) close() {
	closeAll(p.orders, p.reports, p.crash)
	_ = p.Release()
}

// send sends a message to the child. It ignores errors: they mean that the child has ended, which wait reports.
func (p *process) send(message any) { _ = json.NewEncoder(p.orders).Encode(message) }

// readReports decodes all of the child's reports into p.said. Each report sets only one field, so the reports
// accumulate.
func (p *process) readReports() {
	for from := json.NewDecoder(p.reports); from.Decode(&p.said) == nil; {
	}
}

// maxLastWords limits the saved line of a crash message, in bytes.
const maxLastWords = 300

func (p *process) readCrash() {
	line, _ := bufio.NewReader(io.LimitReader(p.crash, maxLastWords)).ReadString('\n')
	p.lastWords = strings.ToValidUTF8(strings.TrimSpace(line), "")
	_, _ = io.Copy(io.Discard, p.crash)
}

// collect returns the reports of a child that has ended, and the first line of its crash message.
func (p *process) collect() (said report, lastWords string) {
	// Don't wait forever, because a process that the child has started may keep the pipes open.
	deadline := time.Now().Add(5 * time.Second)
	_ = p.reports.SetReadDeadline(deadline)
	_ = p.crash.SetReadDeadline(deadline)
	p.readers.Wait()
	return p.said, p.lastWords
}

// wait waits for a child's end. It also reaps the orphans that end meanwhile.
func wait(pid int) (status syscall.WaitStatus) {
	for {
		ended, err := syscall.Wait4(reaped(pid), &status, 0, nil)
		if ended == pid || err != nil && !errors.Is(err, syscall.EINTR) {
			return status
		}
	}
}

// reasonOf describes a crash. The Go runtime turns most fatal signals into a message and an exit status.
func reasonOf(status syscall.WaitStatus, lastWords string) string {
	switch {
	case lastWords != "":
		return fmt.Sprintf("died of %q", lastWords)
	case !status.Signaled():
		return fmt.Sprintf("exited with status %d", status.ExitStatus())
	case status.Signal() == syscall.SIGKILL:
		return "was killed by SIGKILL, perhaps because the system ran out of memory"
	}
	return fmt.Sprintf("died of %q", unix.SignalName(status.Signal())+": "+status.Signal().String())
}
