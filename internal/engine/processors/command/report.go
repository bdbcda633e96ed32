package command

import (
	"bytes"
	"errors"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// maxDetail is how many of the last bytes of standard error are kept.
	maxDetail = 8 << 10
	// maxReportLine is the maximum length of a line that reports a counter or a status.
	maxReportLine = 4 << 10
	reportPrefix  = "reporter:"
)

// report reads a program's standard error. Lines that start with "reporter:" update a counter or the status. Other
// lines go to the job's log, and the last of them are kept for error messages.
type report struct {
	secrets mask.Secrets // these are masked before any text is truncated or passed on

	stdout, stderr recent

	mu      sync.Mutex
	attempt *processor.Attempt
	line    []byte // the line that is not yet complete
	tail    []byte // at least the last maxDetail bytes of ordinary lines
	unsent  []byte // ordinary lines from the latest read, which are logged together
	buffer  []byte
}

func newReport(a *processor.Attempt, secrets mask.Secrets) *report {
	return &report{attempt: a, secrets: secrets, stdout: recent{secrets: secrets}, stderr: recent{secrets: secrets}}
}

// current returns the attempt to which the program currently reports.
func (r *report) current() *processor.Attempt {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.attempt
}

// begin starts the report for a warm program's next attempt.
func (r *report) begin(a *processor.Attempt) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if a.JobID != r.attempt.JobID {
		r.line = nil // this text was printed between two jobs
	}
	r.attempt = a
	r.tail = nil
	r.stderr.reset()
}

// end returns the last part of the program's standard error, at most maxDetail bytes.
func (r *report) end() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return protocol.Tail(string(r.tail)+r.secrets.Whole(string(r.line)), maxDetail)
}

// follow reads a pipe to its end.
func (r *report) follow(pipe *os.File) {
	conn, err := pipe.SyscallConn()
	if err != nil {
		return
	}
	_ = conn.Read(func(fd uintptr) bool { return r.drain(int(fd)) })
	r.flush()
}

// flush processes the last line, even though it is incomplete.
func (r *report) flush() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.line) > 0 {
		r.takeLine(0)
		r.log()
	}
}

// catchUp processes the text that is waiting in the pipe, without blocking.
func (r *report) catchUp(pipe *os.File) {
	if conn, err := pipe.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) { r.drain(int(fd)) })
	}
}

// drain reads a pipe without blocking, and reports whether the pipe has ended. It holds the lock while it reads
// and processes the text. Otherwise catchUp could find the pipe empty and return while the method follow still has
// unprocessed text.
func (r *report) drain(fd int) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.buffer == nil {
		r.buffer = make([]byte, maxDetail)
	}
	for {
		n, err := syscall.Read(fd, r.buffer)
		switch {
		case n > 0:
			r.take(r.buffer[:n])
		case errors.Is(err, syscall.EINTR):
		case errors.Is(err, syscall.EAGAIN):
			return false
		default:
			return true
		}
	}
}

// take splits newly read text into lines, and processes each complete line.
func (r *report) take(text []byte) {
	r.stderr.add(text)
	for len(text) > 0 {
		end := bytes.IndexByte(text, '\n') + 1
		if end == 0 {
			end = len(text)
		}
		r.line = append(r.line, text[:end]...)
		text = text[end:]
		if n := len(r.line); r.line[n-1] == '\n' {
			r.takeLine(0)
		} else if n > maxReportLine {
			r.takeLine(r.secrets.Longest()) // hold back the end, which may be the start of a secret
		}
	}
	r.log()
}

func (r *report) log() {
	if len(r.unsent) > 0 && r.attempt.Log != nil {
		r.attempt.Log(r.unsent)
	}
	r.unsent = r.unsent[:0]
}

// takeLine processes the text in r.line. The keep argument is the number of trailing bytes that stay in r.line for
// later.
func (r *report) takeLine(keep int) {
	line := r.secrets.Whole(string(r.line))
	end := max(0, len(line)-keep)
	line, r.line = line[:end], append(r.line[:0], line[end:]...)
	if rest, ok := strings.CutPrefix(line, reportPrefix); ok && r.parse(strings.TrimSpace(rest)) {
		return
	}
	r.unsent = append(r.unsent, line...)
	r.tail = append(r.tail, line...)
	if len(r.tail) > 2*maxDetail {
		r.tail = append(r.tail[:0], r.tail[len(r.tail)-maxDetail:]...)
	}
}

// parse handles a "status:" or "counter:" line by reporting it to the attempt. It returns false for any other
// text.
func (r *report) parse(text string) bool {
	if status, ok := strings.CutPrefix(text, "status:"); ok {
		r.attempt.Status(status)
		return true
	}
	counter, ok := strings.CutPrefix(text, "counter:")
	comma := strings.LastIndexByte(counter, ',')
	delta, err := strconv.ParseInt(strings.TrimSpace(counter[comma+1:]), 10, 64)
	if !ok || comma <= 0 || err != nil {
		return false
	}
	r.attempt.Count(counter[:comma], delta)
	return true
}
