package sources

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file follows files as they grow, as `tail -F` does. FileSource.Run alternates between two steps:
//
//  1. scanFiles lists the files, and matches them with the tracked files by key, so that a renamed file keeps its
//     position. known_files.go decides what to do with an unknown key.
//  2. readFiles reads what was appended to each tracked file, and delivers the complete records to the buffer.
//
// A tracked file is usually open. It is closed to save descriptors or at the end of a finite input, and is reopened
// when a listing shows that it has grown. If a listing lacks the file, it is missing, but is still read while it is
// open, because a rotated log may still be written. It is untracked once it has stopped growing.
//
// A fragment's position never moves back. If a file is truncated or overwritten, its fragment ends, and the next
// listing tracks the new content as a new fragment. Only the source's goroutine uses this state.

// tailer reads files as they grow.
type tailer struct {
	source          *FileSource
	format          TextFormat
	startPositions  Positions
	buffer          *Buffer
	filesByKey      map[string]*tailedFile // the followed files, by key
	trackedFiles    []*tailedFile          // in the order of discovery
	roundRobinQueue []*tailedFile          // the files whose turn in the current round has not ended; see readRoundRobin
	openFileCount   int                    // how many files are open
	openFileBudget  int                    // how many files may be open
	lastListing     map[string]listedFile  // the last listing

	hasListedOnce bool // the first listing is complete
}

// listedFile is a listed file, with its key.
type listedFile struct {
	size, modifiedUnixNanos int64
	fileKey                 string
}

// tailedFile is a followed file and its read position.
type tailedFile struct {
	recordSplitter
	fileKey       string           // identifies the file across renames; see readFileKey
	listing       *workpb.Fragment // the file's entry in the listing
	file          *fileReader      // nil while the file is closed
	listedSize    int64            // the file's size in the last listing
	maxSeenSize   int64            // the largest size that was seen
	readOffset    int64            // where the next read starts; ahead of position by the pending text
	lastReadBytes []byte           // the end of the last read (see readAppended); empty if the input is finite
	lastGrewAt    time.Time        // when the file was discovered, or when data that was appended later was last read
	isMissing     bool             // the file was missing from the last listing
	isReplaced    bool             // a read found the content overwritten, although the key may be the same
	isUntracked   bool             // the file is no longer followed

	initialSize    int64 // the file's size when it was discovered
	sizeAtLastRead int64 // the file's size at the last read
	turnEndOffset  int64 // the position at which the file's current turn ends; 0 between turns

	pathBeforeRotation string // the file's path before any log rotation
	warnedTruncated    bool   // see warnTruncated
}

// scanFilesWithRetry calls scanFiles, and retries if a file was renamed during the call.
func (t *tailer) scanFilesWithRetry(ctx context.Context) (err error) {
	for range maxListAttempts {
		if err = t.scanFiles(ctx); !errors.Is(err, errRenamedDuringListing) {
			break
		}
	}
	return err
}

// scanFiles finds new, renamed, replaced and deleted files.
func (t *tailer) scanFiles(ctx context.Context) error {
	list, err := t.source.listFiles(ctx)
	if err != nil {
		return err
	}

	listedKeys := map[string]bool{}
	previousListing := t.lastListing
	t.lastListing = make(map[string]listedFile, len(list))
	var newFiles []newFile
	for _, fragment := range list {
		if fragment.GetSizeBytes() == 0 {
			continue
		}

		// A tracked file that is unchanged since the previous listing keeps its key, and needn't be opened.
		previous := previousListing[fragment.GetPath()]
		entry := listedFile{size: fragment.GetSizeBytes(), modifiedUnixNanos: fragment.GetModifiedUnixNanos(), fileKey: previous.fileKey}
		isUnchanged := entry == previous && time.Since(time.Unix(0, entry.modifiedUnixNanos)) > minAgeToTrustModTime
		if f := t.filesByKey[entry.fileKey]; f != nil && !f.isReplaced && isUnchanged {
			listedKeys[entry.fileKey] = true
			t.lastListing[fragment.GetPath()] = entry
			f.listedSize = entry.size
			continue
		}

		// Read the file's key. Files that are not text are ignored, unless the input is finite.
		file, key, err := t.source.openFile(fragment)
		if errors.Is(err, errNotPlainText) && t.source.IsFinite {
			return processor.Fatal("%s can't be read as a stream: %v. Leave it out, unpack it, or use --incremental", fragment.GetName(), err)
		}
		if err != nil && !errors.Is(err, errNotPlainText) {
			return err
		}
		if file == nil {
			continue
		}

		// If the path has the same inode as before but another first line, the file was overwritten.
		if old := t.filesByKey[entry.fileKey]; old != nil && old.fileKey != key && inodePartOfKey(old.fileKey) == inodePartOfKey(key) {
			old.warnTruncated()
		}
		if f := t.filesByKey[key]; f != nil {
			err = t.recheckTrackedFile(f, fragment, file)
		} else if !listedKeys[key] {
			newFiles = append(newFiles, newFile{fragment, key, file.readableBytes(fragment)})
		}
		file.Close()
		if err != nil {
			return err
		}

		entry.fileKey = key
		listedKeys[key] = true
		t.lastListing[fragment.GetPath()] = entry
	}

	// trackNewFiles depends on isMissing, because a new file may continue the fragment of a missing one.
	for _, f := range t.trackedFiles {
		f.isMissing = !listedKeys[f.fileKey] || t.filesByKey[f.fileKey] != f
	}
	inputs := source.NewInputFolderSet(t.source.Spec, list, source.Options{Roots: t.source.DataRoots})
	currentPath, err := t.trackNewFiles(ctx, inputs, newFiles)
	if err != nil {
		return err
	}

	t.buffer.updateKnownPaths(inputs, t.trackedFiles, currentPath)
	t.buffer.markRotatedFiles(t.trackedFiles)
	t.reportExistingFiles()
	return nil
}

