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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// A job's text passes through these steps:
//
//  1. Append adds the text to the job's buffered page.
//  2. When the page is large enough, its timer fires or the job ends, startFlush writes the page in the background,
//     as one object.
//  3. If the store fails or is too slow, the page is dropped, because a program must never wait for its log.
//     recordLostPage then marks the gap with a notice at the start of the next page.

const (
	// flushThresholdBytes is the size at which a job's buffer is flushed, in bytes.
	flushThresholdBytes = 256 << 10
	// maxJobLogBytes is the size at which a job's log on one worker is truncated, in bytes.
	maxJobLogBytes = 64 << 20
	// The flush delay is the age of the job's log divided by flushDelayAgeDivisor, and at least minFlushDelay. The
	// delay grows so that long jobs write few objects.
	minFlushDelay        = time.Second
	flushDelayAgeDivisor = 20
	// maxInFlightBytes limits how many bytes are being written to the store at once. A log page that would exceed the
	// limit is dropped.
	maxInFlightBytes = 16 << 20
	writeTimeout     = 30 * time.Second // for one page
	closeTimeout     = 2 * time.Second  // for all the writes that Close waits for
)

// lostOutputNotice is the line that marks a gap in a job's log.
const lostOutputNotice = "millrace: log incomplete: some output on this worker was lost, because the store failed or was too slow\n"

// Writer collects the logs of a worker's jobs. It is safe for concurrent use. A nil Writer discards
// everything.
type Writer struct {
	workerName string
	store      store.Store
	logger     *slog.Logger

	writeCtx     context.Context // the context of all writes to the store
	cancelWrites context.CancelFunc

	mu             sync.Mutex
	logsByJobID    map[uint64]*jobLog // nil after Close
	inFlightBytes  int                // the number of bytes that are being written to the store
	inFlightWrites sync.WaitGroup
}

type jobLog struct {
	jobID                 uint64
	authorizingLease      *workpb.LeaseProof // the job's latest lease, which authorizes the writes
	startedAt             time.Time
	totalBytes            int
	bufferedPage          *pb.LogPage
	lastEntryText         strings.Builder // the text of the last entry in bufferedPage
	bufferedBytes         int
	pendingLostTextNotice *pb.LogEntry // a notice that text was lost, to put at the start of the next page
	flushTimer            *time.Timer
	inFlightWrites        sync.WaitGroup // the writes of this job's pages
}

// New returns a worker's Writer, which writes to a store.
func New(worker string, logStore store.Store, log *slog.Logger) *Writer {
	w := &Writer{workerName: worker, store: logStore, logger: log, logsByJobID: make(map[uint64]*jobLog)}
	w.writeCtx, w.cancelWrites = context.WithCancel(context.Background())
	return w
}

// Append logs text from a batch's program. The text must be whole lines. item is empty unless the text comes from an
// invocation for a single item.
func (w *Writer) Append(lease *workpb.LeaseProof, stage string, batch uint64, attempt uint32, item string, text []byte) {
	if w != nil {
		w.appendEntry(lease, &pb.LogEntry{Worker: w.workerName, Stage: stage, Batch: batch, Attempt: attempt, Item: item}, text)
	}
}

// AppendForOtherWorker logs an entry on behalf of another worker. It works only if the store accepts writes without a
// lease.
func (w *Writer) AppendForOtherWorker(job uint64, e *pb.LogEntry) {
	w.appendEntry(&workpb.LeaseProof{Range: &pb.Range{Job: job}}, proto.CloneOf(e), []byte(e.GetText()))
}

// appendEntry buffers text under the worker, stage, batch, attempt and item that e specifies. It takes ownership
// of e.
func (w *Writer) appendEntry(lease *workpb.LeaseProof, e *pb.LogEntry, text []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.logsByJobID == nil { // the writer is closed
		return
	}

	job := lease.GetRange().GetJob()
	l := w.logsByJobID[job]
	if l == nil {
		l = &jobLog{jobID: job, startedAt: time.Now(), bufferedPage: &pb.LogPage{}}
		w.logsByJobID[job] = l
	}
	l.authorizingLease = lease

	// The text that exceeds the limit is replaced with a notice, and all later text is discarded.
	if l.totalBytes > maxJobLogBytes {
		return
	}
	l.totalBytes += len(e.Item) + len(text)
	if l.totalBytes > maxJobLogBytes {
		e.Item = ""
		text = fmt.Appendf(nil, "millrace: log truncated: the job's programs wrote over %d MiB on this worker\n", maxJobLogBytes>>20)
	}

	e.Time = timestamppb.Now()
	l.bufferText(e, text)
	if l.bufferedBytes > flushThresholdBytes {
		w.startFlush(l)
	} else {
		w.scheduleFlush(l)
	}
}

// scheduleFlush schedules a flush, unless one is scheduled. The caller holds mu.
func (w *Writer) scheduleFlush(l *jobLog) {
	if l.flushTimer != nil {
		return
	}
	delay := max(minFlushDelay, time.Since(l.startedAt)/flushDelayAgeDivisor)
	l.flushTimer = time.AfterFunc(delay, func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.startFlush(l)
	})
}

