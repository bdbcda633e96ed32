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
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

const (
	// maxWaiting is the size at which a job's buffer is flushed, in bytes.
	maxWaiting = 256 << 10
	// maxKept is the size at which a job's log on one worker is truncated, in bytes.
	maxKept = 64 << 20
	// The flush delay is the age of the job's log divided by ageShare, and at least soonest. The
	// delay grows so that long jobs write few objects.
	soonest, ageShare = time.Second, 20
	// maxWriting limits how many bytes are being written to the store at once. A log page that would exceed the
	// limit is dropped.
	maxWriting = 16 << 20
	// writeWithin is the timeout of one write, and closeWithin the timeout of Close.
	writeWithin, closeWithin = 30 * time.Second, 2 * time.Second
)

// lostNotice is the line that marks a gap in a job's log.
const lostNotice = "millrace: log incomplete: some output on this worker was lost, because the store failed or was too slow\n"

// Writer collects the logs of a worker's jobs. It is safe for concurrent use. A nil Writer discards
// everything.
type Writer struct {
	worker string
	store  store.Store
	log    *slog.Logger

	ctx  context.Context // the context of all writes to the store
	stop context.CancelFunc

	mu      sync.Mutex
	jobs    map[uint64]*jobLog // nil after Close
	bytes   int                // the number of bytes that are being written to the store
	writing sync.WaitGroup
}

// jobLog is the log of one job.
type jobLog struct {
	job     uint64
	lease   *workpb.LeaseProof // the job's latest lease, which authorizes the writes
	began   time.Time
	kept    int
	waiting *pb.LogPage
	text    strings.Builder // the text of the last entry in the waiting page
	size    int
	lost    *pb.LogEntry // a notice that text was lost, to put at the start of the next page
	due     *time.Timer
	writing sync.WaitGroup // the writes of this job's pages
}

// New returns a worker's Writer, which writes to a store.
func New(worker string, in store.Store, log *slog.Logger) *Writer {
	w := &Writer{worker: worker, store: in, log: log, jobs: make(map[uint64]*jobLog)}
	w.ctx, w.stop = context.WithCancel(context.Background())
	return w
}

// Append logs text from a batch's program. The text must be whole lines.
func (w *Writer) Append(lease *workpb.LeaseProof, stage string, batch uint64, attempt uint32, text []byte) {
	if w != nil {
		w.append(lease, &pb.LogEntry{Worker: w.worker, Stage: stage, Batch: batch, Attempt: attempt}, text)
	}
}

// Relay logs an entry on behalf of another worker. It works only if the store accepts writes without a lease.
func (w *Writer) Relay(job uint64, e *pb.LogEntry) {
	w.append(&workpb.LeaseProof{Range: &pb.Range{Job: job}}, proto.CloneOf(e), []byte(e.GetText()))
}

func (w *Writer) append(lease *workpb.LeaseProof, e *pb.LogEntry, text []byte) {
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
	c.kept += len(text)
	if c.kept > maxKept {
		text = fmt.Appendf(nil, "millrace: log truncated: the job's programs wrote over %d MiB on this worker\n", maxKept>>20)
	}
	e.Time = timestamppb.Now()
	c.add(e, text)
	if c.size > maxWaiting {
		w.write(c)
	} else {
		w.writeSoon(c)
	}
}

// writeSoon schedules a flush, unless one is scheduled. The caller holds mu.
func (w *Writer) writeSoon(c *jobLog) {
	if c.due == nil {
		c.due = time.AfterFunc(max(soonest, time.Since(c.began)/ageShare), func() {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.write(c)
		})
	}
}

// add buffers text. It extends the last entry if that belongs to the same attempt.
func (c *jobLog) add(e *pb.LogEntry, text []byte) {
	if entries := c.waiting.GetEntries(); len(entries) > 0 && sameAttempt(entries[len(entries)-1], e) {
		e = entries[len(entries)-1]
	} else {
		c.waiting.Entries = append(entries, e)
		c.text.Reset()
	}
	text = bytes.ToValidUTF8(text, []byte("\uFFFD"))
	c.size += len(text)
	c.text.Write(text)
	e.Text = c.text.String()
}

func sameAttempt(a, b *pb.LogEntry) bool {
	return a.GetBatch() == b.GetBatch() && a.GetAttempt() == b.GetAttempt() && a.GetStage() == b.GetStage()
}

// End flushes the log of a job that has ended, and forgets the job. It returns a function that waits until each of
// the job's pages is stored or lost.
func (w *Writer) End(job uint64) (wait func()) {
	if w == nil {
		return func() {}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	c := w.jobs[job]
	if c == nil {
		return func() {}
	}
	delete(w.jobs, job)
	w.write(c)
	return c.writing.Wait
}

// Close flushes all logs, and waits up to closeWithin for the writes. Later text is discarded.
func (w *Writer) Close() {
	if w == nil {
		return
	}
	w.mu.Lock()
	for job, c := range w.jobs {
		delete(w.jobs, job) // remove the job first, so that w.lose doesn't schedule another flush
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
	if c.lost != nil {
		c.waiting.Entries = slices.Insert(c.waiting.Entries, 0, c.lost)
	}
	if len(c.waiting.Entries) == 0 {
		return
	}
	page, err := proto.Marshal(c.waiting)
	first := c.waiting.Entries[0]
	hasText := c.size > 0
	c.waiting = &pb.LogPage{}
	c.size = 0
	c.lost = nil
	if err == nil && w.bytes+len(page) > maxWriting {
		err = errors.New("the store is too slow")
	}
	if err != nil { // Marshal fails if a stage's name is not UTF-8
		w.lose(c, first, hasText, err)
		return
	}
	name := output.LogName(c.job, time.Now(), strings.ToLower(rand.Text()[:8]))
	w.bytes += len(page)
	ctx := remote.WithLease(w.ctx, c.lease)
	c.writing.Add(1)
	w.writing.Go(func() {
		defer c.writing.Done()
		ctx, cancel := context.WithTimeout(ctx, writeWithin)
		defer cancel()
		err := w.store.Create(ctx, name, bytes.NewReader(output.Single(page)))
		w.mu.Lock()
		defer w.mu.Unlock()
		w.bytes -= len(page)
		if err != nil {
			w.lose(c, first, hasText, err)
		}
	})
}

// lose handles a log page that could not be stored, by logging a notice about the gap in its place. The notice has
// the time and the batch of the page's first entry. Writing the notice is retried until the job ends, and once
// more after that. If hasText is false, the lost page held only an earlier notice. The caller holds mu.
func (w *Writer) lose(c *jobLog, first *pb.LogEntry, hasText bool, err error) {
	if hasText {
		w.log.Warn("part of a job's log is lost", "job", c.job, "error", err)
	}
	if c.lost == nil {
		c.lost = first
		first.Text = lostNotice
	}
	if w.jobs[c.job] == c {
		w.writeSoon(c)
	} else if hasText {
		w.write(c)
	}
}