// recheckTrackedFile checks an already followed file against a new listing. If the file was overwritten, it becomes a
// new fragment.
func (t *tailer) recheckTrackedFile(f *tailedFile, listed *workpb.Fragment, file *fileReader) (err error) {
	size := file.readableBytes(listed)

	// A file that was modified without growing may have been overwritten with content of the same length.
	isContinuation := true
	if size == f.readOffset && listed.GetModifiedUnixNanos() != f.listing.GetModifiedUnixNanos() {
		if _, isContinuation, err = f.readAppended(file); err != nil {
			return err
		}
	}

	wasOverwritten := size < f.readOffset || f.isReplaced || !isContinuation
	if wasOverwritten {
		f.warnTruncated()
		f.closeUntilGrown()
		t.startPositions[f.fragmentID] = f.position
		f = t.trackFile(f.fileKey, t.newFragmentID(f.fileKey), listed)
	}
	t.updateFromListing(f, listed, size)
	return nil
}

// updateFromListing takes a file's name and size from a listing.
func (t *tailer) updateFromListing(f *tailedFile, listed *workpb.Fragment, size int64) {
	f.listing = listed
	f.listedSize = size
	f.modifiedAt = time.Unix(0, listed.GetModifiedUnixNanos())
	// Data that exists at the first listing is a backlog, so don't count it toward the arrival rate.
	if !t.hasListedOnce {
		f.maxSeenSize = listed.GetSizeBytes()
	}
	f.recordSize(size)
	t.buffer.SetFileName(f.fragmentID, listed.GetName())
}

// reportExistingFiles reports to the buffer which fragments still have a file.
func (t *tailer) reportExistingFiles() {
	existing := map[string]bool{}
	for _, f := range t.trackedFiles {
		// A file that no longer matches the pattern counts as existing while it is open, because it may still
		// grow.
		if !f.isMissing || f.file != nil {
			existing[f.fragmentID] = true
		}
	}
	for _, id := range t.buffer.setExistingFiles(existing) {
		delete(t.startPositions, id)
	}
}

// markMissingFilesIdle tells the buffer not to wait for the files that have a position but are gone.
func (t *tailer) markMissingFilesIdle() {
	missing := maps.Clone(t.startPositions)
	for _, f := range t.trackedFiles {
		delete(missing, f.fragmentID)
	}
	for id := range missing {
		if isFileFragment(id) {
			t.buffer.SetFileName(id, "a file that is gone")
		}
		t.buffer.MarkIdle(id)
	}
}

// trackFile starts to follow a file as the fragment with the given ID. Reading starts at that fragment's saved
// position.
func (t *tailer) trackFile(key, id string, listed *workpb.Fragment) *tailedFile {
	at := t.startPositions[id]
	f := &tailedFile{
		recordSplitter:     recordSplitter{format: t.format, fragmentID: id, position: at, displayName: listed.GetName(), buffer: t.buffer},
		fileKey:            key,
		readOffset:         at,
		lastGrewAt:         time.Now(),
		initialSize:        listed.GetSizeBytes(),
		pathBeforeRotation: pathBeforeRotation(listed.GetPath()),
	}
	if at > 0 && !t.source.IsFinite {
		f.lastReadBytes = []byte{t.format.Newline()} // a saved position always follows a newline, so expect one there
	}

	t.filesByKey[key] = f
	t.trackedFiles = append(t.trackedFiles, f)
	t.buffer.SetFileName(id, f.displayName)
	t.buffer.MarkHasInput(id)
	return f
}

