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

// KnownFiles describes the files that a stream has read, so that package fileid can recognize them later, even in a
// copy of their folder. It is always stored together with the stream's positions.
type KnownFiles struct {
	Inputs []*bookmarkpb.InputFolder `json:",omitempty"`
	Files  map[string]KnownFile      `json:",omitempty"` // by fragment
}

// KnownFile holds the fields of a bookmarkpb.KnownFile, including the fingerprint. Path is cleared when another
// file takes over that path.
type KnownFile struct {
	Path             string
	FingerprintBytes int64  `json:"Bytes"`
	StartHash        uint64 `json:"Start"`
	EndsHash         uint64 `json:"Ends"`
	IsMissing        bool   `json:"Gone,omitempty"`
	// CurrentFileKey is the key of the fragment's current file. It is set only if a file with a different key has replaced
	// the original file.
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

// allKnownFiles is like Known, but also includes the files that a replay has not reached yet.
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
// committed offsets never have two files with the same path. The optional function moved maps an old path to its current path.
func (b *Buffer) updateKnownPaths(inputs *source.InputFolderSet, tails []*tailedFile, moved func(string) string) {
	paths := map[string]string{}
	taken := map[string]bool{}
	keys := map[string]bool{}
	for _, t := range tails {
		if path := inputs.BookmarkPath(t.listing); !t.isMissing {
			paths[t.fragmentID] = path
			taken[path] = true
			keys[t.fileKey] = true
		}
	}
	b.lock.Lock()
	defer b.lock.Unlock()
	b.knownFiles.Inputs = inputs.Folders
	for id, f := range b.knownFiles.Files {
		if paths[id] != "" {
			continue
		}
		f.IsMissing = true
		if moved != nil && f.Path != "" {
			f.Path = moved(f.Path)
		}
		if taken[f.Path] {
			f.Path = ""
		}
		if keys[f.fileKey(id)] { // the file was overwritten, so clear the fingerprint to prevent a later match
			f.EndsHash = 0
		}
		b.knownFiles.Files[id] = f
	}
	for _, t := range tails {
		if t.isMissing {
			continue
		}
		f := b.knownFiles.Files[t.fragmentID]
		f.Path = paths[t.fragmentID]
		f.IsMissing = false
		if f.fileKey(t.fragmentID) != t.fileKey {
			f.CurrentFileKey = t.fileKey
		}
		b.knownFiles.Files[t.fragmentID] = f
	}
}

// nextFingerprintBytes returns how many bytes the file's next fingerprint should cover, or 0 if the stored fingerprint is
// up to date.
func (t *tailedFile) nextFingerprintBytes() int64 {
	switch known := t.buffer.knownFile(t.fragmentID).FingerprintBytes; {
	case t.isCompressed() && t.listing.GetSizeBytes() != known:
		return t.listing.GetSizeBytes()
	case !t.isCompressed() && t.position > known:
		return t.position
	}
	return 0
}

// updateFingerprint updates the file's stored fingerprint. The fingerprint covers the complete records that were read so
// far, or the whole file if it is compressed.
func (t *tailedFile) updateFingerprint(file io.ReaderAt) error {
	n := t.nextFingerprintBytes()
	if n == 0 {
		return nil
	}
	read, err := fileid.ComputeFingerprint(file, n, false)
	if err == io.EOF { // the file was truncated; the next read handles that
		return nil
	} else if err != nil {
		return err
	}
	t.buffer.lock.Lock()
	defer t.buffer.lock.Unlock()
	f := t.buffer.knownFiles.Files[t.fragmentID]
	f.FingerprintBytes = read.GetBytes()
	f.StartHash = read.GetStart()
	f.EndsHash = read.GetEnds()
	t.buffer.knownFiles.Files[t.fragmentID] = f
	return nil
}

// newFile is a file that a listing has found, and that this process doesn't follow yet.
type newFile struct {
	listing *workpb.Fragment
	fileKey string
	size    int64
}

var errRenamedDuringListing = errors.New("the input files keep being renamed while they are listed")

func (r *tailer) openNewFile(a newFile) (fileid.OpenedFile, error) {
	file, key, err := r.source.openFile(a.listing)
	if key == a.fileKey {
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

// trackNewFiles starts to follow newly listed files. If a file begins with the content of a known fragment, it continues
// that fragment. Any other file becomes a new fragment. The returned function maps old paths to current paths (see
// fileid.Comparison.Moved), and may be nil.
func (r *tailer) trackNewFiles(ctx context.Context, inputs *source.InputFolderSet, arrivals []newFile) (moved func(string) string, _ error) {
	if len(arrivals) == 0 && r.hasListedOnce {
		return nil, nil
	}
	free := r.resumableFragments()
	ids := slices.Sorted(maps.Keys(free.Files))
	compared, err := r.matchKnownFiles(ctx, inputs, arrivals, free, ids)
	if err != nil {
		return nil, err
	}
	continued := make([]string, len(arrivals))
	for i, m := range compared.Matches {
		if m.Kind == fileid.Unchanged || m.Kind == fileid.Grown {
			continued[i] = ids[m.KnownFile.GetId()]
			delete(free.Files, continued[i])
		}
	}
	if err := r.matchReappearedFiles(arrivals, free, continued); err != nil {
		return nil, err
	}
	r.warnReplacedPartFiles(inputs, arrivals, continued)
	r.dropSupersededFiles(continued)
	for i, a := range arrivals {
		if m := compared.Matches[i]; m.Kind == fileid.Changed && !m.KnownFile.GetGone() && !r.hasListedOnce {
			r.buffer.warnTruncated(a.listing.GetName(), 0)
		} else if m.WasRenamed {
			r.buffer.AddWarning(note.RenamedFiles.New("files", "1 file", "old", filepath.Base(m.KnownFile.GetPath()), "file", a.listing.GetName()).GetText())
		}
		if err := r.trackNewFile(a, continued[i]); err != nil {
			return nil, err
		}
	}
	return compared.CurrentPath, nil
}

// warnReplacedPartFiles warns about each folder in which new "part-" files have replaced all the known ones. This
// happens when the folder is another job's output, and that job overwrites it or rewrites its running totals.
func (r *tailer) warnReplacedPartFiles(inputs *source.InputFolderSet, arrivals []newFile, continued []string) {
	// Both maps are keyed by the folder's path. The values of hasNew are the folder names to show to the user.
	hasNew := map[string]string{}
	remains := map[string]bool{}
	for i, a := range arrivals {
		if path := inputs.BookmarkPath(a.listing); source.IsPartFile(path) && continued[i] == "" {
			hasNew[location.Dir(path)] = location.Dir(a.listing.GetName())
		} else if source.IsPartFile(path) {
			remains[location.Dir(path)] = true
		}
	}
	if len(hasNew) == 0 {
		return
	}
	for _, t := range r.trackedFiles {
		if path := inputs.BookmarkPath(t.listing); !t.isMissing && source.IsPartFile(path) {
			remains[location.Dir(path)] = true
		}
	}
	for _, f := range r.buffer.allKnownFiles().Files {
		if folder := location.Dir(f.Path); source.IsPartFile(f.Path) && hasNew[folder] != "" && !remains[folder] {
			r.buffer.AddWarning(note.PartsReplaced.New("folder", hasNew[folder]).GetText())
			delete(hasNew, folder)
		}
	}
}

// resumableFragments returns the known fragments that a newly listed file may continue. A log file is excluded if it is
// still open after being renamed to a name outside the pattern. So its successor becomes a new fragment, even if
// both files begin with the same lines.
func (r *tailer) resumableFragments() KnownFiles {
	free := r.buffer.allKnownFiles()
	maps.DeleteFunc(free.Files, func(_ string, f KnownFile) bool { return f.EndsHash == 0 })
	for _, t := range r.trackedFiles {
		if !t.isMissing || t.file != nil && hasDirectoryEntry(t.file.File) {
			delete(free.Files, t.fragmentID)
		}
	}
	return free
}

// matchKnownFiles matches newly listed files with known files. In the result, a known file's ID is an index into the slice
// ids. Only the first listing is checked for renames, because later a renamed file is recognized by its key.
func (r *tailer) matchKnownFiles(
	ctx context.Context, inputs *source.InputFolderSet, arrivals []newFile, free KnownFiles, ids []string,
) (*fileid.Comparison, error) {
	known := &bookmarkpb.KnownFiles{}
	if !r.hasListedOnce {
		known.Inputs = free.Inputs
	}
	for i, id := range ids {
		if f := free.Files[id]; f.Path != "" {
			known.Files = append(known.Files, &bookmarkpb.KnownFile{Id: uint64(i), Path: f.Path, Read: f.fingerprint(), Gone: f.IsMissing})
		}
	}
	var listed []*workpb.Fragment
	for _, a := range arrivals {
		listed = append(listed, a.listing)
	}
	listing := inputs.FileIDListing(ctx, listed)
	listing.TreatsRenamesAsNew = r.hasListedOnce
	listing.AcceptsChangedInputs = r.source.AllowChangedInputs
	listing.Open = func(i int) (fileid.OpenedFile, error) { return r.openNewFile(arrivals[i]) }
	compared, err := fileid.Compare(known, listing)
	if lost, is := errors.AsType[*fileid.LostInputError](err); is {
		err = processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.InputsDiffer.New("folder", lost.Folder))
	}
	return compared, err
}

// matchReappearedFiles finds files that were renamed to a name outside the pattern and now match it again under another
// name. If arrivals[i] is such a file, it stores the file's fragment ID in continued[i].
func (r *tailer) matchReappearedFiles(arrivals []newFile, free KnownFiles, continued []string) error {
	byKey := map[string]string{}
	for id, f := range free.Files {
		byKey[f.fileKey(id)] = id
	}
	for i, a := range arrivals {
		id := byKey[a.fileKey]
		if id == "" || continued[i] != "" {
			continue
		}
		file, err := r.openNewFile(a)
		if err != nil {
			return err
		}
		begins, err := fileid.MatchesFingerprint(file, free.Files[id].fingerprint())
		file.Close()
		if err != nil {
			return err
		} else if begins {
			continued[i] = id
		}
	}
	return nil
}

// dropSupersededFiles stops following the old files of the given fragments, because new files have taken over these fragments.
func (r *tailer) dropSupersededFiles(ids []string) {
	r.trackedFiles = slices.DeleteFunc(r.trackedFiles, func(t *tailedFile) bool {
		isContinued := t.isMissing && slices.Contains(ids, t.fragmentID)
		if isContinued {
			r.untrackFile(t)
		}
		return isContinued
	})
}

// trackNewFile starts to follow a newly listed file. The file continues the fragment with the given ID, or becomes
// a new fragment if the ID is empty.
func (r *tailer) trackNewFile(a newFile, id string) error {
	// Files.Since stores a position under the key of each file that it skips. Use the key as the ID, so that this
	// position applies.
	if isPassedOver := r.startPositions[a.fileKey] > 0 && r.buffer.knownFile(a.fileKey).FingerprintBytes == 0; id == "" && isPassedOver {
		id = a.fileKey
	} else if id == "" {
		id = r.newFragmentID(a.fileKey)
	}
	t := r.trackFile(a.fileKey, id, a.listing)
	r.updateFromListing(t, a.listing, a.size)
	if t.nextFingerprintBytes() == 0 {
		return nil
	}
	file, err := r.openNewFile(a)
	if err != nil {
		return err
	}
	defer file.Close()
	return t.updateFingerprint(file)
}

// newFragmentID returns an unused fragment ID that is derived from a file's key. The ID is deterministic, so a job and its
// replacement choose the same ID while they read side by side.
func (r *tailer) newFragmentID(key string) string {
	id := key
	for n := 1; r.startPositions[id] > 0 || r.buffer.knownFile(id).FingerprintBytes > 0; n++ {
		id = fmt.Sprintf("%s~%d", key, n)
	}
	return id
}
