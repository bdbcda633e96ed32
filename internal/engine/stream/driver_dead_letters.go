package stream

import (
	"context"
	"errors"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// This file passes dead letters from the steps and the source to the job. checkpoint_dead_letters.go makes them durable.

// addDeadLetter makes a record a dead letter, unless it already became one before a crash.
func (l *leasedDriver) addDeadLetter(bad *processor.BadRecord) error {
	if l.takeRecoveredDeadLetter(bad) {
		return nil
	}
	if err := l.reportDeadLetter(bad); err != nil {
		return err
	}
	return l.logDeadLetter(bad)
}

// shortenLeaseForDeadLetter shortens the lease after a record was dead-lettered, because users see the dead letter only
// after the next checkpoint.
func (l *leasedDriver) shortenLeaseForDeadLetter(wasReportedAtOnce bool, now time.Time) {
	end := now.Add(maxDeadLetterDelay)
	switch hasLimit := l.job.GetSpec().GetLimits().GetMaxBad() != nil; {
	case l.buffersResults():
		// Ending the lease would write an extra result file. That isn't worth it for a repeated error.
		if !wasReportedAtOnce {
			return
		}
	case hasLimit && l.state == nil:
		// End the lease at once. The next bad record may exceed the limit and fail the job, which would then
		// not show this dead letter.
		end = now
	}
	if end.Before(l.leaseEndsAt) {
		l.leaseEndsAt = end
	}
}

// waitForDeadLetterDrop spends a short lease without applying any input. The next lease says whether there is room for
// dead letters again. The driver keeps running meanwhile, because a new one could not read a pipe again.
func (l *leasedDriver) waitForDeadLetterDrop() (leaseOutcome, error) {
	l.rescaleAndReport(time.Now())
	select {
	case <-time.After(maxDeadLetterDelay):
		return streamContinues, nil
	case <-l.stopRequested:
		return streamEnded, nil
	case <-l.ctx.Done():
		return streamContinues, context.Cause(l.ctx)
	}
}

// reportSourceLosses reports the records that the source has missed or dropped.
func (l *leasedDriver) reportSourceLosses() error {
	lost := l.inputBuffer.TakeLosses()
	if lost.MissedRecords > 0 {
		l.attempt.AddToCounter("missed", lost.MissedRecords)
	}
	for _, n := range lost.Notes {
		l.lossReporter.recordSourceNote(n, time.Now())
	}
	return l.applySkippedInput()
}

// applySkippedInput applies the effects of the skipped input that the stream's positions have passed. It must run before
// these positions are committed.
func (l *leasedDriver) applySkippedInput() error {
	for _, piece := range l.inputBuffer.TakeSkipped(l.Positions) {
		l.Producers = mergeChangedEntries(l.Producers, piece.Producers)
		if piece.Note != nil {
			l.attempt.EmitNote(piece.Note)
		}
		if bad := piece.DeadLetter; bad != nil {
			l.attempt.ReportRead(1, int64(len(bad.Record)))
			if err := l.attempt.SkipBadRecord(bad); err != nil {
				return err
			}
		}
	}
	return nil
}

// errFailurePostponed ends a lease with a checkpoint; see failAfterCheckpoint.
var errFailurePostponed = errors.New("the stream fails after its next checkpoint")

// failAfterCheckpoint returns the error of fail, for a failure that leaves the state consistent with the positions. A
// failed lease delivers no dead letters, and the job may end with it. So if the lease has any, it ends with a checkpoint
// instead, and the next lease calls fail.
func (l *leasedDriver) failAfterCheckpoint(fail func(*leasedDriver) error) error {
	if l.deadLetterCount.Load() == 0 && !l.isCheckpointing {
		return fail(l)
	}
	l.postponedFailure = fail
	return errFailurePostponed
}
