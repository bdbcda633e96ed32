// Package joblog writes the standard error of jobs' programs to the store. It buffers the text,
// because each object has a cost, and it limits the size of each job's log.
package joblog

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/output"
	"github.com/millrace/millrace/store/remote"
)

const (
	// maxWaiting is the size at which a job's buffer is flushed, in bytes.
	maxWaiting = 256 << 10
	// maxKept is the size at which a job's log on one worker is truncated, in bytes.
	maxKept = 64 << 20
	// The flush delay is the age of the job's log divided by ageShare, and at least soonest. The
	// delay grows so that long jobs write few objects.
	soonest, ageShare = time.Second, 20
	// maxWriting is the most bytes in flight to the store. Further pages are dropped.
	maxWriting = 16 << 20
	// writeWithin is the timeout of one write, and closeWithin the timeout of Close.
	writeWithin, closeWithin = 30 * time.Second, 2 * time.Second
)

// Writer collects the logs of a worker's jobs. It is safe for concurrent use. A nil Writer discards
// everything.
type Writer struct {
	worker string
	store  store.Store
	log    *slog.Logger

	ctx  context.Context // for all writes
	stop context.CancelFunc

	mu      sync.Mutex
	jobs    map[uint64]*jobLog // nil after Close
	bytes   int                // in flight to the store
	writing sync.WaitGroup
}

// jobLog is the log of one job.
type jobLog struct {
	job     uint64
	lease   *pb.LeaseProof // the latest; it authorizes the writes
	began   time.Time
	kept    int
	waiting *pb.LogPage
	size    int
	due     *time.Timer
}

// New returns a worker's Writer, which writes to a store.
func New(worker string, in store.Store, log *slog.Logger) *Writer {
	w := &Writer{worker: worker, store: in, log: log, jobs: make(map[uint64]*jobLog)}
	w.ctx, w.stop = context.WithCancel(context.Background())
	return w
}

// Append logs text from a batch's program. The text must be whole lines.
func (w *Writer) Append(lease *pb.LeaseProof, stage string, batch uint64, attempt uint32, text []byte) {
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	job := lease.GetRange().GetJob()
	c := w.jobs[job]
	if w.jobs == nil {
		return
	}
	if c == nil {
		c = &jobLog{job: job, began: time.Now(), waiting: &pb.LogPage{}}
		w.jobs[job] = c
	}
	c.lease = lease
	if c.kept > maxKept {
		return
	}
	if c.kept += len(text); c.kept > maxKept {
		text = fmt.Appendf(nil, "millrace: log truncated: the job's programs wrote over %d MiB on this worker\n", maxKept>>20)
	}
	c.add(&pb.LogEntry{Time: timestamppb.Now(), Worker: w.worker, Stage: stage, Batch: batch, Attempt: attempt}, text)
	switch {
	case c.size > maxWaiting:
		w.write(c)
	case c.due == nil:
		c.due = time.AfterFunc(max(soonest, time.Since(c.began)/ageShare), func() {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.write(c)
		})
	}
}

// add buffers text. It extends the last entry if that belongs to the same attempt.
func (c *jobLog) add(e *pb.LogEntry, text []byte) {
	c.size += len(text)
	entries := c.waiting.GetEntries()
	if n := len(entries); n > 0 {
		if last := entries[n-1]; last.GetBatch() == e.GetBatch() && last.GetAttempt() == e.GetAttempt() && last.GetStage() == e.GetStage() {
			last.Text = append(last.Text, text...)
			return
		}
	}
	e.Text = bytes.Clone(text)
	c.waiting.Entries = append(entries, e)
}

// End flushes the log of a job that has ended, and forgets the job.
func (w *Writer) End(job uint64) {
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if c := w.jobs[job]; c != nil {
		w.write(c)
		delete(w.jobs, job)
	}
}

// Close flushes all logs, and waits up to closeWithin for the writes. Later text is discarded.
func (w *Writer) Close() {
	if w == nil {
		return
	}
	w.mu.Lock()
	for _, c := range w.jobs {
		w.write(c)
	}
	w.jobs = nil
	w.mu.Unlock()
	defer time.AfterFunc(closeWithin, w.stop).Stop()
	w.writing.Wait()
}

// write flushes a job's buffer in the background, so that programs don't block. The caller holds
// mu.
func (w *Writer) write(c *jobLog) {
	if c.due != nil {
		c.due.Stop()
		c.due = nil
	}
	if c.size == 0 {
		return
	}
	page, err := proto.Marshal(c.waiting)
	c.waiting, c.size = &pb.LogPage{}, 0
	if err == nil && w.bytes+len(page) > maxWriting {
		err = errors.New("the store is too slow")
	}
	if err != nil { // Marshal fails if a stage's name is not UTF-8
		w.log.Warn("part of a job's log is lost", "job", c.job, "error", err)
		return
	}
	name := output.LogName(c.job, time.Now(), strings.ToLower(rand.Text()[:8]))
	w.bytes += len(page)
	ctx := remote.WithLease(w.ctx, c.lease)
	w.writing.Go(func() {
		defer func() {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.bytes -= len(page)
		}()
		ctx, cancel := context.WithTimeout(ctx, writeWithin)
		defer cancel()
		if err := w.store.Create(ctx, name, bytes.NewReader(page)); err != nil {
			w.log.Warn("part of a job's log is lost", "job", c.job, "error", err)
		}
	})
}
