package python

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
)

const (
	// headerBytes is the size of a frame's header: a letter, a request number and a length. calls.py lists the
	// frames.
	headerBytes = 13
	// doneBytes is the size of the two counts at the start of a D frame, which ends the answer to a request.
	doneBytes = 12
	// trustedBytes is the largest frame for which memory is allocated up front, from the length in its header.
	trustedBytes = 16 << 20
)

// process is a Python process. A goroutine always reads its answers immediately. So when batches share the
// process, a batch whose output is slow doesn't delay the others.
type process struct {
	*command.Warm
	loaded  *answer        // the answer to the M request, which loads the function
	users   map[*talk]bool // the batches that use the process; guarded by function.mu
	retired atomic.Bool    // the process gets no new requests, and ends when its last user leaves
	health  processHealth  // guarded by function.mu

	runnerKey runnerKey // where the process's bytecode is cached

	questions atomic.Int32 // the number of unanswered requests for file content (F frames)

	writing sync.Mutex
	to      *bufio.Writer

	mu       sync.Mutex
	requests uint32
	open     map[uint32]*answer
	crash    *fault // set when the process has ended
}

// answer is the answer to one request. Its fields are valid when done is closed.
type answer struct {
	request uint32
	// second is true if the request didn't have the process to itself from the start: another request was still
	// open, or an earlier request had caused the process to be retired.
	second    bool
	done      chan struct{}
	forgotten chan struct{}
	content   atomic.Pointer[func() [][]byte] // reads the content of the request's files; see offerContent
	results   spool
	states    []byte // the content of the frame S
	calls     int    // the number of calls that succeeded
	fault     *fault // set if the call after the successful ones failed
}

func newProcess(pool command.Pool, warm *command.Warm, key runnerKey) *process {
	p := &process{Warm: warm, to: bufio.NewWriterSize(warm.Stdin(), blockBytes/2), users: map[*talk]bool{}, open: map[uint32]*answer{}}
	p.runnerKey = key
	go p.listen(pool)
	return p
}

// expect assigns a number to a new request, and returns the answer that will be filled in for it.
func (p *process) expect(attempt *processor.Attempt) *answer {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.requests++
	a := &answer{request: p.requests, done: make(chan struct{}), forgotten: make(chan struct{}), results: spool{tempDir: attempt.TempDir}}
	a.second = len(p.open) > 0 || p.retired.Load()
	p.open[a.request] = a
	p.failOpen()
	return a
}

// overlaps reports whether a request shared the process with another request at any time.
func (p *process) overlaps(a *answer) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return a.second || p.requests != a.request
}

// failOpen fails all unanswered requests if the process has ended. The caller holds mu.
func (p *process) failOpen() {
	if p.crash == nil {
		return
	}
	for _, a := range p.open {
		a.fault = new(*p.crash)
		close(a.done)
	}
	clear(p.open)
}

// forget drops the answer to a request.
func (p *process) forget(a *answer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.open, a.request)
	a.results.close()
	close(a.forgotten)
}

// writeFrame writes a frame whose content is the concatenation of parts.
func writeFrame(to io.Writer, letter byte, request uint32, parts ...[]byte) error {
	header := binary.LittleEndian.AppendUint32(append(make([]byte, 0, headerBytes), letter), request)
	_, err := to.Write(binary.LittleEndian.AppendUint64(header, uint64(totalBytes(parts))))
	for i := 0; i < len(parts) && err == nil; i++ {
		_, err = to.Write(parts[i])
	}
	return err
}

// write writes whole frames. It ignores a broken pipe, because listen reports the end of the process.
func (p *process) write(frames func(io.Writer) error) error {
	p.writing.Lock()
	defer p.writing.Unlock()
	err := frames(p.to)
	if errors.As(p.to.Flush(), new(*fs.PathError)) {
		return nil
	}
	return err
}

// send writes a request to a process that no other batch uses.
func (p *process) send(ctx context.Context, _ *answer, frames func(io.Writer) error) error {
	stop := context.AfterFunc(ctx, p.Discard)
	err := p.write(frames)
	if !stop() {
		return context.Cause(ctx)
	}
	return err
}

// post writes a request in the background. If the batch later calls forget, post tells the process to cancel the
// request. This lets a batch end while the process is too busy to read, without leaving a partial frame in the
// pipe.
func (p *process) post(_ context.Context, a *answer, frames func(io.Writer) error) error {
	var request bytes.Buffer
	if err := frames(&request); err != nil {
		return err
	}
	// Ignore write errors: only a broken pipe can cause them, and listen reports the end of the process.
	go func() {
		_ = p.write(func(to io.Writer) error { _, err := request.WriteTo(to); return err })
		select {
		case <-a.done:
		case <-a.forgotten:
			_ = p.write(func(to io.Writer) error { return writeFrame(to, 'X', a.request) })
		}
	}()
	return nil
}

// listen reads answers until the process ends.
func (p *process) listen(pool command.Pool) {
	// Bytecode is valid only in the first frame, because the job's code could forge any later one.
	for valid := p.readFrame("K"); valid; {
		valid = p.readFrame("RSFD")
	}
	p.retired.Store(true)
	exit := pool.Exit(p.Warm)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.crash = &fault{kind: faultCrash, class: exit.Class, reason: exit.Error(), exit: exit.Detail}
	p.failOpen()
}

// readFrame reads the next frame, and adds it to the answer of its request. It returns false if there is no valid
// frame with one of the given letters.
func (p *process) readFrame(letters string) bool {
	var header [headerBytes]byte
	if _, err := io.ReadFull(p.Stdout(), header[:]); err != nil {
		return false
	}
	letter := header[0]
	size := binary.LittleEndian.Uint64(header[5:])
	if !strings.ContainsRune(letters, rune(letter)) || letter == 'D' && size < doneBytes {
		return false
	}
	var content []byte
	for have := uint64(0); have < size; have = uint64(len(content)) {
		content = append(content, make([]byte, min(size-have, max(have, trustedBytes)))...)
		if _, err := io.ReadFull(p.Stdout(), content[have:]); err != nil {
			return false
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	request := binary.LittleEndian.Uint32(header[1:])
	switch a := p.open[request]; {
	case letter == 'K':
		compiledRunners.put(p.runnerKey, content)
	case letter == 'F':
		return p.sendContent(request, a)
	case a == nil: // no batch waits for this answer any more
	case letter == 'R':
		a.results.add(content)
	case letter == 'S':
		a.states = content
	default:
		a.calls = int(binary.LittleEndian.Uint32(content))
		a.results.valid = int64(binary.LittleEndian.Uint64(content[4:]))
		if parts := strings.SplitN(strings.ToValidUTF8(string(content[doneBytes:]), "?"), "\x00", 4); len(parts) == 4 {
			a.fault = newFault(faultKind(parts[0]), p.Secrets().Whole(parts[1]), p.Secrets().Whole(parts[2]))
			a.fault.site = errorSite(parts[3])
		}
		delete(p.open, a.request)
		close(a.done)
	}
	return true
}

// cursor returns the index of the record that the process is working on, within a request of n records.
func (p *process) cursor(n int) int { return max(0, min(int(p.Cursor()), n-1)) }
