package sources

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides whether a newly listed file continues a fragment that the stream has read before, possibly in an
// earlier run. A wrong decision would repeat or lose records. Three things identify a file:
//
//   - Its key consists of its inode and its first line (see readFileKey). It survives a rename, but not a copy.
//   - Its fingerprint is a hash of the content that has been read. It survives a copy, for example to a new disk.
//   - Its fragment ID names its position in checkpoints, and never changes. It is the key of the fragment's first file,
//     with a suffix such as "~1" if that ID was already in use.
//
// The tailer recognizes the files that it already follows by their keys. It passes all other files to trackNewFiles,
// which compares them with the fingerprints of the known files.

// KnownFiles describes the files that a stream has read, so that package fileid can recognize them later, even in a
// copy of their folder. It is always stored together with the stream's positions.
type KnownFiles struct {
	Inputs []*bookmarkpb.InputFolder `json:",omitempty"`
	Files  map[string]KnownFile      `json:",omitempty"` // by fragment
}

// KnownFile holds the fields of a bookmarkpb.KnownFile, including the fingerprint. Path is cleared when another file
// takes over that path, and EndsHash is cleared when the fragment can no longer be continued.
type KnownFile struct {
	Path             string
	FingerprintBytes int64  `json:"Bytes"`
	StartHash        uint64 `json:"Start"`
	EndsHash         uint64 `json:"Ends"`
	IsMissing        bool   `json:"Gone,omitempty"`
	// CurrentFileKey is the key of the fragment's current file. It is set only if a file with a different key has
	// replaced the original file.
	CurrentFileKey string `json:"Key,omitempty"`
}

// fileKey returns the key of the file that most recently held the fragment with the given ID.
func (f KnownFile) fileKey(id string) string {
	first, _, _ := strings.Cut(id, "~")
	return cmp.Or(f.CurrentFileKey, first)
}

func (f KnownFile) fingerprint() *bookmarkpb.Fingerprint {
	return &bookmarkpb.Fingerprint{Bytes: f.FingerprintBytes, Start: f.StartHash, Ends: f.EndsHash}
}

// RestoreKnownFiles restores the files that are known from an earlier run. Call it before the source runs.
func (b *Buffer) RestoreKnownFiles(known KnownFiles) {
	b.knownFiles.Inputs = known.Inputs
	maps.Copy(b.knownFiles.Files, known.Files)
}

// KnownFilesFor describes the files that have a nonzero position in the given map.
func (b *Buffer) KnownFilesFor(among Positions) KnownFiles {
	b.lock.Lock()
	defer b.lock.Unlock()
	known := KnownFiles{b.knownFiles.Inputs, maps.Clone(b.knownFiles.Files)}
	maps.DeleteFunc(known.Files, func(id string, _ KnownFile) bool { return among[id] == 0 })
	return known
}

// allKnownFiles is like KnownFilesFor, but also includes the files that a replay has not reached yet.
func (b *Buffer) allKnownFiles() KnownFiles {
	b.lock.Lock()
	defer b.lock.Unlock()
	return KnownFiles{b.knownFiles.Inputs, maps.Clone(b.knownFiles.Files)}
}

func (b *Buffer) knownFile(id string) KnownFile {
	b.lock.Lock()
	defer b.lock.Unlock()
	return b.knownFiles.Files[id]
}

// updateKnownPaths records the files' current paths after a listing. It updates all paths atomically, so that the
// committed offsets never have two files with the same path. The optional function currentPath maps an old path to its
// current path.
func (b *Buffer) updateKnownPaths(inputs *source.InputFolderSet, files []*tailedFile, currentPath func(string) string) {
	paths := map[string]string{}
	isPathInUse := map[string]bool{}
	isKeyInUse := map[string]bool{}
	for _, f := range files {
		if path := inputs.BookmarkPath(f.listing); !f.isMissing {
			paths[f.fragmentID] = path
			isPathInUse[path] = true
			isKeyInUse[f.fileKey] = true
		}
	}

	b.lock.Lock()
	defer b.lock.Unlock()
	b.knownFiles.Inputs = inputs.Folders

	// Mark the known files that are not in the listing as missing.
	for id, known := range b.knownFiles.Files {
		if paths[id] != "" {
			continue
		}
		known.IsMissing = true
		if currentPath != nil && known.Path != "" {
			known.Path = currentPath(known.Path)
		}
		if isPathInUse[known.Path] {
			known.Path = ""
		}
		if isKeyInUse[known.fileKey(id)] { // the file was overwritten, so clear the fingerprint to prevent a later match
			known.EndsHash = 0
		}
		b.knownFiles.Files[id] = known
	}

	// Record the current path and key of the others.
	for _, f := range files {
		if f.isMissing {
			continue
		}
		known := b.knownFiles.Files[f.fragmentID]
		known.Path = paths[f.fragmentID]
		known.IsMissing = false
		if known.fileKey(f.fragmentID) != f.fileKey {
			known.CurrentFileKey = f.fileKey
		}
		b.knownFiles.Files[f.fragmentID] = known
	}
}

