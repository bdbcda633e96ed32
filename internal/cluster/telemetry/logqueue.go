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
	// maxAuditBytes, so that other lines can't crowd them out.
	maxQueuedBytes, maxAuditBytes = 4 << 20, 32 << 20
	// flushPatience is how long Close waits for a blocked writer to accept the next line.
	flushPatience = 2 * time.Second
)

// LogQueue prevents a blocked log writer from blocking the process. It formats lines at once, and writes them in
// order from its own goroutine. When the queue is full, it drops new lines, counts them, and logs that count when
// the writer works again.
type LogQueue struct {
	to      io.Writer
	handler queueHandler
	notices *slog.Logger  // bypasses the queue; used only by run
	written chan struct{} // signaled after each written line, and closed after the last line

	mu       sync.Mutex
	changed  sync.Cond
	lines    [][]byte
	bytes    int
	closed   bool
	dropped  lineCount // since the start
	reported lineCount // how many of the dropped lines have been reported in the log
}

// lineCount is a number of log lines, and how many of them are audit lines.
type lineCount struct{ all, audit int64 }

// NewLogQueue starts a queue for a writer. The function format must return a handler that writes each line in one
// call, as slog's handlers do. The caller must Close the queue.
func NewLogQueue(to io.Writer, format func(io.Writer) slog.Handler) *LogQueue {
	q := &LogQueue{to: to, notices: slog.New(format(to)), written: make(chan struct{}, 1)}
	q.changed.L = &q.mu
	q.handler = queueHandler{format(queueWriter{q, false}), format(queueWriter{q, true}), q}
	go q.run()
	return q
}

// Logger returns a logger that never blocks.
func (q *LogQueue) Logger() *slog.Logger { return slog.New(q.handler) }

// LoggerWith is like Logger, but also passes each line to another handler, which must not block.
func (q *LogQueue) LoggerWith(other slog.Handler) *slog.Logger {
	return slog.New(queueHandler{slog.NewMultiHandler(q.handler.Handler, other), slog.NewMultiHandler(q.handler.audit, other), q})
}

// Close writes the queued lines, unless the writer is blocked. Later lines are lost.
func (q *LogQueue) Close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	q.changed.Signal()
	for more := true; more; {
		select {
		case _, more = <-q.written:
		case <-time.After(flushPatience):
			return
		}
	}
}

func (q *LogQueue) run() {
	defer close(q.written)
	for {
		line, dropped := q.next()
		if dropped.all > 0 {
			q.notices.Error("log lines were dropped, because the log's reader was too slow", "lines", dropped.all, "audit_lines", dropped.audit)
		}
		if line == nil {
			return
		}
		q.to.Write(line) //nolint:errcheck // only the log could report it
		select {
		case q.written <- struct{}{}:
		default:
		}
	}
}

// next waits for a line, and returns nil after the last one. It also returns how many lines were
// dropped since its last call.
func (q *LogQueue) next() (line []byte, dropped lineCount) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.lines) == 0 && !q.closed {
		q.changed.Wait()
	}
	dropped = lineCount{q.dropped.all - q.reported.all, q.dropped.audit - q.reported.audit}
	q.reported = q.dropped
	if len(q.lines) > 0 {
		line = q.lines[0]
		q.lines[0] = nil
		q.lines = q.lines[1:]
		q.bytes -= len(line)
	}
	return line, dropped
}

// QueueOf returns the queue to which a logger writes, or nil.
func QueueOf(log *slog.Logger) *LogQueue {
	h, _ := log.Handler().(queueHandler)
	return h.queue
}

// Dropped returns how many lines the queue has dropped.
func (q *LogQueue) Dropped() int64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.dropped.all
}

// queueWriter adds either audit lines or other lines to a queue.
type queueWriter struct {
	queue *LogQueue
	audit bool
}

// Write queues a line, or drops it.
func (w queueWriter) Write(line []byte) (int, error) {
	q := w.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	switch {
	case q.bytes < maxQueuedBytes, w.audit && q.bytes < maxAuditBytes:
		q.lines = append(q.lines, append([]byte{}, line...))
		q.bytes += len(line)
		q.changed.Signal()
	case w.audit:
		q.dropped.audit++
		fallthrough
	default:
		q.dropped.all++
	}
	return len(line), nil
}

// queueHandler passes audit lines to one handler, and other lines to the embedded one.
type queueHandler struct {
	slog.Handler
	audit slog.Handler
	queue *LogQueue
}

func (h queueHandler) Handle(ctx context.Context, r slog.Record) error {
	if r.Message == AuditMessage {
		return h.audit.Handle(ctx, r)
	}
	return h.Handler.Handle(ctx, r)
}

func (h queueHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return queueHandler{h.Handler.WithAttrs(attrs), h.audit.WithAttrs(attrs), h.queue}
}

func (h queueHandler) WithGroup(name string) slog.Handler {
	return queueHandler{h.Handler.WithGroup(name), h.audit.WithGroup(name), h.queue}
}
