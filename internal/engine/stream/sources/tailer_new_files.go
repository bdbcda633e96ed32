package sources

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides whether a newly listed file continues a known fragment, and starts to follow it.

// newFile is a file that a listing has found, and that this process doesn't follow yet.
type newFile struct {
	listing *workpb.Fragment
	path    string // the path under which the file is known; see source.InputFolderSet.BookmarkPath
	fileKey string
	size    int64

	continuedID  string // the fragment that the file continues; empty if it begins a new one
	skippedBytes int64  // see KnownFile.SkippedBytes
	edition      string // see KnownFile.Edition
	isFinal      bool   // see tailedFile.isFinal
	// formerPath and displayName are set for a rotated log outside the input. They are those of the log itself.
	formerPath, displayName string
}

func (f newFile) isCompressed() bool { return f.size == math.MaxInt64 }

var errRenamedDuringListing = errors.New("the input files keep being renamed while they are listed")

// openNewFile opens a listed file. It returns errRenamedDuringListing if the path no longer leads to that file.
func (t *tailer) openNewFile(added newFile) (*fileReader, error) {
	file, key, err := t.source.openAnyFile(added.listing, t.source.IsFinite || added.formerPath != "")
	if key == added.fileKey {
		return file, nil
	}
	if file != nil {
		file.Close()
	}
	if err == nil || errors.Is(err, errNotPlainText) {
		err = errRenamedDuringListing
	}
	return nil, err
}

// trackNewFiles starts to follow newly listed files, and the rotated logs that have left the input. If a file begins
// with the content of a known fragment, it continues that fragment. Any other file becomes a new fragment. The returned
// function maps old paths to current paths (see fileid.Comparison.CurrentPath), and may be nil.
func (t *tailer) trackNewFiles(
	ctx context.Context, inputs *source.InputFolderSet, newFiles []newFile,
) (currentPath func(string) string, err error) {
	if len(newFiles) > 0 || !t.hasListedOnce {
		if currentPath, err = t.findContinuedFragments(ctx, inputs, newFiles); err != nil {
			return nil, err
		}
	}
	if newFiles, err = t.checkPartFiles(ctx, newFiles, currentPath); err != nil {
		return nil, err
	}
	t.dropSupersededFiles(newFiles)
	if newFiles, err = t.followRotations(inputs, newFiles, currentPath); err != nil {
		return nil, err
	}
	if newFiles, err = t.withoutPendingCopies(inputs, newFiles); err != nil {
		return nil, err
	}

	// Hash the archives first. If a rotation adds one meanwhile, trackNewFile notices that the log has changed.
	archivesByLog := t.hashArchives(newFiles)
	fragmentByLog := map[string]string{}
	defer t.buffer.storeArchives(archivesByLog, fragmentByLog)
	for _, added := range newFiles {
		if err := t.trackNewFile(added); err != nil {
			return nil, err
		}
		fragmentByLog[added.logPath()] = t.filesByKey[added.fileKey].fragmentID
	}
	return currentPath, nil
}

// findContinuedFragments sets the continuedID of the newly listed files that begin with a known fragment's content.
func (t *tailer) findContinuedFragments(
	ctx context.Context, inputs *source.InputFolderSet, newFiles []newFile,
) (currentPath func(string) string, _ error) {
	for i := range newFiles {
		newFiles[i].path = inputs.BookmarkPath(newFiles[i].listing)
	}
	resumable := t.resumableFragments()
	ids := slices.Sorted(maps.Keys(resumable.Files))
	compared, err := t.matchKnownFiles(ctx, inputs, newFiles, resumable, ids)
	if err != nil {
		return nil, err
	}

	for i, m := range compared.Matches {
		if m.Kind == fileid.Unchanged || m.Kind == fileid.Grown {
			newFiles[i].continuedID = ids[m.KnownFile.GetId()]
			delete(resumable.Files, newFiles[i].continuedID)
		}
		if m.WasRenamed {
			oldName := filepath.Base(m.KnownFile.GetPath())
			t.buffer.AddNote(note.RenamedFiles.New("files", "1 file", "old", oldName, "file", newFiles[i].listing.GetName()))
		}
	}
	return compared.CurrentPath, t.matchReappearedFiles(newFiles, resumable)
}

// resumableFragments returns the known fragments that a newly listed file may continue. A log file is excluded if it is
// still open after being renamed to a name outside the pattern. So its successor becomes a new fragment, even if
// both files begin with the same lines.
func (t *tailer) resumableFragments() KnownFiles {
	resumable := t.buffer.allKnownFiles()
	maps.DeleteFunc(resumable.Files, func(_ string, known KnownFile) bool { return known.EndsHash == 0 })
	for _, f := range t.trackedFiles {
		isOpenUnderOtherName := f.isMissing && f.file != nil && hasDirectoryEntry(f.file.File)
		if !f.isMissing || f.isOverwritten || f.isOutsideInput || isOpenUnderOtherName {
			delete(resumable.Files, f.fragmentID)
		}
	}
	return resumable
}

