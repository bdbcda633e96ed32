package stream

import (
	"cmp"
	"context"
	"errors"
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

// Writing a large state takes long enough to delay results. So the driver takes a snapshot of the state, writes it in
// the background, and keeps processing records until the write has finished. These records come after the checkpoint,
// and belong to the next lease. Their results are committed at once, but their counts and dead letters are postponed,
// because a replay from the checkpoint would report them a second time.

// stateSnapshotWriter is a function that writes a snapshot of the state. It must be called exactly once, before the
// state is closed. It may run in another goroutine while the state changes.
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

// snapshotRows returns the state's rows as of now, those of pending groups first. Call release after reading them.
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
		pending := frozen.streamQuery(ctx, s.pendingJoinClause(joinPendingGroups))
		written := frozen.streamQuery(ctx, s.pendingJoinClause(joinWrittenGroups))
		return []processor.Records{pending, written}, release, err
	}
	return []processor.Records{frozen.scanAllRows(ctx)}, release, err
}

func writeArrowStream(to io.Writer, parts []processor.Records) error {
	w := ipc.NewWriter(to)
	for _, part := range parts {
		for batch, err := range part {
			if err != nil {
				return err
			}
			if err := w.Write(batch); err != nil {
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
	isFollowingInput := l.replayTarget == nil && !l.isPreparingTakeover() && !l.isDryRun
	mustWait := l.buffersResults() || l.hasSchemaChanged || l.postponedFailure != nil || l.mustCheckpointBeforeInput()
	return isFollowingInput && !mustWait && l.state.rowAndKeyCount() >= largeStateRows
}

// writeAsyncCheckpoint writes a checkpoint in the background, and processes new records meanwhile. After a crash, a
// new driver replays these records, as it does for all records between a checkpoint and the sink's committed offsets.
func (l *leasedDriver) writeAsyncCheckpoint(to io.Writer) (err error) {
	// The offsets will pass the dead letters so far before this checkpoint is accepted.
	if err := l.writeDeadLetterLog(l.ctx); err != nil {
		return err
	}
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

	// Meanwhile, run a reduced version of followInput.
	l.isCheckpointing = true
	l.postponeReports()
	for {
		if err := l.applyDueEpoch(); err != nil && !errors.Is(err, errFailurePostponed) {
			return err
		}
		if isWritten := len(written) > 0; isWritten || l.postponedFailure != nil {
			return nil
		}

		bufferedBytes, _, inputEnded, sourceErr := l.inputBuffer.PendingInput()
		isCaughtUp := l.pool.queue.Len() == 0 && bufferedBytes == 0
		if sourceErr != nil || l.isStopRequested() || (isCaughtUp && inputEnded) {
			return nil // the next lease handles these cases
		}

		if isCaughtUp {
			if err := l.runIdleTasks(); err != nil {
				return err
			}
		}
		now := time.Now()
		nextBundleAt := l.enqueueDueBundles(now)
		if err := l.waitForWork(now, nextBundleAt, l.nextEpochAt()); err != nil {
			return err
		}
	}
}

// postponedReports holds the counts and bad records for input that a lease processed while its checkpoint was being
// written. That input is not part of the checkpoint, so the driver's next lease reports them. After a crash, the
// new driver finds them again in its replay and in the log of dead letters.
type postponedReports struct {
	lock                    sync.Mutex
	recordCount, inputBytes int64
	reports                 bundleResult
	deadLetters             []*processor.BadRecord // already in the log
}

// postponeReports redirects the attempt's reports into l.postponedReports for the rest of the lease.
func (l *leasedDriver) postponeReports() {
	p := &postponedReports{reports: bundleResult{userCounters: map[string]int64{}}}
	l.postponedReports = p
	l.attempt = new(*l.attempt)

	// ReportRead needs no lock, because no step calls it.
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
	reportNow := l.reportDeadLetter
	l.reportDeadLetter = func(bad *processor.BadRecord) error {
		if !l.attempt.MaySkipBadRecords && !bad.IsLate {
			return reportNow(bad) // fails the lease
		}
		p.lock.Lock()
		defer p.lock.Unlock()
		p.deadLetters = append(p.deadLetters, bad)
		return nil
	}
}

// sendPostponedReports reports what the previous lease has postponed, if anything.
func (l *leasedDriver) sendPostponedReports() error {
	p := l.postponedReports
	l.postponedReports = nil
	if p == nil {
		return nil
	}
	l.attempt.ReportRead(p.recordCount, p.inputBytes)
	for _, bad := range p.deadLetters {
		if err := l.reportDeadLetter(bad); err != nil {
			return err
		}
		if bad.IsLate {
			l.shortenLeaseForDeadLetter(false, time.Now())
		}
	}
	return l.reportBundleResult(&p.reports)
}