// nextFingerprintBytes returns how many bytes the file's next fingerprint should cover, or 0 if the stored fingerprint
// is up to date.
func (f *tailedFile) nextFingerprintBytes() int64 {
	switch known := f.buffer.knownFile(f.fragmentID).FingerprintBytes; {
	case f.isCompressed() && f.listing.GetSizeBytes() != known:
		return f.listing.GetSizeBytes()
	case !f.isCompressed() && f.position > known:
		return f.position
	}
	return 0
}

// updateFingerprint updates the file's stored fingerprint. The fingerprint covers the complete records that were read
// so far, or the whole file if it is compressed.
func (f *tailedFile) updateFingerprint(file io.ReaderAt) error {
	n := f.nextFingerprintBytes()
	if n == 0 {
		return nil
	}
	fingerprint, err := fileid.ComputeFingerprint(file, n, false)
	if err == io.EOF { // the file was truncated; the next read handles that
		return nil
	}
	if err != nil {
		return err
	}

	f.buffer.lock.Lock()
	defer f.buffer.lock.Unlock()
	known := f.buffer.knownFiles.Files[f.fragmentID]
	known.FingerprintBytes = fingerprint.GetBytes()
	known.StartHash = fingerprint.GetStart()
	known.EndsHash = fingerprint.GetEnds()
	f.buffer.knownFiles.Files[f.fragmentID] = known
	return nil
}

// newFile is a file that a listing has found, and that this process doesn't follow yet.
type newFile struct {
	listing *workpb.Fragment
	fileKey string
	size    int64
}

var errRenamedDuringListing = errors.New("the input files keep being renamed while they are listed")

