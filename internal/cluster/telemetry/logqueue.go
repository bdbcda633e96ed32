package telemetry

import (
	"context"
	"io"
	"log/slog"
	"sync"
	"time"
)

const (
	// AuditMessage is the log message that marks a line as part of the audit log.
	AuditMessage = "audit"

	// maxQueuedBytes limits the total size of the lines that wait to be written. Audit lines have the higher limit
	// maxQueuedAuditBytes, so that other lines can't crowd them out.
	maxQueuedBytes, maxQueuedAuditBytes = 4 << 20, 32 << 20
	// maxJoinedBytes limits a write that consists of several lines. It is PIPE_BUF on Linux, up to which a pipe never
	// mixes a write with those of other processes.
	maxJoinedBytes = 4 << 10
	// flushStallTimeout is how long Close waits for a blocked writer to accept the next line.
	flushStallTimeout = 2 * time.Second
)

// LogQueue prevents a blocked log writer from blocking the process. It formats lines at once, and writes them in
// order from its own goroutine. When the queue is full, it drops new lines, counts them, and logs that count when
// the writer works again.
type LogQueue struct {
	output         io.Writer
	handler        queueHandler
	unqueuedLogger *slog.Logger  // bypasses the queue; used only by writeLoop
	lineWritten    chan struct{} // signaled after each write, and closed after the last line

	mu                   sync.Mutex
	stateChanged         sync.Cond
	queuedLines          [][]byte
	queuedBytes          int
	closed               bool
	droppedLines         lineCount // since the start
	reportedDroppedLines lineCount // how many of the dropped lines have been reported in the log
}

// lineCount is a number of log lines, and how many of them are audit lines.
type lineCount struct{ total, audit int64 }

// NewLogQueue starts a queue for a writer. The function newHandler must return a handler that writes each line in one
// call, as slog's handlers do. The caller must Close the queue.
func NewLogQueue(output io.Writer, newHandler func(io.Writer) slog.Handler) *LogQueue {
	q := &LogQueue{output: output, unqueuedLogger: slog.New(newHandler(output)), lineWritten: make(chan struct{}, 1)}
	q.stateChanged.L = &q.mu
	q.handler = queueHandler{
		Handler:      newHandler(queueWriter{queue: q}),
		auditHandler: newHandler(queueWriter{queue: q, isAudit: true}),
		queue:        q,
	}
	go q.writeLoop()
	return q
}

// Logger returns a logger that never blocks.
func (q *LogQueue) Logger() *slog.Logger { return slog.New(q.handler) }

// TeeLogger is like Logger, but also passes each line to another handler, which must not block.
func (q *LogQueue) TeeLogger(other slog.Handler) *slog.Logger {
	return slog.New(queueHandler{
		Handler:      slog.NewMultiHandler(q.handler.Handler, other),
		auditHandler: slog.NewMultiHandler(q.handler.auditHandler, other),
		queue:        q,
	})
}

// Close writes the queued lines, unless the writer is blocked. Later lines are lost.
func (q *LogQueue) Close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	q.stateChanged.Signal()

	for {
		select {
		case _, isWriting := <-q.lineWritten:
			if !isWriting {
				return
			}
		case <-time.After(flushStallTimeout):
			return
		}
	}
}

// writeLoop writes the queued lines until the queue is closed and empty.
func (q *LogQueue) writeLoop() {
	defer close(q.lineWritten)
	for {
		lines, dropped := q.dequeueLines()
		if dropped.total > 0 {
			q.unqueuedLogger.Error("log lines were dropped, because the log's reader was too slow",
				"lines", dropped.total, "audit_lines", dropped.audit)
		}
		if lines == nil {
			return
		}

		q.output.Write(lines) //nolint:errcheck // only the log could report it
		select {
		case q.lineWritten <- struct{}{}:
		default:
		}
	}
}

// dequeueLines waits for a line, and joins it with the following lines that are already queued and fit. It returns nil
// after the last line. It also returns how many lines were dropped since its last call.
func (q *LogQueue) dequeueLines() (lines []byte, dropped lineCount) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.queuedLines) == 0 && !q.closed {
		q.stateChanged.Wait()
	}

	dropped.total = q.droppedLines.total - q.reportedDroppedLines.total
	dropped.audit = q.droppedLines.audit - q.reportedDroppedLines.audit
	q.reportedDroppedLines = q.droppedLines

	for len(q.queuedLines) > 0 && (lines == nil || len(lines)+len(q.queuedLines[0]) <= maxJoinedBytes) {
		lines = append(lines, q.queuedLines[0]...)
		q.queuedLines[0] = nil
		q.queuedLines = q.queuedLines[1:]
	}
	q.queuedBytes -= len(lines)
	return lines, dropped
}

// QueueFromLogger returns the queue to which a logger writes, or nil.
func QueueFromLogger(log *slog.Logger) *LogQueue {
	h, _ := log.Handler().(queueHandler)
	return h.queue
}

// DroppedLineCount returns how many lines the queue has dropped.
func (q *LogQueue) DroppedLineCount() int64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.droppedLines.total
}

// queueWriter adds either audit lines or other lines to a queue.
type queueWriter struct {
	queue   *LogQueue
	isAudit bool
}

// Write queues a line, or drops it.
func (w queueWriter) Write(line []byte) (int, error) {
	q := w.queue
	q.mu.Lock()
	defer q.mu.Unlock()

	limit := maxQueuedBytes
	if w.isAudit {
		limit = maxQueuedAuditBytes
	}
	if q.queuedBytes >= limit {
		q.droppedLines.total++
		if w.isAudit {
			q.droppedLines.audit++
		}
		return len(line), nil
	}

	q.queuedLines = append(q.queuedLines, append([]byte{}, line...)) // a copy, because the handler reuses its buffer
	q.queuedBytes += len(line)
	q.stateChanged.Signal()
	return len(line), nil
}

// queueHandler passes audit lines to one handler, and other lines to the embedded one.
type queueHandler struct {
	slog.Handler
	auditHandler slog.Handler
	queue        *LogQueue
}

func (h queueHandler) Handle(ctx context.Context, r slog.Record) error {
	if r.Message == AuditMessage {
		return h.auditHandler.Handle(ctx, r)
	}
	return h.Handler.Handle(ctx, r)
}

func (h queueHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return queueHandler{Handler: h.Handler.WithAttrs(attrs), auditHandler: h.auditHandler.WithAttrs(attrs), queue: h.queue}
}

func (h queueHandler) WithGroup(name string) slog.Handler {
	return queueHandler{Handler: h.Handler.WithGroup(name), auditHandler: h.auditHandler.WithGroup(name), queue: h.queue}
}
