package sources

import (
	"cmp"
	"context"
	"slices"
)

// readInTurns reads the files one after another, in rounds. In each round, every file has one turn, which ends at
// the size that the file had when the turn began, so that a busy file cannot starve the others.
//
// A turn can take hours, so readInTurns returns after each chunk of an unfinished turn, which lets the caller keep
// listing the files. A file that appears during a round waits for the next round. This matters if a log is rotated
// during or after its turn, because its remaining records must precede those of its successor.
func (r *tailer) readInTurns(ctx context.Context) (grown bool, _ error) {
	if len(r.round) == 0 {
		r.round = slices.Clone(r.order)
	}
	for ; len(r.round) > 0; r.round = r.round[1:] {
		t := r.round[0]
		if t.dropped {
			continue
		}
		more, err := r.advance(ctx, t)
		if err != nil {
			return false, err
		}
		grown = grown || more
		t.turnEnd = cmp.Or(t.turnEnd, t.lastSize)
		if r.keepsTurn(t, more) {
			return grown, r.openWaiting()
		}
		t.turnEnd = 0
	}
	return grown, nil
}

// keepsTurn reports whether a file's turn continues after a read, which has found data if grown is true.
func (r *tailer) keepsTurn(t *tail, grown bool) bool {
	if r.files.Ends { // a finite file is closed at its end, unless it is compressed
		return grown && t.file != nil
	}
	return grown && t.read < t.turnEnd || r.awaitsLastRecord(t)
}

// awaitsLastRecord reports whether the file whose turn it is ends in a multi-line record that a new file would
// overtake. Such a record counts as complete only when its file has not grown for quietFor. The wait delays all
// files, so it is limited to those that are probably finished: they were rotated, or have never been seen to grow.
func (r *tailer) awaitsLastRecord(t *tail) bool {
	if t.file == nil || !t.holding() || t.read > t.turnEnd {
		return false
	}
	finished := t.read == t.firstSize || t.gone || t.of.GetPath() != t.formerPath
	isNew := func(next *tail) bool { return next.read < next.firstSize }
	return finished && slices.ContainsFunc(r.round[1:], isNew)
}

// openWaiting opens the files that wait for their turn, so that their records remain readable if a log rotation
// renames or deletes them in the meantime.
func (r *tailer) openWaiting() error {
	if r.files.Ends {
		return nil
	}
	for _, t := range r.order {
		if t.file != nil || t.gone {
			continue
		}
		if err := r.reopen(t); err != nil {
			return err
		}
	}
	return nil
}