// matchKnownFiles matches newly listed files with known files. In the result, a known file's ID is an index into the
// slice ids. Only the first listing is checked for renames, because later a renamed file is recognized by its key.
func (t *tailer) matchKnownFiles(
	ctx context.Context, inputs *source.InputFolderSet, newFiles []newFile, resumable KnownFiles, ids []string,
) (*fileid.Comparison, error) {
	known := &bookmarkpb.KnownFiles{}
	if !t.hasListedOnce {
		known.Inputs = resumable.Inputs
	}
	for i, id := range ids {
		if file := resumable.Files[id]; file.Path != "" {
			known.Files = append(known.Files, &bookmarkpb.KnownFile{
				Id: uint64(i), Path: file.Path, Read: file.fingerprint(), Gone: file.IsMissing,
			})
		}
	}

	var listed []*workpb.Fragment
	for _, added := range newFiles {
		listed = append(listed, added.listing)
	}
	listing := inputs.FileIDListing(ctx, listed)
	listing.TreatsRenamesAsNew = t.hasListedOnce
	listing.AcceptsChangedInputs = t.source.AllowChangedInputs
	listing.Open = func(i int) (fileid.OpenedFile, error) { return t.openNewFile(newFiles[i]) }

	compared, err := fileid.Compare(known, listing)
	if lost, ok := errors.AsType[*fileid.LostInputError](err); ok {
		err = processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.InputsDiffer.New("folder", lost.Folder))
	}
	return compared, err
}

// matchReappearedFiles finds files that were renamed to a name outside the pattern and now match it again under another
// name. If newFiles[i] is such a file, it sets its continuedID.
func (t *tailer) matchReappearedFiles(newFiles []newFile, resumable KnownFiles) error {
	idsByKey := map[string]string{}
	for id, known := range resumable.Files {
		idsByKey[known.fileKey(id)] = id
	}

	for i, added := range newFiles {
		id := idsByKey[added.fileKey]
		if id == "" || added.continuedID != "" {
			continue
		}

		file, err := t.openNewFile(added)
		if err != nil {
			return err
		}
		hasSamePrefix, err := fileid.MatchesFingerprint(file, resumable.Files[id].fingerprint())
		file.Close()
		if err != nil {
			return err
		}
		if hasSamePrefix {
			newFiles[i].continuedID = id
		}
	}
	return nil
}

// dropSupersededFiles stops following the old files of the fragments that new files continue.
func (t *tailer) dropSupersededFiles(newFiles []newFile) {
	isContinued := map[string]bool{}
	for _, added := range newFiles {
		isContinued[added.continuedID] = true
	}
	t.trackedFiles = slices.DeleteFunc(t.trackedFiles, func(f *tailedFile) bool {
		isSuperseded := f.isMissing && isContinued[f.fragmentID]
		if isSuperseded {
			t.untrackFile(f)
		}
		return isSuperseded
	})
}

// trackNewFile starts to follow a new file, as the fragment that it continues or as a new one.
func (t *tailer) trackNewFile(added newFile) error {
	file, err := t.openNewFile(added)
	if err != nil {
		return err
	}
	defer file.Close()
	if info, err := file.Stat(); err == nil && info.Size() < added.listing.GetSizeBytes() {
		return errRenamedDuringListing // the file was truncated
	}

	// FileSource.Since stores a position under the key of each file that it skips. Use the key as the ID, so that this
	// position applies.
	id := added.continuedID
	wasSkippedBySince := t.startPositions[added.fileKey] > 0 && t.buffer.knownFile(added.fileKey).FingerprintBytes == 0
	if id == "" && wasSkippedBySince {
		id = added.fileKey
	} else if id == "" {
		id = t.newFragmentID(added.fileKey)
	}
	t.buffer.updateKnownFile(id, func(known *KnownFile) {
		known.FoundAt = cmp.Or(known.FoundAt, time.Now().UnixNano())
		if added.continuedID == "" {
			known.FormerPath = cmp.Or(added.formerPath, added.path)
			known.SkippedBytes = added.skippedBytes
			known.Edition = added.edition
		}
	})

	f := t.trackFile(id, added)
	if err := t.rememberStart(f, file); err != nil {
		return err
	}
	t.updateFromListing(f, added.listing, added.size)
	if f.readOffset > 0 && !t.source.IsFinite && !f.isCompressed() {
		overlap := min(f.readOffset, overwriteCheckBytes)
		f.lastReadBytes, err = file.readRange(f.readOffset-overlap, overlap)
		if err != nil {
			return err
		}
	}

	// If reading starts in the middle of the file, the fingerprint must cover what comes before.
	return f.updateFingerprint(file)
}

// newFragmentID returns an unused fragment ID that is derived from a file's key. The ID is deterministic, so a job and
// its replacement choose the same ID while they read side by side.
func (t *tailer) newFragmentID(key string) string {
	id := key
	for n := 1; t.startPositions[id] > 0 || t.buffer.knownFile(id).FingerprintBytes > 0; n++ {
		id = fmt.Sprintf("%s~%d", key, n)
	}
	return id
}
