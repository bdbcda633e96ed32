package sources

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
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
	// FormerPath is the fragment's last path in the input, if Path has been cleared.
	FormerPath string `json:"Was,omitempty"`
	// SeenBytes is the largest size at which the file was seen with records. Bytes between the fragment's position and
	// this size are known to be unread.
	SeenBytes int64 `json:"Seen,omitempty"`
	// SkippedBytes is the length of a start that repeats another fragment, and so isn't read.
	SkippedBytes int64 `json:"Skip,omitempty"`
	// ModifiedAt is the file's latest known modification time, and FoundAt is when the stream began to follow the
	// fragment. Both are in Unix nanoseconds, and tell which rotated logs are newer than this one.
	ModifiedAt int64 `json:"Time,omitempty"`
	FoundAt    int64 `json:"Found,omitempty"`
	// Edition is set for a part file whose folder had a bookmark marker; see part_files.go.
	Edition string `json:",omitempty"`
}

// lastPath returns the path at which the fragment was last part of the input.
func (f KnownFile) lastPath() string { return cmp.Or(f.Path, f.FormerPath) }

// logPath returns the path that the fragment had before any rotation.
func (f KnownFile) logPath() string { return pathBeforeRotation(f.lastPath()) }

// movedBy returns the file with its paths translated by currentPath, which may be nil.
func (f KnownFile) movedBy(currentPath func(string) string) KnownFile {
	if currentPath != nil && f.Path != "" {
		f.Path = currentPath(f.Path)
	}
	if currentPath != nil && f.FormerPath != "" {
		f.FormerPath = currentPath(f.FormerPath)
	}
	return f
}

// fileKey returns the key of the file that most recently held the fragment with the given ID.
func (f KnownFile) fileKey(id string) string {
	first, _, _ := strings.Cut(id, "~")
	return cmp.Or(f.CurrentFileKey, first)
}

func (f KnownFile) fingerprint() *bookmarkpb.Fingerprint {
	return &bookmarkpb.Fingerprint{Bytes: f.FingerprintBytes, Start: f.StartHash, Ends: f.EndsHash}
}

// DecodeKnownFiles decodes the result of FileSource.AwaitedFiles. Anything else yields no files.
func DecodeKnownFiles(encoded []byte) (known KnownFiles) {
	if json.Unmarshal(encoded, &known) != nil {
		return KnownFiles{}
	}
	return known
}

// RestoreKnownFiles restores the files that are known from an earlier run. Call it before the source runs.
func (b *Buffer) RestoreKnownFiles(known KnownFiles) {
	b.knownFiles.Inputs = known.Inputs
	maps.Copy(b.knownFiles.Files, known.Files)
}

// WithoutUnreadBytesBefore returns a copy in which no file counts as unread if it ends before its given position.
func (known KnownFiles) WithoutUnreadBytesBefore(positions Positions) KnownFiles {
	known.Files = maps.Clone(known.Files)
	for id, file := range known.Files {
		if file.SeenBytes <= positions[id] {
			file.SeenBytes = 0
			known.Files[id] = file
		}
	}
	return known
}

// KnownFilesFor describes the files that have a nonzero position in the given map, and those that have yet to be read.
func (b *Buffer) KnownFilesFor(among Positions) KnownFiles {
	b.lock.Lock()
	defer b.lock.Unlock()
	known := KnownFiles{b.knownFiles.Inputs, maps.Clone(b.knownFiles.Files)}
	maps.DeleteFunc(known.Files, func(id string, file KnownFile) bool {
		return among[id] == 0 && file.IsMissing && max(file.SeenBytes, file.SkippedBytes) == 0
	})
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

func (b *Buffer) updateKnownFile(id string, update func(*KnownFile)) {
	b.lock.Lock()
	defer b.lock.Unlock()
	known := b.knownFiles.Files[id]
	update(&known)
	b.knownFiles.Files[id] = known
}

func (b *Buffer) deleteKnownFile(id string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	delete(b.knownFiles.Files, id)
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

	for _, f := range files {
		if known, isKnown := b.knownFiles.Files[f.fragmentID]; isKnown && known.fileKey(f.fragmentID) != f.fileKey {
			known.CurrentFileKey = f.fileKey
			b.knownFiles.Files[f.fragmentID] = known
		}
	}

	// Mark the known files that are not in the listing as missing.
	for id, known := range b.knownFiles.Files {
		if paths[id] != "" {
			continue
		}
		known = known.movedBy(currentPath)
		known.IsMissing = true
		if isPathInUse[known.Path] {
			known.FormerPath = known.Path
			known.Path = ""
		}
		if isKeyInUse[known.fileKey(id)] { // the file was overwritten, so clear the fingerprint to prevent a later match
			known.EndsHash = 0
		}
		b.knownFiles.Files[id] = known
	}

	// Record the current paths of the others.
	for _, f := range files {
		if f.isMissing {
			continue
		}
		known := b.knownFiles.Files[f.fragmentID]
		known.Path = paths[f.fragmentID]
		known.FormerPath = ""
		known.IsMissing = false
		b.knownFiles.Files[f.fragmentID] = known
	}
}

// updateFingerprint makes the file's stored fingerprint cover the complete records that were read so far. A compressed
// file of the input is fingerprinted whole, whereas a rotated log keeps the fingerprint of its text.
func (f *tailedFile) updateFingerprint(file *fileReader) error {
	known := f.buffer.knownFile(f.fragmentID).FingerprintBytes
	switch {
	case !f.isCompressed():
		return f.extendFingerprint(file, f.position)
	case f.isOutsideInput && known == 0:
		start, err := file.readRange(0, headBytes)
		if err != nil {
			return err
		}
		return f.storeFingerprint(bytes.NewReader(start), int64(len(start)))
	case !f.isOutsideInput && known != f.listing.GetSizeBytes():
		return f.storeFingerprint(file, f.listing.GetSizeBytes())
	}
	return nil
}

// extendFingerprint makes the stored fingerprint cover at least the first n bytes.
func (f *tailedFile) extendFingerprint(file io.ReaderAt, n int64) error {
	if n <= f.buffer.knownFile(f.fragmentID).FingerprintBytes {
		return nil
	}
	return f.storeFingerprint(file, n)
}

func (f *tailedFile) storeFingerprint(file io.ReaderAt, n int64) error {
	fingerprint, err := fileid.ComputeFingerprint(file, n, false)
	if err == io.EOF { // the file was truncated; the next read handles that
		return nil
	}
	if err != nil {
		return err
	}

	f.buffer.updateKnownFile(f.fragmentID, func(known *KnownFile) {
		known.FingerprintBytes = fingerprint.GetBytes()
		known.StartHash = fingerprint.GetStart()
		known.EndsHash = fingerprint.GetEnds()
	})
	return nil
}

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

	for _, added := range t.withoutPendingCopies(inputs, newFiles) {
		if err := t.trackNewFile(added); err != nil {
			return nil, err
		}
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
