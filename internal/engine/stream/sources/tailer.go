package sources

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file follows files as they grow, as `tail -F` does. FileSource.Run alternates between two steps:
//
//  1. scanFiles (tailer_scan.go) lists the files, and matches them with the tracked files by key, so that a renamed
//     file keeps its position. tailer_new_files.go decides what to do with an unknown key.
//  2. readFiles reads what was appended to each tracked file, and delivers the complete records to the buffer.
//
// A tracked file is usually open. It is closed to save descriptors or at the end of a finite input, and is reopened
// when a listing shows that it has grown. If a listing lacks the file, it is missing, but is still read while it is
// open, because a rotated log may still be written. It is untracked once it has stopped growing.
//
// A fragment's position never moves back. If a file is truncated or overwritten, the next listing tracks the new
// content as a new fragment. The old fragment, like that of a missing file, continues wherever rotation.go finds its
// content. Only the source's goroutine uses this state.

// tailer reads files as they grow.
type tailer struct {
	source          *FileSource
	format          TextFormat
	startPositions  Positions
	buffer          *Buffer
	filesByKey      map[string]*tailedFile  // the followed files, by key
	trackedFiles    []*tailedFile           // in the order of discovery
	roundRobinQueue []*tailedFile           // the files whose turn in the current round has not ended; see readRoundRobin
	openFileCount   int                     // how many files are open
	openFileBudget  int                     // how many files may be open
	lastListing     map[string]listingEntry // the last listing, by path

	pendingCopies   map[listedFile]pendingCopy // see withoutPendingCopies
	hasListedOnce   bool                       // the first listing is complete
	isFormatUnknown bool                       // the stream isn't planned yet, and the tailer only lists files
}

func (s *FileSource) newTailer(format TextFormat, from Positions, to *Buffer) *tailer {
	t := &tailer{source: s, format: format, startPositions: Positions{}, buffer: to, filesByKey: map[string]*tailedFile{}}
	maps.Copy(t.startPositions, from)
	return t
}

// listingEntry is a file in the last listing.
type listingEntry struct {
	listedFile
	listing *workpb.Fragment
	inode   string // see inodeKey; without the creation time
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
	isOverwritten bool             // the file no longer has this fragment's content, although the key may be the same
	isUntracked   bool             // the file is no longer followed

	initialSize    int64 // the file's size when it was discovered
	sizeAtLastRead int64 // the file's size at the last read
	turnEndOffset  int64 // the position at which the file's current turn ends; 0 between turns

	pathBeforeRotation string // the file's path before any log rotation
	head               []byte // the first bytes that were read, up to identifyingBytes; nil while the file is closed
	headerBytes        int64  // the length of the text before the first record, if it is known before reading
	needsSearch        bool   // the next listing must search the folder for the fragment's content
	isOutsideInput     bool   // the file is missing, but a search has found it at the path in listing
	isFinal            bool   // the file is a copy or an archive of a log, so nothing will be appended
}

