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
	fileKey       string           // identifies the file across renames; see identify
	listing       *workpb.Fragment // the file's entry in the listing
	file          *fileReader      // nil while the file is closed
	listedSize    int64            // the file's size in the last listing
	maxSeenSize   int64            // the largest size that was seen
	readOffset    int64            // bytes read
	lastReadBytes []byte           // the last bytes that were read; empty if the input is finite
	lastGrewAt    time.Time        // when the file was discovered, or when data that was appended later was last read
	isMissing     bool             // the file was missing from the last listing
	isReplaced    bool             // a file with the same key has replaced it
	isUntracked   bool             // the file is no longer followed

	initialSize    int64 // the file's size when it was discovered
	sizeAtLastRead int64 // the file's size at the last read
	turnEndOffset  int64 // the position at which the file's current turn ends; 0 between turns

	pathBeforeRotation string // the file's path before any log rotation
	warnedTruncated    bool   // see warnTruncated
}

// scanFilesWithRetry calls r.look, and retries if a file was renamed during the call.
func (r *tailer) scanFilesWithRetry(ctx context.Context) (err error) {
	for range maxListAttempts {
		if err = r.scanFiles(ctx); !errors.Is(err, errRenamedDuringListing) {
			break
		}
	}
	return err
}

// scanFiles finds new, renamed, replaced and deleted files.
func (r *tailer) scanFiles(ctx context.Context) error {
	list, err := r.source.listFiles(ctx)
	if err != nil {
		return err
	}
	seen := map[string]bool{}
	before := r.lastListing
	r.lastListing = make(map[string]listedFile, len(list))
	var arrivals []newFile
	for _, fragment := range list {
		if fragment.GetSizeBytes() == 0 {
			continue
		}
		now := listedFile{fragment.GetSizeBytes(), fragment.GetModifiedUnixNanos(), ""}
		now.fileKey = before[fragment.GetPath()].fileKey
		if t := r.filesByKey[now.fileKey]; t != nil && !t.isReplaced &&
			now == before[fragment.GetPath()] && time.Since(time.Unix(0, now.modifiedUnixNanos)) > minAgeToTrustModTime {
			seen[now.fileKey] = true
			r.lastListing[fragment.GetPath()] = now
			t.listedSize = now.size
			continue
		}
		file, key, err := r.source.openFile(fragment)
		if errors.Is(err, errNotPlainText) && r.source.IsFinite {
			return processor.Fatal("%s can't be read as a stream: %v. Leave it out, unpack it, or use --incremental", fragment.GetName(), err)
		}
		if err != nil && !errors.Is(err, errNotPlainText) {
			return err
		}
		if file == nil {
			continue
		}
		if old := r.filesByKey[now.fileKey]; old != nil && old.fileKey != key && inodePartOfKey(old.fileKey) == inodePartOfKey(key) {
			old.warnTruncated()
		}
		if t := r.filesByKey[key]; t != nil {
			err = r.recheckTrackedFile(t, fragment, file)
		} else if !seen[key] {
			arrivals = append(arrivals, newFile{fragment, key, file.readableBytes(fragment)})
		}
		file.Close()
		if err != nil {
			return err
		}
		now.fileKey = key
		seen[key] = true
		r.lastListing[fragment.GetPath()] = now
	}
	for _, t := range r.trackedFiles {
		t.isMissing = !seen[t.fileKey] || r.filesByKey[t.fileKey] != t
	}
	inputs := source.NewInputFolderSet(r.source.Spec, list, source.Options{Roots: r.source.DataRoots})
	moved, err := r.trackNewFiles(ctx, inputs, arrivals)
	if err == nil {
		r.buffer.updateKnownPaths(inputs, r.trackedFiles, moved)
		r.buffer.markRotatedFiles(r.trackedFiles)
		r.reportExistingFiles()
	}
	return err
}

// recheckTrackedFile checks an already followed file against a new listing. If the file was overwritten, it becomes a new
// fragment.
func (r *tailer) recheckTrackedFile(t *tailedFile, listed *workpb.Fragment, file *fileReader) (err error) {
	size := file.readableBytes(listed)
	follows := true
	if size == t.readOffset && listed.GetModifiedUnixNanos() != t.listing.GetModifiedUnixNanos() {
		if _, follows, err = t.readAppended(file); err != nil {
			return err
		}
	}
	if size < t.readOffset || t.isReplaced || !follows {
		t.warnTruncated()
		t.closeUntilGrown()
		r.startPositions[t.fragmentID] = t.position
		t = r.trackFile(t.fileKey, r.newFragmentID(t.fileKey), listed)
	}
	r.updateFromListing(t, listed, size)
	return nil
}

