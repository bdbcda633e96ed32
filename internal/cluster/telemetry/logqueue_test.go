package telemetry

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
)

// blockedWriter blocks every write until its channel unblock is closed.
type blockedWriter struct {
	unblock chan struct{}
	bytes.Buffer
}

func (w *blockedWriter) Write(p []byte) (int, error) {
	<-w.unblock
	return w.Buffer.Write(p)
}

func newTextHandler(w io.Writer) slog.Handler { return slog.NewTextHandler(w, nil) }

func TestLogQueue_DropsAndCountsLinesWhileWriterBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &blockedWriter{unblock: make(chan struct{})}
		q := NewLogQueue(w, newTextHandler)
		log, padding := q.Logger().With("part", "test"), strings.Repeat("x", 1<<20)
		const lines, auditLines = 10, 40
		log.Info("first")
		synctest.Wait()
		for range lines {
			log.Info("noise", "padding", padding)
		}
		for i := range auditLines {
			log.Info(AuditMessage, "number", i, "padding", padding)
		}
		close(w.unblock)
		q.Close()

		text := strings.ReplaceAll(w.String(), padding, "")
		noise, audit := strings.Count(text, "msg=noise part=test"), strings.Count(text, "msg=audit part=test")
		if noise == lines || audit == auditLines || !strings.Contains(text, "number=20") {
			t.Errorf("got %d lines and %d audit lines, want some of both dropped, and the audit lines last", noise, audit)
		}
		dropped := lines + auditLines - noise - audit
		if want := fmt.Sprintf("lines=%d audit_lines=%d\n", dropped, auditLines-audit); !strings.Contains(text, want) {
			t.Errorf("the log lacks %q:\n%s", want, text)
		}
		if got := QueueFromLogger(log).DroppedLineCount(); got != int64(dropped) {
			t.Errorf("the queue counts %d dropped lines, want %d", got, dropped)
		}
	})
}

func TestLogQueue_CloseDoesNotWaitForBlockedWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &blockedWriter{unblock: make(chan struct{})}
		defer close(w.unblock)
		q := NewLogQueue(w, newTextHandler)
		q.Logger().Info("stuck")
		q.Close()
	})
}

// writeRecorder records each write separately.
type writeRecorder struct {
	unblock chan struct{}
	writes  []string
}

func (w *writeRecorder) Write(p []byte) (int, error) {
	<-w.unblock
	w.writes = append(w.writes, string(p))
	return len(p), nil
}

func TestLogQueue_JoinsWaitingLinesIntoAtomicWrites(t *testing.T) {
	const lines = 1_000
	w := &writeRecorder{unblock: make(chan struct{})}
	q := NewLogQueue(w, newTextHandler)
	for i := range lines {
		q.Logger().Info("line", "number", i)
	}
	close(w.unblock)
	q.Close()

	if len(w.writes) > lines/10 {
		t.Errorf("%d lines took %d writes", lines, len(w.writes))
	}
	next := 0
	for _, written := range w.writes {
		if len(written) > 4_096 {
			t.Fatalf("a write has %d bytes, so a pipe may mix it with another process's lines", len(written))
		}
		for line := range strings.Lines(written) {
			if !strings.HasSuffix(line, fmt.Sprintf(" number=%d\n", next)) {
				t.Fatalf("got %q, want line %d", line, next)
			}
			next++
		}
	}
	if next != lines {
		t.Errorf("got %d lines, want %d", next, lines)
	}
}
