package sources

import (
	"bytes"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
)

// This file detects that a followed file has lost its content, and reports the bytes that are gone for good.

// identifyingBytes is how much of a file's start identifies the file before it is read.
const identifyingBytes = 4 << 10

// hasLostContent reports whether a file was truncated or overwritten, as far as its size and its start show that.
// Once reading has begun, readAppended compares the bytes before each chunk instead of the start.
func (f *tailedFile) hasLostContent(file *fileReader, size int64) (bool, error) {
	if size < max(f.maxSeenSize, f.readOffset) && !f.isCompressed() {
		return true, nil
	}
	if f.readOffset > 0 || f.isCompressed() {
		return false, nil
	}
	known := f.buffer.knownFile(f.fragmentID)
	isIntact, err := fileid.MatchesFingerprint(file, known.fingerprint())
	return known.EndsHash != 0 && !isIntact, err
}

// wasOverwritten is like hasLostContent, but also compares the file's key and the end of the last read.
func (f *tailedFile) wasOverwritten(file *fileReader) (bool, error) {
	key, _, err := readFileKey(file.File, false)
	if err != nil || key != f.fileKey {
		return true, err
	}
	info, err := file.Stat()
	if err != nil {
		return false, err
	}
	if isLost, err := f.hasLostContent(file, info.Size()); isLost || err != nil {
		return isLost, err
	}
	last, err := file.readRange(f.readOffset-int64(len(f.lastReadBytes)), int64(len(f.lastReadBytes)))
	return !bytes.Equal(last, f.lastReadBytes), err
}

// markOverwritten separates a fragment from its file. The next listing takes the file's new content for a new
// fragment, and searches for a copy of the old content.
func (t *tailer) markOverwritten(f *tailedFile) {
	head := f.head
	f.closeUntilGrown()
	f.head = head // the search needs it
	f.isOverwritten = true
	f.needsSearch = true
	if t.filesByKey[f.fileKey] == f {
		delete(t.filesByKey, f.fileKey)
	}
}

// rememberStart fingerprints the first lines of a file that hasn't been read yet, so that a copy can be recognized even
// if the file is rotated before its turn. It also finds the end of the header, which doesn't count as unread data.
func (t *tailer) rememberStart(f *tailedFile, file *fileReader) error {
	if f.readOffset > 0 || f.isCompressed() {
		return nil
	}
	start, err := file.readRange(0, min(f.listedSize, identifyingBytes))
	if err != nil {
		return err
	}
	if lines := source.TrimPartialLine(start); len(lines) > 0 {
		start = lines
	}

	f.headerBytes = int64(t.headerLength(start))
	return f.extendFingerprint(file, int64(len(start)))
}

// headerLength returns how many of a file's first bytes are no records.
func (t *tailer) headerLength(start []byte) int {
	if t.isFormatUnknown { // any first line that isn't JSON may be a header
		if headerKey(start) == "" {
			return 0
		}
		return bytes.IndexByte(start, '\n') + 1
	}
	if size, _ := t.format.ScanHeader(start, false); size >= 0 {
		return size
	}
	return len(start)
}

// reportGap applies source.on_gap if a fragment is known to have bytes beyond the given end, which can't be read any
// more.
func (t *tailer) reportGap(id, name string, end int64) error {
	unread := t.buffer.knownFile(id).SeenBytes - end
	if unread <= 0 {
		return nil
	}
	if err := t.applyGapPolicy(name, unread); err != nil {
		return err
	}
	t.buffer.updateKnownFile(id, func(known *KnownFile) { known.SeenBytes = end })
	return nil
}

// applyGapPolicy fails because unread bytes of a file are gone, or adds a note if source.on_gap allows that.
func (t *tailer) applyGapPolicy(name string, unread int64) error {
	values := []string{"file", name, "bytes", note.FormatCount(unread, "byte")}
	if t.source.Spec.GetOnGap() != pb.Gap_GAP_SKIP {
		return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.FileGap.New(values...))
	}
	t.buffer.AddNote(note.SkippedFileGap.New(values...))
	return nil
}

// inodePartOfKey returns the part of a file's key that doesn't depend on its content. A key is an inodeKey followed by
// a firstLineKey, which begins with the last hyphen.
func inodePartOfKey(key string) string { return key[:max(strings.LastIndexByte(key, '-'), 0)] }

// recordSeenBytes updates KnownFile.SeenBytes, unless the file has only a header.
func (f *tailedFile) recordSeenBytes(size int64) {
	if size > max(f.headerBytes, f.firstRecordPosition, f.nulPrefixEnd) {
		f.buffer.updateKnownFile(f.fragmentID, func(known *KnownFile) { known.SeenBytes = max(known.SeenBytes, size) })
	}
}