// updateFromListing takes a file's name and size from a listing.
func (r *tailer) updateFromListing(t *tailedFile, listed *workpb.Fragment, size int64) {
	t.listing = listed
	t.listedSize = size
	t.modifiedAt = time.Unix(0, listed.GetModifiedUnixNanos())
	// Data that exists at the first listing is a backlog, so don't count it toward the arrival rate.
	if !r.hasListedOnce {
		t.maxSeenSize = listed.GetSizeBytes()
	}
	t.recordSize(size)
	r.buffer.SetFileName(t.fragmentID, listed.GetName())
}

// reportExistingFiles tells the buffer which fragments still have a file.
func (r *tailer) reportExistingFiles() {
	existing := map[string]bool{}
	for _, t := range r.trackedFiles {
		// A file that no longer matches the pattern counts as existing while it is open, because it may still
		// grow.
		if !t.isMissing || t.file != nil {
			existing[t.fragmentID] = true
		}
	}
	for _, id := range r.buffer.setExistingFiles(existing) {
		delete(r.startPositions, id)
	}
}

// markMissingFilesIdle tells the buffer not to wait for the files that have a position but are gone.
func (r *tailer) markMissingFilesIdle() {
	missing := maps.Clone(r.startPositions)
	for _, t := range r.trackedFiles {
		delete(missing, t.fragmentID)
	}
	for id := range missing {
		if isFileFragment(id) {
			r.buffer.SetFileName(id, "a file that is gone")
		}
		r.buffer.MarkIdle(id)
	}
}

// trackFile starts to follow a file as the fragment with the given ID. Reading starts at that fragment's saved position.
func (r *tailer) trackFile(key, id string, listed *workpb.Fragment) *tailedFile {
	at := r.startPositions[id]
	t := &tailedFile{fileKey: key, readOffset: at, recordSplitter: recordSplitter{format: r.format, fragmentID: id, position: at, displayName: listed.GetName(), buffer: r.buffer}, lastGrewAt: time.Now()}
	t.pathBeforeRotation = pathBeforeRotation(listed.GetPath())
	t.initialSize = listed.GetSizeBytes()
	if at > 0 && !r.source.IsFinite {
		t.lastReadBytes = []byte{r.format.Newline()} // a saved position always follows a newline, so expect one there
	}
	r.filesByKey[key], r.trackedFiles = t, append(r.trackedFiles, t)
	r.buffer.SetFileName(id, t.displayName)
	r.buffer.MarkHasInput(id)
	return t
}

// untrackFile stops following a file that is gone. If the file comes back, reading continues at its last position.
func (r *tailer) untrackFile(t *tailedFile) {
	t.close()
	t.isUntracked = true
	r.startPositions[t.fragmentID] = t.position
	if r.filesByKey[t.fileKey] == t && !t.isReplaced {
		delete(r.filesByKey, t.fileKey)
	}
}

func (t *tailedFile) isCompressed() bool { return t.listedSize == math.MaxInt64 }

// readFiles reads at most one chunk of each file, and reports whether any has grown.
func (r *tailer) readFiles(ctx context.Context) (grown bool, err error) {
	r.openFileCount = 0
	for _, t := range r.trackedFiles {
		if t.file != nil {
			r.openFileCount++
		}
	}
	if r.buffer.ReadFilesSequentially {
		grown, err = r.readRoundRobin(ctx)
	} else {
		grown, err = r.readInterleaved(ctx)
	}
	r.trackedFiles = slices.DeleteFunc(r.trackedFiles, func(t *tailedFile) bool { return t.isUntracked })
	return grown, err
}

// readInterleaved reads one chunk of each file.
func (r *tailer) readInterleaved(ctx context.Context) (grown bool, _ error) {
	for _, t := range r.trackedFiles {
		more, err := r.advanceFile(ctx, t)
		if err != nil {
			return false, err
		}
		grown = grown || more
	}
	return grown, nil
}

// advanceFile reads a file's next chunk. At the file's end, it finishes a finite file, and drops a file that is gone.
func (r *tailer) advanceFile(ctx context.Context, t *tailedFile) (grown bool, err error) {
	if grown, err = r.readNextChunk(ctx, t); err != nil {
		return false, err
	}
	if r.source.IsFinite && (!grown || t.file == nil) {
		return grown, t.deliverLastRecord(ctx)
	}
	if !grown && t.isMissing && (t.file == nil || time.Since(t.lastGrewAt) > idleFileTimeout) {
		r.buffer.MarkIdle(t.fragmentID) // a truncated file may not have rested since its last record
		r.untrackFile(t)
	}
	return grown, nil
}

// reopenIfNeeded opens a closed file if it has grown, or if it may still grow and fewer than maxOpenFiles files are open.
// Otherwise t.file stays nil.
func (r *tailer) reopenIfNeeded(t *tailedFile) error {
	if t.listedSize <= t.readOffset && (t.isMissing || r.source.IsFinite || r.openFileCount >= maxOpenFiles) {
		r.buffer.MarkIdle(t.fragmentID)
		return nil
	}
	file, key, err := r.source.openFile(t.listing)
	if err != nil && !errors.Is(err, errNotPlainText) {
		return err
	}
	// Another file now has this name. Leave it for the next listing to find.
	t.file = file
	if key != t.fileKey {
		t.closeUntilGrown()
		r.buffer.MarkIdle(t.fragmentID)
		return nil
	}
	r.openFileCount++
	return t.readHeaderColumns(r.source.Spec)
}

