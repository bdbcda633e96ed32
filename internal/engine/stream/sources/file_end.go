package sources

import "context"

// A record without a newline may still be completed, so it waits while its file can grow. This file decides when a file
// has ended, and delivers that record.

// hasFinalRemainder reports whether the pending text of a missing file is its last record. A line without a newline is
// one if the file was deleted or has a successor. Otherwise the file may come back and complete the line.
func (t *tailer) hasFinalRemainder(f *tailedFile) bool {
	if f.hasPendingMultilineRecord() {
		return true
	}
	_, hasSuccessor := t.lastListing[f.pathBeforeRotation]
	return f.file != nil && (hasSuccessor || !hasDirectoryEntry(f.file.File))
}

// finishFinalFile ends a file that was read to its end and can't grow. It may be shorter than the log from which it was
// copied.
func (t *tailer) finishFinalFile(ctx context.Context, f *tailedFile) error {
	if f.isCompressed() { // withdraw the byte that recordSize has added
		t.buffer.updateKnownFile(f.fragmentID, func(known *KnownFile) {
			if known.SeenBytes == f.readOffset+1 {
				known.SeenBytes = 0
			}
		})
		f.recordSeenBytes(f.readOffset)
	}
	if err := t.reportGap(f.fragmentID, f.displayName, f.readOffset); err != nil {
		return err
	}
	if err := f.deliverRemainder(ctx); err != nil {
		return err
	}

	f.isFinal = false
	f.closeUntilGrown()
	f.isOutsideInput = false
	t.openFileCount--
	t.buffer.MarkIdle(f.fragmentID)
	return nil
}

// deliverRemainder delivers the pending text as a record.
func (f *tailedFile) deliverRemainder(ctx context.Context) error {
	records, from := f.takeRemainder()
	if f.file != nil {
		if err := f.updateFingerprint(f.file); err != nil {
			return err
		}
	}
	return f.deliverRecords(ctx, records, from)
}

// deliverLastRecord delivers the last record of a finite file, if that record has no newline or has several lines.
func (f *tailedFile) deliverLastRecord(ctx context.Context) error {
	record, from := f.takeRemainder()
	if err := f.deliverRecords(ctx, record, from); err != nil {
		return err
	}
	f.buffer.MarkIdle(f.fragmentID)
	return nil
}
