package python

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
)

// This file implements the worker's side of the protocol with a Python process; calls.py implements the other side.
// They exchange frames over the process's standard input and output. A frame's header consists of its type (1 byte), a
// request ID (4 bytes) and the length of the content (8 bytes), in little-endian order.
//
// The worker starts a process with an optional frameInstall, frameRunnerSource, frameBytecode, any side tables and
// frameLoadModule. The process returns a frameBytecode, and a frameDone once it has loaded the function. After that,
// each request is one call frame. Its response consists of any number of frameResults, possibly a frameKeyStates, and a
// frameDone. In a shared process, the responses to different requests are interleaved.
//
// The process runs the user's code, so nothing that it sends is trusted. An invalid frame is handled like a crash: the
// process is stopped, and all open requests fail.

// The types of frames.
const (
	frameInstall       = 'I' // the requirements to install; see requirements.go
	frameRunnerSource  = 'P' // the program that calls the function
	frameBytecode      = 'K' // that program's bytecode, in both directions; see bytecode_cache.go
	frameSideTable     = 'N' // a side table's name; its records follow as frameCallPerRecord
	frameLoadModule    = 'M' // a request to load the function
	frameCallPerRecord = 'C' // a request for one call per record
	frameCallWithBatch = 'T' // a request for one call; the argument follows the empty frame
	frameBundle        = 'B' // a request with the items of calls; see deployed_bundle.go
	frameCancel        = 'X' // cancels a request in a shared process
	frameFileContent   = 'F' // from the process, requests file contents; to the process, delivers them
	frameResults       = 'R' // a chunk of pickled results
	frameKeyStates     = 'S' // the new state after each call
	frameDone          = 'D' // ends a response; see parseDoneFrame
)

const (
	// frameHeaderBytes is the size of a frame's header.
	frameHeaderBytes = 13
	// doneFrameCountsBytes is the size of the two counts at the start of a frameDone.
	doneFrameCountsBytes = 12
	// maxPreallocatedFrameBytes is the largest frame for which memory is allocated up front, from the length in its
	// header.
	maxPreallocatedFrameBytes = 16 << 20
)

// process is a Python process. A goroutine always reads its responses immediately. So when batches share the
// process, a batch whose output is slow doesn't delay the others.
type process struct {
	*command.PooledProcess
	loadResponse *callResponse         // the response to frameLoadModule
	sessions     map[*callSession]bool // the batches that use the process; guarded by functionStep.mu
	isRetired    atomic.Bool           // the process gets no new requests, and ends when its last user leaves
	health       processHealth         // guarded by functionStep.mu

	bytecodeKey bytecodeKey // where the process's bytecode is cached

	pendingContentRequests atomic.Int32 // the number of open requests for file content

	writeMu     sync.Mutex
	stdinWriter *bufio.Writer

	mu               sync.Mutex
	lastRequestID    uint32
	pendingResponses map[uint32]*callResponse
	exitFailure      *callFailure  // set when the process has ended
	ended            chan struct{} // closed when exitFailure is set
}

// callResponse is the response to one request. Its fields are valid when done is closed.
type callResponse struct {
	requestID uint32
	// overlappedAtStart is true if the request didn't have the process to itself from the start: another request was
	// still open, or an earlier request had caused the process to be retired.
	overlappedAtStart bool
	done              chan struct{}
	abandoned         chan struct{}
	onEnd             func()                          // called once when the request is no longer open; may be nil
	isUnwanted        bool                            // see leaveRequest; guarded by process.mu
	readFileContents  atomic.Pointer[func() [][]byte] // reads the content of the request's files; see serveFileContent
	results           resultBuffer
	encodedKeyStates  []byte       // the content of the frameKeyStates
	succeededCalls    int          // the number of calls that succeeded
	failure           *callFailure // set if the call after the successful ones failed
}

func newProcess(pool command.Pool, pooled *command.PooledProcess, key bytecodeKey) *process {
	p := &process{
		PooledProcess:    pooled,
		sessions:         map[*callSession]bool{},
		bytecodeKey:      key,
		stdinWriter:      bufio.NewWriterSize(pooled.Stdin(), defaultBlockBytes/2),
		pendingResponses: map[uint32]*callResponse{},
		ended:            make(chan struct{}),
	}
	go p.readResponses(pool)
	return p
}

// registerRequest assigns an ID to a new request, and returns the response that will be filled in for it.
// onEnd may be nil, and must not use the process.
func (p *process) registerRequest(attempt *processor.Attempt, onEnd func()) *callResponse {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lastRequestID = max(p.lastRequestID+1, 1) // in the cursor, 0 stands for no request
	resp := &callResponse{
		requestID: p.lastRequestID,
		done:      make(chan struct{}),
		abandoned: make(chan struct{}),
		onEnd:     onEnd,
		results:   resultBuffer{tempDir: attempt.TempDir, reportSpilled: attempt.ReportSpilledOutput},
	}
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

// failPendingIfExited fails all open requests if the process has ended. The caller holds mu.
func (p *process) failPendingIfExited() {
	if p.exitFailure == nil {
		return
	}
	for _, resp := range p.pendingResponses {
		resp.failure = new(*p.exitFailure)
		p.removeRequest(resp)
		close(resp.done)
	}
}

// removeRequest ends a request if it is still open. The caller holds mu.
func (p *process) removeRequest(resp *callResponse) {
	if p.pendingResponses[resp.requestID] != resp {
		return
	}
	delete(p.pendingResponses, resp.requestID)
	if resp.onEnd != nil {
		resp.onEnd()
	}
}

// leaveRequest discards the results of a request. Unlike abandonRequest, it keeps the request open until the process has
// responded.
func (p *process) leaveRequest(resp *callResponse) {
	p.mu.Lock()
	defer p.mu.Unlock()
	resp.isUnwanted = true
	resp.results.close()
}

// abandonRequest discards the response to a request.
func (p *process) abandonRequest(resp *callResponse) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.removeRequest(resp)
	resp.results.close()
	close(resp.abandoned)
}