// readNextChunk reads a file's next chunk.
func (r *tailer) readNextChunk(ctx context.Context, t *tailedFile) (grown bool, err error) {
	if t.file == nil {
		if err := r.reopenIfNeeded(t); err != nil || t.file == nil {
			return false, err
		}
	}
	chunk, follows, err := t.readAppended(t.file)
	if err != nil {
		return false, err
	}
	if !follows {
		t.warnTruncated()
		t.closeUntilGrown()
		t.isReplaced = true
		return false, nil
	}
	if len(chunk) == 0 {
		if !r.source.IsFinite && t.hasPendingMultilineRecord() && time.Since(t.lastGrewAt) > multilineRecordTimeout {
			records, from := t.takeRemainder()
			if err := t.updateFingerprint(t.file); err != nil {
				return false, err
			}
			return true, t.deliverRecords(ctx, records, from)
		}
		t.markIdleIfFlushed()
		if time.Since(t.lastGrewAt) > idleFileTimeout && r.openFileCount > maxOpenFiles {
			t.close()
			r.openFileCount--
		}
		return false, nil
	}
	if key, _, err := readFileKey(t.file.File, r.source.IsFinite); err != nil || key != t.fileKey { // the file was truncated and has grown again
		if err == nil {
			t.warnTruncated()
		}
		t.closeUntilGrown()
		return false, err
	}
	t.readOffset += int64(len(chunk))
	if t.readOffset > t.initialSize {
		t.lastGrewAt = time.Now()
	}
	t.recordSize(t.maxSeenSize)
	records, from := t.appendText(chunk)
	if err := t.updateFingerprint(t.file); err != nil {
		return false, err
	}
	if !r.source.IsFinite {
		t.lastReadBytes = append(t.lastReadBytes, chunk[max(len(chunk)-overwriteCheckBytes, 0):]...)
		t.lastReadBytes = bytes.Clone(t.lastReadBytes[max(len(t.lastReadBytes)-overwriteCheckBytes, 0):])
	} else if t.readOffset >= t.listedSize {
		t.close()
	}
	return true, t.deliverRecords(ctx, records, from)
}

// readAppended reads the next chunk of a file. It also reports whether the bytes just before the chunk are unchanged since
// the last read. This detects a file that was overwritten with the same first line, and therefore still has the
// same key.
func (t *tailedFile) readAppended(file *fileReader) (chunk []byte, follows bool, err error) {
	size := t.listedSize
	if info, err := file.Stat(); err == nil && file.openDecompressor == nil {
		size = info.Size()
	}
	t.sizeAtLastRead = size
	end := size
	if t.readOffset < t.turnEndOffset {
		end = min(size, t.turnEndOffset)
	}
	before := int64(len(t.lastReadBytes))
	chunk, err = file.readRange(t.readOffset-before, before+min(maxReadBytes, max(end-t.readOffset, 0)))
	chunk, follows = bytes.CutPrefix(chunk, t.lastReadBytes)
	if follows && len(chunk) > 0 {
		t.recordSize(size)
	}
	return chunk, follows, err
}

// deliverLastRecord delivers the last record of a finite file, if that record has no newline or has several lines.
func (t *tailedFile) deliverLastRecord(ctx context.Context) error {
	record, from := t.takeRemainder()
	if err := t.deliverRecords(ctx, record, from); err != nil {
		return err
	}
	t.buffer.MarkIdle(t.fragmentID)
	return nil
}

// readHeaderColumns reads the column names from the header.
func (t *tailedFile) readHeaderColumns(of *pb.Source) error {
	if len(t.format.HeaderColumns) == 0 {
		return nil
	}
	start, err := t.file.readRange(0, maxHeaderBytes)
	if err != nil || len(trimLeadingNULs(start)) < len(start) { // leading NUL bytes mean that truncation has removed the header
		return err
	}
	_, header := t.format.ScanHeader(start, false)
	text, err := source.NewUTF8Reader(bytes.NewReader(header), of)
	if err == nil {
		start, err = io.ReadAll(text)
	}
	if err != nil {
		return err
	}
	names, _ := t.format.SplitFields(start)
	for i, name := range names {
		names[i] = strings.TrimSpace(name)
	}
	if len(header) > 0 && !slices.Contains(names, "") && !slices.EqualFunc(names, t.format.HeaderColumns, sqlname.Equal) {
		t.columns = names
	}
	return nil
}

// closeUntilGrown stops reading a file, until a listing finds that it has grown.
func (t *tailedFile) closeUntilGrown() {
	t.close()
	t.listedSize = t.readOffset
}

func (t *tailedFile) close() {
	if t.file != nil {
		t.file.Close()
		t.file = nil
	}
}
