package command

import (
	"bytes"
	"errors"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// maxStderrTailBytes is how many of the last bytes of standard error are kept.
	maxStderrTailBytes = 8 << 10
	// maxReporterLineBytes is the maximum length of a line that reports a counter or a status.
	maxReporterLineBytes = 4 << 10
	reporterLinePrefix   = "reporter:"
)

// stderrMonitor reads a program's standard error. Lines that start with "reporter:" update a counter or the status.
// Other lines go to the job's log, and the last of them are kept for error messages. The reporter lines are those of
// Hadoop Streaming:
//
//	reporter:status:loading the model
//	reporter:counter:group,name,5
type stderrMonitor struct {
	secrets redact.Secrets // these are masked before any text is truncated or passed on

	stdoutTail, rawStderrTail outputTail

	mu              sync.Mutex
	attempt         *processor.Attempt
	partialLine     []byte // the line that is not yet complete
	loggedTail      []byte // at least the last maxStderrTailBytes bytes of ordinary lines
	pendingLogLines []byte // ordinary lines from the latest read, which are logged together
	readBuffer      []byte
}

func newStderrMonitor(a *processor.Attempt, secrets redact.Secrets) *stderrMonitor {
	return &stderrMonitor{
		attempt:       a,
		secrets:       secrets,
		stdoutTail:    outputTail{secrets: secrets},
		rawStderrTail: outputTail{secrets: secrets},
	}
}

// currentAttempt returns the attempt to which the program currently reports.
func (m *stderrMonitor) currentAttempt() *processor.Attempt {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.attempt
}

// resetForAttempt starts the report for a warm program's next attempt.
func (m *stderrMonitor) resetForAttempt(a *processor.Attempt) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if a.JobID != m.attempt.JobID {
		m.partialLine = nil // this text was printed between two jobs
	}
	m.attempt = a
	m.loggedTail = nil
	m.rawStderrTail.reset()
}

// stderrTail returns the last part of the program's standard error, at most maxStderrTailBytes bytes.
func (m *stderrMonitor) stderrTail() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return protocol.TruncateToTail(string(m.loggedTail)+m.secrets.RedactExactMatches(string(m.partialLine)), maxStderrTailBytes)
}

// readUntilEOF reads a pipe to its end.
func (m *stderrMonitor) readUntilEOF(pipe *os.File) {
	conn, err := pipe.SyscallConn()
	if err != nil {
		return
	}
	_ = conn.Read(func(fd uintptr) bool { return m.drainNonblocking(int(fd)) })
	m.flushPartialLine()
}

// flushPartialLine processes the last line, even though it is incomplete.
func (m *stderrMonitor) flushPartialLine() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.partialLine) > 0 {
		m.consumeLine(0)
		m.sendPendingLog()
	}
}

// readPendingOutput processes the text that is waiting in the pipe, without blocking.
func (m *stderrMonitor) readPendingOutput(pipe *os.File) {
	if conn, err := pipe.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) { m.drainNonblocking(int(fd)) })
	}
}

// drainNonblocking reads a pipe without blocking, and reports whether the pipe has ended. It holds the lock while it
// reads and processes the text. Otherwise readPendingOutput could find the pipe empty and return while readUntilEOF
// still has unprocessed text.
func (m *stderrMonitor) drainNonblocking(fd int) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.readBuffer == nil {
		m.readBuffer = make([]byte, maxStderrTailBytes)
	}
	for {
		n, err := syscall.Read(fd, m.readBuffer)
		switch {
		case n > 0:
			m.consumeText(m.readBuffer[:n])
		case errors.Is(err, syscall.EINTR):
		case errors.Is(err, syscall.EAGAIN):
			return false
		default:
			return true
		}
	}
}

// consumeText splits newly read text into lines, and processes each complete line. The caller must hold mu.
func (m *stderrMonitor) consumeText(text []byte) {
	m.rawStderrTail.add(text)
	for len(text) > 0 {
		end := bytes.IndexByte(text, '\n') + 1
		if end == 0 {
			end = len(text)
		}
		m.partialLine = append(m.partialLine, text[:end]...)
		text = text[end:]
		if n := len(m.partialLine); m.partialLine[n-1] == '\n' {
			m.consumeLine(0)
		} else if n > maxReporterLineBytes {
			m.consumeLine(m.secrets.MaxLength()) // hold back the end, which may be the start of a secret
		}
	}
	m.sendPendingLog()
}

func (m *stderrMonitor) sendPendingLog() {
	if len(m.pendingLogLines) > 0 && m.attempt.Log != nil {
		m.attempt.Log(m.pendingLogLines)
	}
	m.pendingLogLines = m.pendingLogLines[:0]
}

// consumeLine redacts partialLine, and then applies it as a reporter line or queues it for the log. The last keep bytes
// stay in partialLine for later. The caller must hold mu.
func (m *stderrMonitor) consumeLine(keep int) {
	line := m.secrets.RedactExactMatches(string(m.partialLine))
	end := max(0, len(line)-keep)
	m.partialLine = append(m.partialLine[:0], line[end:]...)
	line = line[:end]

	if rest, ok := strings.CutPrefix(line, reporterLinePrefix); ok && m.applyReporterLine(strings.TrimSpace(rest)) {
		return
	}

	m.pendingLogLines = append(m.pendingLogLines, line...)
	m.loggedTail = append(m.loggedTail, line...)
	if len(m.loggedTail) > 2*maxStderrTailBytes { // trim only occasionally, to amortize the copy
		m.loggedTail = append(m.loggedTail[:0], m.loggedTail[len(m.loggedTail)-maxStderrTailBytes:]...)
	}
}

// applyReporterLine handles a "status:" or "counter:" line by reporting it to the attempt. It returns false for any
// other text.
func (m *stderrMonitor) applyReporterLine(text string) bool {
	if status, ok := strings.CutPrefix(text, "status:"); ok {
		m.attempt.SetStatus(status)
		return true
	}

	counter, ok := strings.CutPrefix(text, "counter:")
	comma := strings.LastIndexByte(counter, ',')
	delta, err := strconv.ParseInt(strings.TrimSpace(counter[comma+1:]), 10, 64)
	if !ok || comma <= 0 || err != nil {
		return false
	}
	m.attempt.AddToCounter(counter[:comma], delta)
	return true
}