// untrackFile stops following a file that is gone. If the file comes back, reading continues at its last position.
func (t *tailer) untrackFile(f *tailedFile) {
	f.close()
	f.isUntracked = true
	t.startPositions[f.fragmentID] = f.position
	if t.filesByKey[f.fileKey] == f && !f.isReplaced {
		delete(t.filesByKey, f.fileKey)
	}
}

// isCompressed reports whether the file is compressed, in which case fileReader.readableBytes gave it the maximum size.
func (f *tailedFile) isCompressed() bool { return f.listedSize == math.MaxInt64 }

// readFiles reads at most one chunk of each file, and reports whether any has grown.
func (t *tailer) readFiles(ctx context.Context) (grown bool, err error) {
	t.openFileBudget = openFileBudget()
	t.openFileCount = 0
	for _, f := range t.trackedFiles {
		if f.file != nil {
			t.openFileCount++
		}
	}

	if t.buffer.ReadFilesSequentially {
		grown, err = t.readRoundRobin(ctx)
	} else {
		grown, err = t.readInterleaved(ctx)
	}
	t.trackedFiles = slices.DeleteFunc(t.trackedFiles, func(f *tailedFile) bool { return f.isUntracked })
	return grown, err
}

// readInterleaved reads one chunk of each file.
func (t *tailer) readInterleaved(ctx context.Context) (grown bool, _ error) {
	for _, f := range t.trackedFiles {
		more, err := t.advanceFile(ctx, f)
		if err != nil {
			return false, err
		}
		grown = grown || more
	}
	return grown, nil
}

// advanceFile reads a file's next chunk. At the file's end, it finishes a finite file, and drops a file that is gone.
func (t *tailer) advanceFile(ctx context.Context, f *tailedFile) (grown bool, err error) {
	if grown, err = t.readNextChunk(ctx, f); err != nil {
		return false, err
	}
	if t.source.IsFinite && (!grown || f.file == nil) {
		return grown, f.deliverLastRecord(ctx)
	}
	if !grown && f.isMissing && (f.file == nil || time.Since(f.lastGrewAt) > idleFileTimeout) {
		t.buffer.MarkIdle(f.fragmentID) // a truncated file may not have been marked idle since its last record
		t.untrackFile(f)
	}
	return grown, nil
}

// reopenIfNeeded opens a closed file if it has records to deliver, or if it may still grow and few files are open.
// Otherwise f.file stays nil.
func (t *tailer) reopenIfNeeded(f *tailedFile) error {
	hasUnreadData := f.listedSize > f.readOffset
	shouldWatchForGrowth := !f.isMissing && !t.source.IsFinite && t.openFileCount < min(maxIdleOpenFiles, t.openFileBudget/2)
	hasPendingRecord := !f.isMissing && !t.source.IsFinite && f.hasPendingMultilineRecord()
	isPendingRecordDue := hasPendingRecord && time.Since(f.lastGrewAt) > multilineRecordTimeout
	if !hasUnreadData && !shouldWatchForGrowth && !isPendingRecordDue {
		if !hasPendingRecord {
			t.buffer.MarkIdle(f.fragmentID)
		}
		return nil
	}

	t.makeRoomForFile()
	file, key, err := t.source.openFile(f.listing)
	if err != nil && !errors.Is(err, errNotPlainText) {
		return err
	}

	f.file = file
	if key != f.fileKey { // another file now has this name; leave it for the next listing to find
		f.closeUntilGrown()
		t.buffer.MarkIdle(f.fragmentID)
		return nil
	}
	t.openFileCount++
	return f.readHeaderColumns(t.source.Spec)
}

