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
	// frameHeaderBytes is the size of a frame's header: a letter, a request number and a length. calls.py lists the
	// frames.
	frameHeaderBytes = 13
	// doneFrameCountsBytes is the size of the two counts at the start of a D frame, which ends the answer to a request.
	doneFrameCountsBytes = 12
	// maxPreallocatedFrameBytes is the largest frame for which memory is allocated up front, from the length in its header.
	maxPreallocatedFrameBytes = 16 << 20
)

// process is a Python process. A goroutine always reads its answers immediately. So when batches share the
// process, a batch whose output is slow doesn't delay the others.
type process struct {
	*command.PooledProcess
	loadResponse *callResponse         // the answer to the M request, which loads the function
	sessions     map[*callSession]bool // the batches that use the process; guarded by function.mu
	isRetired    atomic.Bool           // the process gets no new requests, and ends when its last user leaves
	health       processHealth         // guarded by function.mu

	bytecodeKey bytecodeKey // where the process's bytecode is cached

	pendingContentRequests atomic.Int32 // the number of unanswered requests for file content (F frames)

	writeMu     sync.Mutex
	stdinWriter *bufio.Writer

	mu               sync.Mutex
	lastRequestID    uint32
	pendingResponses map[uint32]*callResponse
	exitFailure      *callFailure // set when the process has ended
}

// callResponse is the answer to one request. Its fields are valid when done is closed.
type callResponse struct {
	requestID uint32
	// overlappedAtStart is true if the request didn't have the process to itself from the start: another request was still
	// open, or an earlier request had caused the process to be retired.
	overlappedAtStart bool
	done              chan struct{}
	abandoned         chan struct{}
	readFileContents  atomic.Pointer[func() [][]byte] // reads the content of the request's files; see serveFileContent
	results           resultBuffer
	encodedKeyStates  []byte       // the content of the frame S
	succeededCalls    int          // the number of calls that succeeded
	failure           *callFailure // set if the call after the successful ones failed
}

func newProcess(pool command.Pool, pooled *command.PooledProcess, key bytecodeKey) *process {
	p := &process{PooledProcess: pooled, stdinWriter: bufio.NewWriterSize(pooled.Stdin(), defaultBlockBytes/2), sessions: map[*callSession]bool{}, pendingResponses: map[uint32]*callResponse{}}
	p.bytecodeKey = key
	go p.readResponses(pool)
	return p
}

// registerRequest assigns a number to a new request, and returns the answer that will be filled in for it.
func (p *process) registerRequest(attempt *processor.Attempt) *callResponse {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lastRequestID++
	resp := &callResponse{requestID: p.lastRequestID, done: make(chan struct{}), abandoned: make(chan struct{}), results: resultBuffer{tempDir: attempt.TempDir}}
	resp.overlappedAtStart = len(p.pendingResponses) > 0 || p.isRetired.Load()
	p.pendingResponses[resp.requestID] = resp
	p.failPendingIfExited()
	return resp
}

// overlappedOtherRequests reports whether a request shared the process with another request at any time.
func (p *process) overlappedOtherRequests(resp *callResponse) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return resp.overlappedAtStart || p.lastRequestID != resp.requestID
}

// failPendingIfExited fails all unanswered requests if the process has ended. The caller holds mu.
func (p *process) failPendingIfExited() {
	if p.exitFailure == nil {
		return
	}
	for _, resp := range p.pendingResponses {
		resp.failure = new(*p.exitFailure)
		close(resp.done)
	}
	clear(p.pendingResponses)
}

// abandonRequest drops the answer to a request.
func (p *process) abandonRequest(resp *callResponse) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.pendingResponses, resp.requestID)
	resp.results.close()
	close(resp.abandoned)
}

// writeFrame writes a frame whose content is the concatenation of parts.
func writeFrame(to io.Writer, frameType byte, request uint32, parts ...[]byte) error {
	header := binary.LittleEndian.AppendUint32(append(make([]byte, 0, frameHeaderBytes), frameType), request)
	_, err := to.Write(binary.LittleEndian.AppendUint64(header, uint64(totalBytes(parts))))
	for i := 0; i < len(parts) && err == nil; i++ {
		_, err = to.Write(parts[i])
	}
	return err
}