// trackFile starts to follow a file as the fragment with the given ID. Reading starts at that fragment's saved
// position.
func (t *tailer) trackFile(id string, added newFile) *tailedFile {
	at := max(t.startPositions[id], t.buffer.knownFile(id).SkippedBytes)
	name := cmp.Or(added.displayName, added.listing.GetName())
	f := &tailedFile{
		recordSplitter:     recordSplitter{format: t.format, fragmentID: id, position: at, displayName: name, buffer: t.buffer},
		fileKey:            added.fileKey,
		listedSize:         added.size,
		readOffset:         at,
		lastGrewAt:         time.Now(),
		initialSize:        added.listing.GetSizeBytes(),
		pathBeforeRotation: pathBeforeRotation(added.listing.GetPath()),
		isOutsideInput:     added.formerPath != "",
		isFinal:            added.isFinal,
	}

	t.filesByKey[added.fileKey] = f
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
	if t.filesByKey[f.fileKey] == f {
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

	switch {
	case t.source.IsFinite && f.needsSearch: // a finite input is listed only once
		t.buffer.MarkIdle(f.fragmentID)
		t.untrackFile(f)
		return false, t.reportGap(f.fragmentID, f.displayName, f.position)
	case t.source.IsFinite && (!grown || f.file == nil):
		return grown, f.deliverLastRecord(ctx)
	case grown || f.needsSearch || !f.isMissing:
		return grown, nil
	case f.file != nil && time.Since(f.lastGrewAt) <= idleFileTimeout:
		return false, nil
	}

	if t.hasFinalRemainder(f) {
		err = f.deliverRemainder(ctx)
	}
	t.buffer.MarkIdle(f.fragmentID) // a truncated file may not have been marked idle since its last record
	t.untrackFile(f)
	return false, err
}

// reopenIfNeeded opens a closed file if it has records to deliver, or if it may still grow and few files are open.
// Otherwise f.file stays nil.
func (t *tailer) reopenIfNeeded(f *tailedFile) error {
	if f.needsSearch || f.isOverwritten {
		return nil
	}
	hasUnreadData := f.listedSize > f.readOffset
	mayGrow := (!f.isMissing || f.isOutsideInput) && !t.source.IsFinite && !f.isCompressed()
	shouldWatchForGrowth := mayGrow && t.openFileCount < min(maxIdleOpenFiles, t.openFileBudget/2)
	hasPendingRecord := mayGrow && f.hasPendingMultilineRecord()
	isPendingRecordDue := hasPendingRecord && time.Since(f.lastGrewAt) > multilineRecordTimeout
	if !hasUnreadData && !shouldWatchForGrowth && !isPendingRecordDue && !f.isFinal {
		if !hasPendingRecord {
			t.buffer.MarkIdle(f.fragmentID)
		}
		return nil
	}

	t.makeRoomForFile()
	file, key, err := t.source.openAnyFile(f.listing, t.source.IsFinite || f.isCompressed() || f.isFinal)
	if err != nil && !errors.Is(err, errNotPlainText) {
		return err
	}

	f.file = file
	if key != f.fileKey { // another file now has this name; leave it for the next listing to find
		f.closeUntilGrown()
		f.needsSearch = true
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
		t.markOverwritten(f)
		return false, nil
	}

	// Nothing was appended. After a while, a pending multi-line record counts as complete, and the file may be closed.
	if len(chunk) == 0 {
		if f.isFinal || f.isCompressed() {
			return false, t.finishFinalFile(ctx, f)
		}
		if !t.source.IsFinite && f.hasPendingMultilineRecord() && time.Since(f.lastGrewAt) > multilineRecordTimeout {
			return true, f.deliverRemainder(ctx)
		}
		f.markIdleIfFlushed()
		if !f.isMissing && time.Since(f.lastGrewAt) > idleFileTimeout && t.openFileCount > maxIdleOpenFiles {
			f.close()
			t.openFileCount--
		}
		return false, nil
	}

	// If the key has changed, the file was truncated and has grown again, so the chunk belongs to other content.
	key, _, err := readFileKey(f.file.File, true)
	if err != nil {
		f.closeUntilGrown()
		return false, err
	}
	if key != f.fileKey {
		t.markOverwritten(f)
		return false, nil
	}

	f.readOffset += int64(len(chunk))
	if int64(len(f.head)) < min(f.readOffset, identifyingBytes) && !t.source.IsFinite && !f.isCompressed() {
		f.head, err = f.file.readRange(0, min(f.readOffset, identifyingBytes))
		if err != nil {
			return false, err
		}
	}
	if f.readOffset > f.initialSize {
		f.lastGrewAt = time.Now()
	}

	// Update the fingerprint before the records are delivered, so that it covers any position that a checkpoint saves.
	records, from := f.appendText(chunk)
	f.recordSize(f.maxSeenSize) // update the unread size
	if err := f.updateFingerprint(f.file); err != nil {
		return false, err
	}

	if !t.source.IsFinite && !f.isCompressed() {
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
	if isLost, err := f.hasLostContent(file, size); isLost || err != nil {
		return nil, false, err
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
	decoded, err := source.DecodeToUTF8(header, spec)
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
	f.head = nil
}
