package sources

import (
	"cmp"
	"context"
	"slices"
)

// readRoundRobin reads the files one after another, in rounds. In each round, every file has one turn, which ends at
// the size that the file had when the turn began, so that a busy file cannot starve the others.
//
// A turn can take hours, so readRoundRobin returns after each chunk of an unfinished turn, which lets the caller keep
// listing the files. A file that appears during a round waits for the next round. This matters if a log is rotated
// during or after its turn, because its remaining records must precede those of its successor.
func (t *tailer) readRoundRobin(ctx context.Context) (grown bool, _ error) {
	if len(t.roundRobinQueue) == 0 {
		t.roundRobinQueue = slices.Clone(t.trackedFiles)
	}

	for ; len(t.roundRobinQueue) > 0; t.roundRobinQueue = t.roundRobinQueue[1:] {
		f := t.roundRobinQueue[0]
		if f.isUntracked {
			continue
		}
		more, err := t.advanceFile(ctx, f)
		if err != nil {
			return false, err
		}
		grown = grown || more

		// The first read of a turn determines where the turn ends.
		f.turnEndOffset = cmp.Or(f.turnEndOffset, f.sizeAtLastRead)
		if t.shouldKeepTurn(f, more) {
			return grown, t.openWaitingFiles()
		}
		f.turnEndOffset = 0
	}
	return grown, nil
}

// shouldKeepTurn reports whether a file's turn continues after a read, which has found data if grown is true.
func (t *tailer) shouldKeepTurn(f *tailedFile, grown bool) bool {
	if t.source.IsFinite { // a finite file is closed at its end, unless it is compressed
		return grown && f.file != nil
	}
	if f.isFinal && grown { // the last record may have no newline, and must precede the records of the log's successor
		return true
	}
	return grown && f.readOffset < f.turnEndOffset || t.awaitsLastMultilineRecord(f)
}

// awaitsLastMultilineRecord reports whether the file whose turn it is ends in a multi-line record that a new file would
// overtake. Such a record counts as complete only when its file has not grown for multilineRecordTimeout. The wait
// delays all files, so it is limited to those that are probably finished: they were rotated, or have never been seen to
// grow.
func (t *tailer) awaitsLastMultilineRecord(f *tailedFile) bool {
	if f.file == nil || !f.hasPendingMultilineRecord() || f.readOffset > f.turnEndOffset {
		return false
	}
	isProbablyFinished := f.readOffset == f.initialSize || f.isMissing || f.listing.GetPath() != f.pathBeforeRotation
	isNew := func(next *tailedFile) bool { return next.readOffset < next.initialSize }
	return isProbablyFinished && slices.ContainsFunc(t.roundRobinQueue[1:], isNew)
}

// openWaitingFiles opens the files that wait for their turn, so that their records remain readable if a log rotation
// renames or deletes them in the meantime. It opens only as many as the budget allows.
func (t *tailer) openWaitingFiles() error {
	if t.source.IsFinite {
		return nil
	}
	for _, f := range t.trackedFiles {
		if t.openFileCount >= t.openFileBudget {
			break
		}
		if f.file != nil || f.isMissing && !f.isOutsideInput || f.isCompressed() {
			continue
		}
		if err := t.reopenIfNeeded(f); err != nil {
			return err
		}
	}
	return nil
}
