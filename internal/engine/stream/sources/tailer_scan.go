package sources

import (
	"context"
	"errors"
	"maps"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file compares a listing of the input with the files that the tailer follows.

// scanFilesWithRetry calls scanFiles, and retries if a file was renamed during the call.
func (t *tailer) scanFilesWithRetry(ctx context.Context) (err error) {
	for range maxListAttempts {
		if err = t.scanFiles(ctx); !errors.Is(err, errRenamedDuringListing) {
			return err
		}
	}
	if t.hasListedOnce { // leave the new files to the next listing
		return nil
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
	t.lastListing = make(map[string]listingEntry, len(list))
	var newFiles []newFile
	for _, fragment := range list {
		if fragment.GetSizeBytes() == 0 {
			continue
		}

		// A tracked file that is unchanged since the previous listing keeps its key, and needn't be opened.
		previous := previousListing[fragment.GetPath()]
		entry := listedFile{size: fragment.GetSizeBytes(), modifiedUnixNanos: fragment.GetModifiedUnixNanos(), fileKey: previous.fileKey}
		isUnchanged := entry == previous.listedFile && time.Since(time.Unix(0, entry.modifiedUnixNanos)) > minAgeToTrustModTime
		if f := t.filesByKey[entry.fileKey]; f != nil && isUnchanged {
			listedKeys[entry.fileKey] = true
			t.lastListing[fragment.GetPath()] = listingEntry{entry, fragment, previous.inode}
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

		// A rotation may have put another file at the path since it was listed, so describe the file that is open.
		info, err := file.Stat()
		if err != nil {
			file.Close()
			return err
		}
		fragment.SizeBytes = info.Size()
		fragment.ModifiedUnixNanos = info.ModTime().UnixNano()

		// If the path has the same inode as before but another first line, the file was overwritten.
		if old := t.filesByKey[entry.fileKey]; old != nil && old.fileKey != key && inodePartOfKey(old.fileKey) == inodePartOfKey(key) {
			t.markOverwritten(old)
		}
		if f := t.filesByKey[key]; f != nil {
			err = t.recheckTrackedFile(f, fragment, file)
		}
		if t.filesByKey[key] == nil && !listedKeys[key] {
			newFiles = append(newFiles, newFile{listing: fragment, fileKey: key, size: file.readableBytes(fragment)})
		}
		file.Close()
		if err != nil {
			return err
		}

		listedKeys[key] = true
		entry = listedFile{fragment.GetSizeBytes(), fragment.GetModifiedUnixNanos(), key}
		t.lastListing[fragment.GetPath()] = listingEntry{entry, fragment, inodeKey(info, 0)}
	}

	// trackNewFiles depends on isMissing, because a new file may continue the fragment of a missing one.
	if err := t.markMissingFiles(listedKeys); err != nil {
		return err
	}
	inputs := source.NewInputFolderSet(t.source.Spec, list, source.Options{Roots: t.source.DataRoots})
	currentPath, err := t.trackNewFiles(ctx, inputs, newFiles)
	if err != nil {
		return err
	}

	for _, f := range t.trackedFiles {
		f.needsSearch = false
		f.isMissing = !listedKeys[f.fileKey] || f.isOverwritten // a fragment may have moved to a listed copy
		f.isOutsideInput = f.isOutsideInput && f.isMissing
	}
	t.buffer.updateKnownPaths(inputs, t.trackedFiles, currentPath)
	t.buffer.markRotatedFiles(t.trackedFiles)
	t.reportExistingFiles()
	return nil
}

// markMissingFiles finds the tracked files that a listing lacks.
func (t *tailer) markMissingFiles(listedKeys map[string]bool) error {
	for _, f := range t.trackedFiles {
		isMissing := !listedKeys[f.fileKey] || f.isOverwritten
		f.needsSearch = f.needsSearch || isMissing && !f.isMissing
		f.isMissing = isMissing
		if !f.needsSearch || f.file == nil {
			continue
		}

		// An open file needs no copy, unless it is missing because it was truncated.
		wasOverwritten, err := f.wasOverwritten(f.file)
		if err != nil {
			return err
		}
		if wasOverwritten {
			t.markOverwritten(f)
			f.isMissing = true
		}
	}
	return nil
}

// recheckTrackedFile checks an already followed file against a new listing. If the file was overwritten, it is no longer
// followed afterwards.
func (t *tailer) recheckTrackedFile(f *tailedFile, listed *workpb.Fragment, file *fileReader) error {
	wasOverwritten, err := f.wasOverwritten(file)
	if err != nil {
		return err
	}
	if wasOverwritten {
		t.markOverwritten(f)
		return nil
	}

	f.listedSize = file.readableBytes(listed)
	if err := t.rememberStart(f, file); err != nil {
		return err
	}
	t.updateFromListing(f, listed, f.listedSize)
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
	t.buffer.updateKnownFile(f.fragmentID, func(known *KnownFile) { known.ModifiedAt = listed.GetModifiedUnixNanos() })
	t.buffer.SetFileName(f.fragmentID, listed.GetName())
}

// reportExistingFiles reports to the buffer which fragments still have a file.
func (t *tailer) reportExistingFiles() {
	existing := map[string]bool{}
	for _, f := range t.trackedFiles {
		// A file that no longer matches the pattern counts as existing while it is open, because it may still
		// grow.
		if !f.isMissing || f.file != nil || f.isOutsideInput {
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