// openNewFile opens a listed file. It returns errRenamedDuringListing if the path no longer leads to that file.
func (t *tailer) openNewFile(added newFile) (fileid.OpenedFile, error) {
	file, key, err := t.source.openFile(added.listing)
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

// trackNewFiles starts to follow newly listed files. If a file begins with the content of a known fragment, it
// continues that fragment. Any other file becomes a new fragment. The returned function maps old paths to current paths
// (see fileid.Comparison.CurrentPath), and may be nil.
func (t *tailer) trackNewFiles(
	ctx context.Context, inputs *source.InputFolderSet, newFiles []newFile,
) (currentPath func(string) string, _ error) {
	if len(newFiles) == 0 && t.hasListedOnce {
		return nil, nil
	}

	// Find the fragment that each new file continues. continuedIDs[i] stays empty if newFiles[i] continues none.
	resumable := t.resumableFragments()
	ids := slices.Sorted(maps.Keys(resumable.Files))
	compared, err := t.matchKnownFiles(ctx, inputs, newFiles, resumable, ids)
	if err != nil {
		return nil, err
	}
	continuedIDs := make([]string, len(newFiles))
	for i, m := range compared.Matches {
		if m.Kind == fileid.Unchanged || m.Kind == fileid.Grown {
			continuedIDs[i] = ids[m.KnownFile.GetId()]
			delete(resumable.Files, continuedIDs[i])
		}
	}
	if err := t.matchReappearedFiles(newFiles, resumable, continuedIDs); err != nil {
		return nil, err
	}

	t.warnReplacedPartFiles(inputs, newFiles, continuedIDs)
	t.dropSupersededFiles(continuedIDs)
	for i, added := range newFiles {
		m := compared.Matches[i]
		changedBetweenRuns := m.Kind == fileid.Changed && !m.KnownFile.GetGone() && !t.hasListedOnce
		if changedBetweenRuns {
			t.buffer.warnTruncated(added.listing.GetName(), 0)
		} else if m.WasRenamed {
			oldName := filepath.Base(m.KnownFile.GetPath())
			t.buffer.AddWarning(note.RenamedFiles.New("files", "1 file", "old", oldName, "file", added.listing.GetName()).GetText())
		}
		if err := t.trackNewFile(added, continuedIDs[i]); err != nil {
			return nil, err
		}
	}
	return compared.CurrentPath, nil
}

// warnReplacedPartFiles warns about each folder in which new "part-" files have replaced all the known ones. This
// happens when the folder is another job's output, and that job overwrites it or rewrites its running totals.
func (t *tailer) warnReplacedPartFiles(inputs *source.InputFolderSet, newFiles []newFile, continuedIDs []string) {
	// Both maps are keyed by the folder's path. The values of the first are the folder names to show to the user.
	foldersWithNewParts := map[string]string{}
	keepsOldParts := map[string]bool{}
	for i, added := range newFiles {
		if path := inputs.BookmarkPath(added.listing); source.IsPartFile(path) && continuedIDs[i] == "" {
			foldersWithNewParts[location.Dir(path)] = location.Dir(added.listing.GetName())
		} else if source.IsPartFile(path) {
			keepsOldParts[location.Dir(path)] = true
		}
	}
	if len(foldersWithNewParts) == 0 {
		return
	}

	for _, f := range t.trackedFiles {
		if path := inputs.BookmarkPath(f.listing); !f.isMissing && source.IsPartFile(path) {
			keepsOldParts[location.Dir(path)] = true
		}
	}
	for _, known := range t.buffer.allKnownFiles().Files {
		folder := location.Dir(known.Path)
		if source.IsPartFile(known.Path) && foldersWithNewParts[folder] != "" && !keepsOldParts[folder] {
			t.buffer.AddWarning(note.PartsReplaced.New("folder", foldersWithNewParts[folder]).GetText())
			delete(foldersWithNewParts, folder)
		}
	}
}

// resumableFragments returns the known fragments that a newly listed file may continue. A log file is excluded if it is
// still open after being renamed to a name outside the pattern. So its successor becomes a new fragment, even if
// both files begin with the same lines.
func (t *tailer) resumableFragments() KnownFiles {
	resumable := t.buffer.allKnownFiles()
	maps.DeleteFunc(resumable.Files, func(_ string, known KnownFile) bool { return known.EndsHash == 0 })
	for _, f := range t.trackedFiles {
		isOpenUnderOtherName := f.isMissing && f.file != nil && hasDirectoryEntry(f.file.File)
		if !f.isMissing || isOpenUnderOtherName {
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
// name. If newFiles[i] is such a file, it stores the file's fragment ID in continuedIDs[i].
func (t *tailer) matchReappearedFiles(newFiles []newFile, resumable KnownFiles, continuedIDs []string) error {
	idsByKey := map[string]string{}
	for id, known := range resumable.Files {
		idsByKey[known.fileKey(id)] = id
	}

	for i, added := range newFiles {
		id := idsByKey[added.fileKey]
		if id == "" || continuedIDs[i] != "" {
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
			continuedIDs[i] = id
		}
	}
	return nil
}

// dropSupersededFiles stops following the old files of the given fragments, because new files have taken over these
// fragments.
func (t *tailer) dropSupersededFiles(ids []string) {
	t.trackedFiles = slices.DeleteFunc(t.trackedFiles, func(f *tailedFile) bool {
		isSuperseded := f.isMissing && slices.Contains(ids, f.fragmentID)
		if isSuperseded {
			t.untrackFile(f)
		}
		return isSuperseded
	})
}

// trackNewFile starts to follow a newly listed file. The file continues the fragment with the given ID, or becomes
// a new fragment if the ID is empty.
func (t *tailer) trackNewFile(added newFile, id string) error {
	// FileSource.Since stores a position under the key of each file that it skips. Use the key as the ID, so that this
	// position applies.
	wasSkippedBySince := t.startPositions[added.fileKey] > 0 && t.buffer.knownFile(added.fileKey).FingerprintBytes == 0
	if id == "" && wasSkippedBySince {
		id = added.fileKey
	} else if id == "" {
		id = t.newFragmentID(added.fileKey)
	}

	f := t.trackFile(added.fileKey, id, added.listing)
	t.updateFromListing(f, added.listing, added.size)

	// If reading starts in the middle of the file, the fingerprint must cover what comes before.
	if f.nextFingerprintBytes() == 0 {
		return nil
	}
	file, err := t.openNewFile(added)
	if err != nil {
		return err
	}
	defer file.Close()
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