// readNextChunk reads a file's next chunk, and delivers the records that it completes. It reports whether it made
// progress.
func (t *tailer) readNextChunk(ctx context.Context, f *tailedFile) (grown bool, err error) {
	if f.file == nil {
		if err := t.reopenIfNeeded(f); err != nil || f.file == nil {
			return false, err
		}
	}

	chunk, isContinuation, err := f.readAppended(f.file)
	if err != nil {
		return false, err
	}
	if !isContinuation {
		f.warnTruncated()
		f.closeUntilGrown()
		f.isReplaced = true
		return false, nil
	}

	// Nothing was appended. After a while, a pending multi-line record counts as complete, and the file may be closed.
	if len(chunk) == 0 {
		if !t.source.IsFinite && f.hasPendingMultilineRecord() && time.Since(f.lastGrewAt) > multilineRecordTimeout {
			records, from := f.takeRemainder()
			if err := f.updateFingerprint(f.file); err != nil {
				return false, err
			}
			return true, f.deliverRecords(ctx, records, from)
		}
		f.markIdleIfFlushed()
		if time.Since(f.lastGrewAt) > idleFileTimeout && t.openFileCount > maxIdleOpenFiles {
			f.close()
			t.openFileCount--
		}
		return false, nil
	}

	// If the key has changed, the file was truncated and has grown again, so the chunk belongs to other content.
	key, _, err := readFileKey(f.file.File, t.source.IsFinite)
	if err != nil {
		f.closeUntilGrown()
		return false, err
	}
	if key != f.fileKey {
		f.warnTruncated()
		f.closeUntilGrown()
		return false, nil
	}

	f.readOffset += int64(len(chunk))
	if f.readOffset > f.initialSize {
		f.lastGrewAt = time.Now()
	}
	f.recordSize(f.maxSeenSize) // update the unread size

	// Update the fingerprint before the records are delivered, so that it covers any position that a checkpoint saves.
	records, from := f.appendText(chunk)
	if err := f.updateFingerprint(f.file); err != nil {
		return false, err
	}

	if !t.source.IsFinite {
		f.lastReadBytes = append(f.lastReadBytes, chunk[max(len(chunk)-overwriteCheckBytes, 0):]...)
		f.lastReadBytes = bytes.Clone(f.lastReadBytes[max(len(f.lastReadBytes)-overwriteCheckBytes, 0):])
	} else if f.readOffset >= f.listedSize {
		f.close()
	}
	return true, f.deliverRecords(ctx, records, from)
}

// readAppended reads the next chunk of a file. It also reports whether the bytes just before the chunk are unchanged
// since the last read. This detects a file that was overwritten with the same first line, and therefore still has the
// same key.
func (f *tailedFile) readAppended(file *fileReader) (chunk []byte, isContinuation bool, err error) {
	size := f.listedSize
	if info, err := file.Stat(); err == nil && file.openDecompressor == nil {
		size = info.Size()
	}
	f.sizeAtLastRead = size
	end := size
	if f.readOffset < f.turnEndOffset {
		end = min(size, f.turnEndOffset)
	}

	// Read the end of the previous chunk again, and compare it.
	overlap := int64(len(f.lastReadBytes))
	chunk, err = file.readRange(f.readOffset-overlap, overlap+min(maxReadBytes, max(end-f.readOffset, 0)))
	chunk, isContinuation = bytes.CutPrefix(chunk, f.lastReadBytes)
	if isContinuation && len(chunk) > 0 {
		f.recordSize(size)
	}
	return chunk, isContinuation, err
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

// readHeaderColumns reads the file's header, and sets f.columns if the names differ from those of the input.
func (f *tailedFile) readHeaderColumns(spec *pb.Source) error {
	if len(f.format.HeaderColumns) == 0 {
		return nil
	}

	start, err := f.file.readRange(0, maxHeaderBytes)
	if err != nil || len(trimLeadingNULs(start)) < len(start) { // leading NUL bytes mean that truncation has removed the header
		return err
	}
	_, header := f.format.ScanHeader(start, false)
	text, err := source.NewUTF8Reader(bytes.NewReader(header), spec)
	if err != nil {
		return err
	}
	decoded, err := io.ReadAll(text)
	if err != nil {
		return err
	}

	names, _ := f.format.SplitFields(decoded)
	for i, name := range names {
		names[i] = strings.TrimSpace(name)
	}
	isValid := len(header) > 0 && !slices.Contains(names, "")
	if isValid && !slices.EqualFunc(names, f.format.HeaderColumns, sqlname.Equal) {
		f.columns = names
	}
	return nil
}

// closeUntilGrown stops reading a file, until a listing finds that it has grown.
func (f *tailedFile) closeUntilGrown() {
	f.close()
	f.listedSize = f.readOffset
}

func (f *tailedFile) close() {
	if f.file != nil {
		f.file.Close()
		f.file = nil
	}
}
