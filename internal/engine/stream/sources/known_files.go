package sources

import (
	"bytes"
	"cmp"
	"encoding/json"
	"io"
	"maps"
	"strings"

	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// This file records what a stream knows about its files, so that it can recognize one that it has read, possibly in an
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
	// Archives has the hashes of the log's rotated files, separated by spaces. Only the fragment that the stream most
	// recently began to follow has them; see rotation_archives.go.
	Archives string `json:",omitempty"`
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
		start, err := file.readRange(0, identifyingBytes)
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