// writeFrames writes whole frames. It ignores a broken pipe, because listen reports the end of the process.
func (p *process) writeFrames(frames func(io.Writer) error) error {
	p.writeMu.Lock()
	defer p.writeMu.Unlock()
	err := frames(p.stdinWriter)
	if errors.As(p.stdinWriter.Flush(), new(*fs.PathError)) {
		return nil
	}
	return err
}

// sendBlocking writes a request to a process that no other batch uses.
func (p *process) sendBlocking(ctx context.Context, _ *callResponse, frames func(io.Writer) error) error {
	stop := context.AfterFunc(ctx, p.Discard)
	err := p.writeFrames(frames)
	if !stop() {
		return context.Cause(ctx)
	}
	return err
}

// sendInBackground writes a request in the background. If the batch later calls forget, post tells the process to cancel the
// request. This lets a batch end while the process is too busy to read, without leaving a partial frame in the
// pipe.
func (p *process) sendInBackground(_ context.Context, resp *callResponse, frames func(io.Writer) error) error {
	var request bytes.Buffer
	if err := frames(&request); err != nil {
		return err
	}
	// Ignore write errors: only a broken pipe can cause them, and listen reports the end of the process.
	go func() {
		_ = p.writeFrames(func(to io.Writer) error { _, err := request.WriteTo(to); return err })
		select {
		case <-resp.done:
		case <-resp.abandoned:
			_ = p.writeFrames(func(to io.Writer) error { return writeFrame(to, 'X', resp.requestID) })
		}
	}()
	return nil
}

// readResponses reads answers until the process ends.
func (p *process) readResponses(pool command.Pool) {
	// Bytecode is valid only in the first frame, because the job's code could forge any later one.
	for valid := p.readFrame("K"); valid; {
		valid = p.readFrame("RSFD")
	}
	p.isRetired.Store(true)
	exit := pool.StopAndDiagnose(p.PooledProcess)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.exitFailure = &callFailure{kind: failureCrash, outcomeClass: exit.Class, reason: exit.Error(), exitDetail: exit.Detail}
	p.failPendingIfExited()
}

// readFrame reads the next frame, and adds it to the answer of its request. It returns false if there is no valid
// frame with one of the given letters.
func (p *process) readFrame(allowedTypes string) bool {
	var header [frameHeaderBytes]byte
	if _, err := io.ReadFull(p.Stdout(), header[:]); err != nil {
		return false
	}
	frameType := header[0]
	size := binary.LittleEndian.Uint64(header[5:])
	if !strings.ContainsRune(allowedTypes, rune(frameType)) || frameType == 'D' && size < doneFrameCountsBytes {
		return false
	}
	var content []byte
	for have := uint64(0); have < size; have = uint64(len(content)) {
		content = append(content, make([]byte, min(size-have, max(have, maxPreallocatedFrameBytes)))...)
		if _, err := io.ReadFull(p.Stdout(), content[have:]); err != nil {
			return false
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	request := binary.LittleEndian.Uint32(header[1:])
	switch resp := p.pendingResponses[request]; {
	case frameType == 'K':
		runnerBytecodeCache.put(p.bytecodeKey, content)
	case frameType == 'F':
		return p.sendFileContent(request, resp)
	case resp == nil: // no batch waits for this answer any more
	case frameType == 'R':
		resp.results.addChunk(content)
	case frameType == 'S':
		resp.encodedKeyStates = content
	default:
		resp.succeededCalls = int(binary.LittleEndian.Uint32(content))
		resp.results.validBytes = int64(binary.LittleEndian.Uint64(content[4:]))
		if parts := strings.SplitN(strings.ToValidUTF8(string(content[doneFrameCountsBytes:]), "?"), "\x00", 4); len(parts) == 4 {
			resp.failure = newCallFailure(failureKind(parts[0]), p.Secrets().RedactExactMatches(parts[1]), p.Secrets().RedactExactMatches(parts[2]))
			resp.failure.errorSite = errorSite(parts[3])
		}
		delete(p.pendingResponses, resp.requestID)
		close(resp.done)
	}
	return true
}

// currentRecordIndex returns the index of the record that the process is working on, within a request of n records.
func (p *process) currentRecordIndex(n int) int { return max(0, min(int(p.Cursor()), n-1)) }