// bufferText buffers text. It extends the last entry if that belongs to the same attempt and item.
func (l *jobLog) bufferText(e *pb.LogEntry, text []byte) {
	if entries := l.bufferedPage.GetEntries(); len(entries) > 0 && sameAttemptAndItem(entries[len(entries)-1], e) {
		e = entries[len(entries)-1]
	} else {
		l.bufferedPage.Entries = append(entries, e)
		l.lastEntryText.Reset()
		l.bufferedBytes += proto.Size(e) // if each item prints one short line, this is most of the page
	}

	text = bytes.ToValidUTF8(text, []byte("\uFFFD"))
	l.bufferedBytes += len(text)
	l.lastEntryText.Write(text)
	e.Text = l.lastEntryText.String()
}

func sameAttemptAndItem(a, b *pb.LogEntry) bool {
	return a.GetBatch() == b.GetBatch() && a.GetAttempt() == b.GetAttempt() && a.GetStage() == b.GetStage() && a.GetItem() == b.GetItem()
}

// EndJob flushes the log of a job that has ended, and forgets the job. It returns a function that waits until each of
// the job's pages is stored or lost.
func (w *Writer) EndJob(job uint64) (wait func()) {
	if w == nil {
		return func() {}
	}
	w.mu.Lock()
	defer w.mu.Unlock()

	l := w.logsByJobID[job]
	if l == nil {
		return func() {}
	}
	delete(w.logsByJobID, job)
	w.startFlush(l)
	return l.inFlightWrites.Wait
}

// Close flushes all logs, and waits up to closeTimeout for the writes. Later text is discarded.
func (w *Writer) Close() {
	if w == nil {
		return
	}
	w.mu.Lock()
	for job, l := range w.logsByJobID {
		delete(w.logsByJobID, job) // remove the job first, so that recordLostPage doesn't schedule another flush
		w.startFlush(l)
	}
	w.logsByJobID = nil
	w.mu.Unlock()

	timeout := time.AfterFunc(closeTimeout, w.cancelWrites)
	defer timeout.Stop()
	w.inFlightWrites.Wait()
}

// startFlush flushes a job's buffer in the background, so that programs don't block. The caller holds
// mu.
func (w *Writer) startFlush(l *jobLog) {
	if l.flushTimer != nil {
		l.flushTimer.Stop()
		l.flushTimer = nil
	}
	if l.pendingLostTextNotice != nil {
		l.bufferedPage.Entries = slices.Insert(l.bufferedPage.Entries, 0, l.pendingLostTextNotice)
	}
	if len(l.bufferedPage.Entries) == 0 {
		return
	}

	page, err := proto.Marshal(l.bufferedPage)
	first := l.bufferedPage.Entries[0]
	hasText := l.bufferedBytes > 0
	l.bufferedPage = &pb.LogPage{}
	l.bufferedBytes = 0
	l.pendingLostTextNotice = nil
	if err != nil { // Marshal fails if a stage's name is not UTF-8
		w.recordLostPage(l, first, hasText, err)
		return
	}
	if w.inFlightBytes+len(page) > maxInFlightBytes {
		w.recordLostPage(l, first, hasText, errors.New("the store is too slow"))
		return
	}

	uniqueSuffix := strings.ToLower(rand.Text()[:8])
	name := jobdata.ProgramLogName(l.jobID, time.Now(), uniqueSuffix)
	w.inFlightBytes += len(page)
	ctx := remote.WithLease(w.writeCtx, l.authorizingLease)
	l.inFlightWrites.Add(1)
	w.inFlightWrites.Go(func() {
		defer l.inFlightWrites.Done()
		ctx, cancel := context.WithTimeout(ctx, writeTimeout)
		defer cancel()
		err := w.store.Create(ctx, name, bytes.NewReader(jobdata.EncodeSingleFrame(page)))

		w.mu.Lock()
		defer w.mu.Unlock()
		w.inFlightBytes -= len(page)
		if err != nil {
			w.recordLostPage(l, first, hasText, err)
		}
	})
}

// recordLostPage handles a log page that could not be stored, by logging a notice about the gap in its place. The
// notice has the time and the batch of the page's first entry. Writing the notice is retried until the job ends, and
// once more after that. If hasText is false, the lost page held only an earlier notice. The caller holds mu.
func (w *Writer) recordLostPage(l *jobLog, first *pb.LogEntry, hasText bool, err error) {
	if hasText {
		w.logger.Warn("part of a job's log is lost", "job", l.jobID, "error", err)
	}
	if l.pendingLostTextNotice == nil {
		l.pendingLostTextNotice = first
		first.Item = ""
		first.Text = lostOutputNotice
	}

	if w.logsByJobID[l.jobID] == l { // the job is still running
		w.scheduleFlush(l)
	} else if hasText {
		w.startFlush(l)
	}
}
