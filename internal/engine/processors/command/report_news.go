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
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
)

// newsEvery is how often a program's latest line is sent to the progress display. An invocation shorter than this is not
// displayed.
const newsEvery = 400 * time.Millisecond

// news is the state of a process's entry in the progress display.
type news struct {
	mu      sync.Mutex
	timer   *time.Timer        // nil after stopNews
	input   func() string      // describes the invocation's values; nil if the invocation reads the whole batch
	awaited string             // the name of a child that keeps the output open after the program's exit
	shownIn *processor.Attempt // the attempt that displays the entry; nil before it is first shown
}

func (n *news) setInput(describe func() string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.input = describe
}

func (n *news) setAwaited(child string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.awaited = child
}

func (p *process) startNews() {
	p.news.mu.Lock()
	defer p.news.mu.Unlock()
	p.news.timer = time.AfterFunc(newsEvery, p.sendNews)
}

func (p *process) sendNews() {
	n := &p.news
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.timer == nil {
		return
	}
	defer n.timer.Reset(newsEvery)
	latest := &pb.RunningProgram{Line: p.report.latestLine(), AwaitedChild: n.awaited}
	if latest.Line == "" && latest.AwaitedChild == "" {
		return
	}
	if n.input != nil {
		latest.Input = n.input()
	}
	p.show(latest)
}

func (p *process) stopNews() {
	p.news.mu.Lock()
	defer p.news.mu.Unlock()
	p.news.timer.Stop()
	p.news.timer = nil
	p.show(nil)
}

// show replaces the process's entry in the progress display. If a warm process has moved to another attempt, it
// first removes the entry from the previous attempt. The caller must hold news.mu.
func (p *process) show(latest *pb.RunningProgram) {
	a := p.report.current()
	before := p.news.shownIn
	if before != nil && before != a {
		before.Show(p.pid, nil)
	}
	if a.Show != nil {
		p.news.shownIn = a
		a.Show(p.pid, latest)
	}
}

// latestLine returns the last line of standard output or standard error, whichever the program wrote to most
// recently.
func (r *report) latestLine() string {
	out, outAt := r.stdout.lastLine()
	if line, at := r.stderr.lastLine(); at.After(outAt) {
		return line
	}
	return out
}

// recent keeps the last bytes that a program has written to its standard output or standard error.
type recent struct {
	secrets mask.Secrets

	mu      sync.Mutex
	bytes   []byte
	total   int64
	addedAt time.Time
	// midLine means that the last write looked like a flush of a full buffer. Such a write may end anywhere, even
	// inside a secret, so its last line isn't shown.
	midLine bool
}

// smallestBuffer is the smallest size, in bytes, that programs commonly use for their output buffer.
const smallestBuffer = 1 << 10

func (r *recent) add(data []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.total += int64(len(data))
	r.addedAt = time.Now()
	r.midLine = len(data) >= smallestBuffer
	keep := protocol.MaxOutputBytes + r.secrets.Longest()
	r.bytes = append(r.bytes, data[max(0, len(data)-keep):]...)
	r.bytes = slices.Delete(r.bytes, 0, max(0, len(r.bytes)-keep))
}

func (r *recent) reset() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.bytes = nil
	r.total = 0
}

// escapes matches the sequences that set a terminal's colours and move its cursor.
var escapes = regexp.MustCompile(`\x1b\[[0-?]*[ -/]*[@-~]`)

// text returns the kept bytes as text, with secrets masked and terminal escape sequences removed. It returns false
// if the bytes are binary. The caller must hold mu.
func (r *recent) text() (string, bool) {
	text := r.secrets.Whole(string(r.bytes))
	// The buffer has dropped older bytes, so it may begin with the end of a secret. Cut that part off.
	if r.total > int64(len(r.bytes)) {
		text = text[min(r.secrets.Longest(), len(text)):]
	}
	invalid := len(text) - len(strings.ToValidUTF8(text, ""))
	if strings.Contains(text, "\x00") || invalid > utf8.UTFMax+len(text)/4 {
		return "", false
	}
	// Mask secrets again after removing the escape sequences, because a sequence in the middle of a secret may
	// have hidden it from the first pass.
	return r.secrets.Whole(escapes.ReplaceAllString(text, "")), true
}

// end returns the end of the program's output, for the field Failure.output. Binary output is described by its
// size.
func (r *recent) end() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if text, ok := r.text(); ok {
		return protocol.Tail(text, protocol.MaxOutputBytes)
	}
	return fmt.Sprintf("(%d bytes of binary data)", r.total)
}

// lastLine returns the last non-blank line and the time of the last write, or zero values if there is no such
// line. A carriage return also ends a line.
func (r *recent) lastLine() (string, time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	text, _ := r.text()
	lines := strings.Split(strings.ReplaceAll(text, "\r", "\n"), "\n")
	if r.midLine {
		lines = lines[:len(lines)-1]
	}
	for _, line := range slices.Backward(lines) {
		line = strings.TrimSpace(strings.TrimPrefix(line, reportPrefix+"status:"))
		if line != "" && !strings.HasPrefix(line, reportPrefix) {
			return line, r.addedAt
		}
	}
	return "", time.Time{}
}
