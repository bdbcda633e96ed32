package stream

import (
	"cmp"
	"context"
	"io"
	"sync"
	"time"

	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/stream/groupstate"
)

// stateSnapshotWriter is a function that writes a snapshot of the state. It must be called exactly once, before the state is
// closed. It may run in another goroutine while the state changes.
type stateSnapshotWriter func(to io.Writer) error

// snapshot takes a snapshot of the state without copying it. The snapshot has the keys of DISTINCT, if any, and then
// the rows as an Arrow stream. The rows of pending groups come first, in batches of their own.
func (s *queryState) snapshot(ctx context.Context) (stateSnapshotWriter, error) {
	writeDistinctKeys := func(io.Writer) error { return nil }
	if s.distinctKeys != nil {
		writeDistinctKeys = s.distinctKeys.Snapshot()
	}
	parts, release, err := s.snapshotRows(ctx)
	return func(to io.Writer) error {
		defer release()
		if err := writeDistinctKeys(to); err != nil {
			return err
		}
		return writeArrowStream(to, parts)
	}, err
}

func (s *queryState) snapshotRows(ctx context.Context) (parts []processor.Records, release func(), _ error) {
	if s.groupIndex != nil {
		if !s.hasPendingGroups {
			s.groupIndex.MarkAllWritten()
		}
		return []processor.Records{s.groupIndex.SnapshotPending(groupstate.NoWindow), s.groupIndex.SnapshotWritten()}, func() {}, nil
	}
	db, release, err := s.db.Snapshot(ctx, "kept")
	frozen := &queryState{db: db}
	if s.hasPendingGroups {
		return []processor.Records{frozen.streamQuery(ctx, s.pendingJoinClause(joinPendingGroups)), frozen.streamQuery(ctx, s.pendingJoinClause(joinWrittenGroups))}, release, err
	}
	return []processor.Records{frozen.scanAllRows(ctx)}, release, err
}

func writeArrowStream(to io.Writer, parts []processor.Records) error {
	w := ipc.NewWriter(to)
	for _, part := range parts {
		for batch, err := range part {
			if err == nil {
				err = w.Write(batch)
			}
			if err != nil {
				return err
			}
		}
	}
	return w.Close()
}

// rowAndKeyCount counts the rows and keys of a state, which may be nil.
func (s *queryState) rowAndKeyCount() int64 {
	switch {
	case s == nil:
		return 0
	case s.distinctKeys == nil:
		return s.rowCount
	}
	return s.rowCount + s.distinctKeys.Size().Rows
}

// needsAsyncCheckpoint reports whether the state is so large that writing a checkpoint would delay the results. The
// checkpoint is then written in the background, while the stream continues.
func (l *leasedDriver) needsAsyncCheckpoint() bool {
	live := l.replayTarget == nil && !l.isPreparingTakeover() && !l.isDryRun
	mustWait := l.buffersResults() || l.mustCheckpointBeforeInput()
	return live && !mustWait && l.state.rowAndKeyCount() >= largeStateRows
}

// writeAsyncCheckpoint writes a checkpoint in the background, and processes new records meanwhile. After a crash, a
// new driver replays these records, as it does for all records between a checkpoint and the sink's committed offsets.
func (l *leasedDriver) writeAsyncCheckpoint(to io.Writer) (err error) {
	write, err := l.beginCheckpoint(l.ctx, to)
	if err != nil {
		return err
	}
	written := make(chan error, 1)
	finish := l.attempt.FinishOutput
	go func() {
		written <- chain.CatchPanic(func() error {
			if err := write(to); err != nil || finish == nil {
				return err
			}
			return finish()
		})
		l.pool.postEvent(func() {}) // wakes the driver from its wait
	}()
	defer func() { err = cmp.Or(err, <-written) }()
	l.isCheckpointing = true
	l.postponeReports()
	for {
		if err := l.applyDueEpoch(); err != nil || len(written) > 0 {
			return err
		}
		size, _, ended, failure := l.inputBuffer.PendingInput()
		switch empty := l.pool.queue.Len() == 0 && size == 0; {
		case failure != nil, l.isStopRequested(), empty && ended: // stop following; the next lease handles the failure, the halt or the end
			return nil
		case empty:
			if err := l.runIdleTasks(); err != nil {
				return err
			}
		}
		now := time.Now()
		if err := l.waitForWork(now, l.enqueueDueBundles(now), l.nextEpochAt()); err != nil {
			return err
		}
	}
}

// postponedReports holds the counts and bad records for input that a lease processed while its checkpoint was being
// written. That input is not part of the checkpoint, so the driver's next lease reports them. After a crash, the
// new driver finds them again in its replay.
type postponedReports struct {
	lock                    sync.Mutex
	recordCount, inputBytes int64
	reports                 bundleResult
}

func (l *leasedDriver) postponeReports() {
	p := &postponedReports{reports: bundleResult{userCounters: map[string]int64{}}}
	l.postponedReports = p
	l.attempt = new(*l.attempt)
	// Read needs no lock, because no step calls it.
	l.attempt.ReportRead = func(records, bytes int64) {
		p.recordCount += records
		p.inputBytes += bytes
	}
	l.attempt.AddToCounter = func(name string, delta int64) {
		p.lock.Lock()
		defer p.lock.Unlock()
		p.reports.userCounters[name] += delta
	}
	l.attempt.EmitNote = func(n *pb.Note) {
		p.lock.Lock()
		defer p.lock.Unlock()
		p.reports.notes = note.MergeAttemptNotes(p.reports.notes, n)
	}
	if l.attempt.MaySkipBadRecords {
		l.attempt.SkipBadRecord = func(bad *processor.BadRecord) error {
			p.lock.Lock()
			defer p.lock.Unlock()
			p.reports.badRecords = append(p.reports.badRecords, bad)
			return nil
		}
	}
}

func (l *leasedDriver) sendPostponedReports() error {
	p := l.postponedReports
	l.postponedReports = nil
	if p == nil {
		return nil
	}
	l.attempt.ReportRead(p.recordCount, p.inputBytes)
	return l.reportBundleResult(&p.reports)
}
