package command

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file shows what a running program has printed most recently. Each process keeps the tails of its standard output
// and standard error, and a timer sends the latest line to the job's progress display. Secrets are redacted before any
// text leaves an outputTail, including secrets of which the tail contains only a part.

// progressUpdateInterval is how often a program's latest line is sent to the progress display. An invocation shorter
// than this is not displayed.
const progressUpdateInterval = 400 * time.Millisecond

// progressEntry is the state of a process's entry in the progress display.
type progressEntry struct {
	mu                sync.Mutex
	timer             *time.Timer        // nil after stopProgressUpdates
	describeInput     func() string      // describes the invocation's values; nil if the invocation reads the whole batch
	awaitedChildName  string             // the name of a child that keeps the output open after the program's exit
	displayingAttempt *processor.Attempt // the attempt that displays the entry; nil before it is first shown
}

func (e *progressEntry) setInputDescriber(describe func() string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.describeInput = describe
}

func (e *progressEntry) setAwaitedChild(child string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.awaitedChildName = child
}

func (p *process) startProgressUpdates() {
	p.progress.mu.Lock()
	defer p.progress.mu.Unlock()
	p.progress.timer = time.AfterFunc(progressUpdateInterval, p.sendProgressUpdate)
}

// sendProgressUpdate runs on the timer. It updates the progress display, and restarts the timer.
func (p *process) sendProgressUpdate() {
	entry := &p.progress
	entry.mu.Lock()
	defer entry.mu.Unlock()
	if entry.timer == nil {
		return
	}
	defer entry.timer.Reset(progressUpdateInterval)

	latest := &pb.RunningProgram{Line: p.stderrMonitor.latestLine(), AwaitedChild: entry.awaitedChildName}
	if latest.Line == "" && latest.AwaitedChild == "" {
		return
	}
	if entry.describeInput != nil {
		latest.Input = entry.describeInput()
	}
	p.setProgressEntry(latest)
}

func (p *process) stopProgressUpdates() {
	p.progress.mu.Lock()
	defer p.progress.mu.Unlock()
	p.progress.timer.Stop()
	p.progress.timer = nil
	p.setProgressEntry(nil)
}

// setProgressEntry replaces the process's entry in the progress display. If a warm process has moved to another
// attempt, it first removes the entry from the previous attempt. The caller must hold p.progress.mu.
func (p *process) setProgressEntry(latest *pb.RunningProgram) {
	a := p.stderrMonitor.currentAttempt()
	before := p.progress.displayingAttempt
	if before != nil && before != a {
		before.ShowProgramProgress(p.pid, nil)
	}
	if a.ShowProgramProgress != nil {
		p.progress.displayingAttempt = a
		a.ShowProgramProgress(p.pid, latest)
	}
}

// latestLine returns the last line of standard output or standard error, whichever the program wrote to most
// recently.
func (m *stderrMonitor) latestLine() string {
	out, outAt := m.stdoutTail.lastLine()
	if line, at := m.rawStderrTail.lastLine(); at.After(outAt) {
		return line
	}
	return out
}

// outputTail keeps the last bytes that a program has written to its standard output or standard error.
type outputTail struct {
	secrets redact.Secrets

	mu          sync.Mutex
	bytes       []byte
	totalBytes  int64
	lastWriteAt time.Time
	// mayEndMidLine means that the last write looked like a flush of a full buffer. Such a write may end anywhere, even
	// inside a secret, so its last line isn't shown.
	mayEndMidLine bool
}

// minStdioBufferBytes is the smallest size, in bytes, that programs commonly use for their output buffer.
const minStdioBufferBytes = 1 << 10

// add appends a write to the tail. It keeps room for one extra secret, which redactedText cuts off again.
func (o *outputTail) add(data []byte) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.totalBytes += int64(len(data))
	o.lastWriteAt = time.Now()
	o.mayEndMidLine = len(data) >= minStdioBufferBytes
	keep := protocol.MaxFailureOutputBytes + o.secrets.MaxLength()
	o.bytes = append(o.bytes, data[max(0, len(data)-keep):]...)
	o.bytes = slices.Delete(o.bytes, 0, max(0, len(o.bytes)-keep))
}

func (o *outputTail) reset() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.bytes = nil
	o.totalBytes = 0
}

// ansiEscapePattern matches the sequences that set a terminal's colours and move its cursor.
var ansiEscapePattern = regexp.MustCompile(`\x1b\[[0-?]*[ -/]*[@-~]`)

// redactedText returns the kept bytes as text, with secrets masked and terminal escape sequences removed. It returns
// false if the bytes are binary. The caller must hold mu.
func (o *outputTail) redactedText() (string, bool) {
	text := o.secrets.RedactExactMatches(string(o.bytes))
	// The buffer has dropped older bytes, so it may begin with the end of a secret. Cut that part off.
	if o.totalBytes > int64(len(o.bytes)) {
		text = text[min(o.secrets.MaxLength(), len(text)):]
	}

	// Treat the bytes as binary if over a quarter are invalid UTF-8, allowing for one character that was cut in two.
	invalid := len(text) - len(strings.ToValidUTF8(text, ""))
	if strings.Contains(text, "\x00") || invalid > utf8.UTFMax+len(text)/4 {
		return "", false
	}

	// Mask secrets again after removing the escape sequences, because a sequence in the middle of a secret may
	// have hidden it from the first pass.
	return o.secrets.RedactExactMatches(ansiEscapePattern.ReplaceAllString(text, "")), true
}

// formatForFailure returns the end of the program's output, for the field Failure.output. Binary output is described by
// its size.
func (o *outputTail) formatForFailure() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	if text, ok := o.redactedText(); ok {
		return protocol.TruncateToTail(text, protocol.MaxFailureOutputBytes)
	}
	return fmt.Sprintf("(%d bytes of binary data)", o.totalBytes)
}

// lastLine returns the last non-blank line and the time of the last write, or zero values if there is no such
// line. A carriage return also ends a line.
func (o *outputTail) lastLine() (string, time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	text, _ := o.redactedText()
	lines := strings.Split(strings.ReplaceAll(text, "\r", "\n"), "\n")
	if o.mayEndMidLine {
		lines = lines[:len(lines)-1]
	}

	for _, line := range slices.Backward(lines) {
		line = strings.TrimSpace(strings.TrimPrefix(line, reporterLinePrefix+"status:"))
		if line != "" && !strings.HasPrefix(line, reporterLinePrefix) {
			return line, o.lastWriteAt
		}
	}
	return "", time.Time{}
}