// writeFrame writes a frame whose content is the concatenation of parts.
func writeFrame(to io.Writer, frameType byte, request uint32, parts ...[]byte) error {
	header := binary.LittleEndian.AppendUint32(append(make([]byte, 0, frameHeaderBytes), frameType), request)
	if _, err := to.Write(binary.LittleEndian.AppendUint64(header, uint64(totalBytes(parts)))); err != nil {
		return err
	}
	for _, part := range parts {
		if _, err := to.Write(part); err != nil {
			return err
		}
	}
	return nil
}

// writeFrames writes whole frames. It ignores a broken pipe, because readResponses reports the end of the process.
func (p *process) writeFrames(frames func(io.Writer) error) error {
	p.writeMu.Lock()
	defer p.writeMu.Unlock()
	err := frames(p.stdinWriter)
	if flushErr := p.stdinWriter.Flush(); errors.As(flushErr, new(*fs.PathError)) {
		return nil
	}
	return err
}

// sendBlocking writes a request to a process that no other batch uses. Cancelling ctx discards the process, which
// unblocks the write.
func (p *process) sendBlocking(ctx context.Context, _ *callResponse, frames func(io.Writer) error) error {
	stop := context.AfterFunc(ctx, p.Discard)
	err := p.writeFrames(frames)
	if stopped := stop(); !stopped {
		return context.Cause(ctx)
	}
	return err
}

// sendInBackground writes a request to a shared process from a new goroutine, which also sends frameCancel if the batch
// abandons the request. This lets a batch end while the process is too busy to read, without leaving a partial frame in
// the pipe.
func (p *process) sendInBackground(_ context.Context, resp *callResponse, frames func(io.Writer) error) error {
	var request bytes.Buffer
	if err := frames(&request); err != nil {
		return err
	}

	// Ignore write errors: only a broken pipe can cause them, and readResponses reports the end of the process.
	go func() {
		_ = p.writeFrames(func(to io.Writer) error { _, err := request.WriteTo(to); return err })
		select {
		case <-resp.done:
		case <-resp.abandoned:
			_ = p.writeFrames(func(to io.Writer) error { return writeFrame(to, frameCancel, resp.requestID) })
		}
	}()
	return nil
}

// readResponses reads frames until the process exits or violates the protocol, and then fails all open requests.
func (p *process) readResponses(pool command.Pool) {
	// Bytecode is valid only in the first frame, because the job's code could forge any later one.
	for valid := p.readFrame(frameBytecode); valid; {
		valid = p.readFrame(frameResults, frameKeyStates, frameFileContent, frameDone)
	}
	p.isRetired.Store(true)
	exit := pool.StopAndDiagnose(p.PooledProcess)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.exitFailure = &callFailure{kind: failureCrash, outcomeClass: exit.Class, reason: exit.Error(), exitDetail: exit.Detail}
	p.failPendingIfExited()
	close(p.ended)
}

// readFrame reads the next frame, and adds it to the response of its request. It returns false if there is no valid
// frame with one of the given types.
func (p *process) readFrame(allowedTypes ...byte) bool {
	var header [frameHeaderBytes]byte
	if _, err := io.ReadFull(p.Stdout(), header[:]); err != nil {
		return false
	}
	frameType := header[0]
	size := binary.LittleEndian.Uint64(header[5:])
	if !slices.Contains(allowedTypes, frameType) || frameType == frameDone && size < doneFrameCountsBytes {
		return false
	}

	// The size may be forged, so allocate a large frame in doubling steps, as its content actually arrives.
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
	case frameType == frameBytecode:
		runnerBytecodeCache.put(p.bytecodeKey, content)
	case frameType == frameFileContent:
		return p.sendFileContent(request, resp)
	case resp == nil, resp.isUnwanted && frameType != frameDone: // no batch waits for this response any more
	case frameType == frameResults:
		resp.results.addChunk(content)
	case frameType == frameKeyStates:
		resp.encodedKeyStates = content
	default:
		p.parseDoneFrame(content, resp)
		p.removeRequest(resp)
		close(resp.done)
	}
	return true
}

// parseDoneFrame fills in resp from a frameDone, which contains the number of successful calls and the size of their
// results. If the next call has failed, its failure follows.
func (p *process) parseDoneFrame(content []byte, resp *callResponse) {
	resp.succeededCalls = int(binary.LittleEndian.Uint32(content))
	resp.results.validBytes = int64(binary.LittleEndian.Uint64(content[4:]))
	if len(content) > doneFrameCountsBytes {
		resp.failure = p.parseFailure(content[doneFrameCountsBytes:])
	}
}

// parseFailure parses a failure's kind, reason, traceback and error site, which are separated by NUL. It returns nil if
// one of them is missing.
func (p *process) parseFailure(text []byte) *callFailure {
	fields := strings.SplitN(strings.ToValidUTF8(string(text), "?"), "\x00", 4)
	if len(fields) < 4 {
		return nil
	}
	failure := newCallFailure(failureKind(fields[0]), p.Secrets().RedactExactMatches(fields[1]), p.Secrets().RedactExactMatches(fields[2]))
	failure.errorSite = errorSite(fields[3])
	return failure
}

// currentRecordIndex returns the index of the record that the process is working on, within a request of n records.
func (p *process) currentRecordIndex(n int) int { return max(0, min(int(p.Cursor()), n-1)) }
