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
func (r *tailer) readRoundRobin(ctx context.Context) (grown bool, _ error) {
	if len(r.roundRobinQueue) == 0 {
		r.roundRobinQueue = slices.Clone(r.trackedFiles)
	}
	for ; len(r.roundRobinQueue) > 0; r.roundRobinQueue = r.roundRobinQueue[1:] {
		t := r.roundRobinQueue[0]
		if t.isUntracked {
			continue
		}
		more, err := r.advanceFile(ctx, t)
		if err != nil {
			return false, err
		}
		grown = grown || more
		t.turnEndOffset = cmp.Or(t.turnEndOffset, t.sizeAtLastRead)
		if r.shouldKeepTurn(t, more) {
			return grown, r.openWaitingFiles()
		}
		t.turnEndOffset = 0
	}
	return grown, nil
}

// shouldKeepTurn reports whether a file's turn continues after a read, which has found data if grown is true.
func (r *tailer) shouldKeepTurn(t *tailedFile, grown bool) bool {
	if r.source.IsFinite { // a finite file is closed at its end, unless it is compressed
		return grown && t.file != nil
	}
	return grown && t.readOffset < t.turnEndOffset || r.awaitsLastMultilineRecord(t)
}

// awaitsLastMultilineRecord reports whether the file whose turn it is ends in a multi-line record that a new file would
// overtake. Such a record counts as complete only when its file has not grown for multilineRecordTimeout. The wait delays all
// files, so it is limited to those that are probably finished: they were rotated, or have never been seen to grow.
func (r *tailer) awaitsLastMultilineRecord(t *tailedFile) bool {
	if t.file == nil || !t.hasPendingMultilineRecord() || t.readOffset > t.turnEndOffset {
		return false
	}
	finished := t.readOffset == t.initialSize || t.isMissing || t.listing.GetPath() != t.pathBeforeRotation
	isNew := func(next *tailedFile) bool { return next.readOffset < next.initialSize }
	return finished && slices.ContainsFunc(r.roundRobinQueue[1:], isNew)
}

// openWaitingFiles opens the files that wait for their turn, so that their records remain readable if a log rotation
// renames or deletes them in the meantime.
func (r *tailer) openWaitingFiles() error {
	if r.source.IsFinite {
		return nil
	}
	for _, t := range r.trackedFiles {
		if t.file != nil || t.isMissing {
			continue
		}
		if err := r.reopenIfNeeded(t); err != nil {
			return err
		}
	}
	return nil
}
