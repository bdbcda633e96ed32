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
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Known describes the files that a stream has read, so that package fileid can recognize them later, even in a
// copy of their folder. It is always stored together with the stream's positions.
type Known struct {
	Inputs []*bookmarkpb.InputFolder `json:",omitempty"`
	Files  map[string]KnownFile      `json:",omitempty"` // by fragment
}

// KnownFile holds the fields of a bookmarkpb.KnownFile, including the fingerprint. Path is cleared when another
// file takes over that path.
type KnownFile struct {
	Path  string
	Bytes int64  `json:"Bytes"`
	Start uint64 `json:"Start"`
	Ends  uint64 `json:"Ends"`
	Gone  bool   `json:"Gone,omitempty"`
	// Key is the key of the fragment's current file. It is set only if a file with a different key has replaced
	// the original file.
	Key string `json:"Key,omitempty"`
}

// key returns the key of the file that most recently held the fragment with the given ID.
func (f KnownFile) key(id string) string {
	first, _, _ := strings.Cut(id, "~")
	return cmp.Or(f.Key, first)
}

func (f KnownFile) fingerprint() *bookmarkpb.Fingerprint {
	return &bookmarkpb.Fingerprint{Bytes: f.Bytes, Start: f.Start, Ends: f.Ends}
}

// Recall restores the files that are known from an earlier run. Call it before the source runs.
func (b *Buffer) Recall(known Known) {
	b.known.Inputs = known.Inputs
	maps.Copy(b.known.Files, known.Files)
}

// Known describes the files that have a nonzero position in the given map.
func (b *Buffer) Known(among Positions) Known {
	b.lock.Lock()
	defer b.lock.Unlock()
	known := Known{b.known.Inputs, maps.Clone(b.known.Files)}
	maps.DeleteFunc(known.Files, func(id string, _ KnownFile) bool { return among[id] == 0 })
	return known
}

// allKnown is like Known, but also includes the files that a replay has not reached yet.
func (b *Buffer) allKnown() Known {
	b.lock.Lock()
	defer b.lock.Unlock()
	return Known{b.known.Inputs, maps.Clone(b.known.Files)}
}

func (b *Buffer) knownFile(id string) KnownFile {
	b.lock.Lock()
	defer b.lock.Unlock()
	return b.known.Files[id]
}

// setPaths records the files' current paths after a listing. It updates all paths atomically, so that the
// committed offsets never have two files with the same path. The optional function moved maps an old path to its current path.
func (b *Buffer) setPaths(inputs *source.Inputs, tails []*tail, moved func(string) string) {
	paths := map[string]string{}
	taken := map[string]bool{}
	keys := map[string]bool{}
	for _, t := range tails {
		if path := inputs.Path(t.of); !t.gone {
			paths[t.id] = path
			taken[path] = true
			keys[t.key] = true
		}
	}
	b.lock.Lock()
	defer b.lock.Unlock()
	b.known.Inputs = inputs.Folders
	for id, f := range b.known.Files {
		if paths[id] != "" {
			continue
		}
		f.Gone = true
		if moved != nil && f.Path != "" {
			f.Path = moved(f.Path)
		}
		if taken[f.Path] {
			f.Path = ""
		}
		if keys[f.key(id)] { // the file was overwritten, so clear the fingerprint to prevent a later match
			f.Ends = 0
		}
		b.known.Files[id] = f
	}
	for _, t := range tails {
		if t.gone {
			continue
		}
		f := b.known.Files[t.id]
		f.Path = paths[t.id]
		f.Gone = false
		if f.key(t.id) != t.key {
			f.Key = t.key
		}
		b.known.Files[t.id] = f
	}
}

// unremembered returns how many bytes the file's next fingerprint should cover, or 0 if the stored fingerprint is
// up to date.
func (t *tail) unremembered() int64 {
	switch known := t.to.knownFile(t.id).Bytes; {
	case t.compressed() && t.of.GetSizeBytes() != known:
		return t.of.GetSizeBytes()
	case !t.compressed() && t.at > known:
		return t.at
	}
	return 0
}

// remember updates the file's stored fingerprint. The fingerprint covers the complete records that were read so
// far, or the whole file if it is compressed.
func (t *tail) remember(file io.ReaderAt) error {
	n := t.unremembered()
	if n == 0 {
		return nil
	}
	read, err := fileid.Take(file, n, false)
	if err == io.EOF { // the file was truncated; the next read handles that
		return nil
	} else if err != nil {
		return err
	}
	t.to.lock.Lock()
	defer t.to.lock.Unlock()
	f := t.to.known.Files[t.id]
	f.Bytes = read.GetBytes()
	f.Start = read.GetStart()
	f.Ends = read.GetEnds()
	t.to.known.Files[t.id] = f
	return nil
}

// arrival is a file that a listing has found, and that this process doesn't follow yet.
type arrival struct {
	of   *workpb.Fragment
	key  string
	size int64
}

var errRenamed = errors.New("the input files keep being renamed while they are listed")

func (r *tailer) openArrival(a arrival) (fileid.Content, error) {
	file, key, err := r.files.open(a.of)
	if key == a.key {
		return file, nil
	}
	if file != nil {
		file.Close()
	}
	if err == nil || errors.Is(err, errNoText) {
		err = errRenamed
	}
	return nil, err
}

// admit starts to follow newly listed files. If a file begins with the content of a known fragment, it continues
// that fragment. Any other file becomes a new fragment. The returned function maps old paths to current paths (see
// fileid.Comparison.Moved), and may be nil.
func (r *tailer) admit(ctx context.Context, inputs *source.Inputs, arrivals []arrival) (moved func(string) string, _ error) {
	if len(arrivals) == 0 && r.started {
		return nil, nil
	}
	free := r.freeFragments()
	ids := slices.Sorted(maps.Keys(free.Files))
	compared, err := r.compare(ctx, inputs, arrivals, free, ids)
	if err != nil {
		return nil, err
	}
	continued := make([]string, len(arrivals))
	for i, m := range compared.Matches {
		if m.Kind == fileid.Unchanged || m.Kind == fileid.Grown {
			continued[i] = ids[m.Known.GetId()]
			delete(free.Files, continued[i])
		}
	}
	if err := r.findReturned(arrivals, free, continued); err != nil {
		return nil, err
	}
	r.noteReplacedParts(inputs, arrivals, continued)
	r.release(continued)
	for i, a := range arrivals {
		if m := compared.Matches[i]; m.Kind == fileid.Changed && !m.Known.GetGone() && !r.started {
			r.to.noteTruncated(a.of.GetName(), 0)
		} else if m.Renamed {
			r.to.Note(note.RenamedFiles.New("files", "1 file", "old", filepath.Base(m.Known.GetPath()), "file", a.of.GetName()).GetText())
		}
		if err := r.beginArrival(a, continued[i]); err != nil {
			return nil, err
		}
	}
	return compared.Moved, nil
}

// noteReplacedParts warns about each folder in which new "part-" files have replaced all the known ones. This
// happens when the folder is another job's output, and that job overwrites it or rewrites its running totals.
func (r *tailer) noteReplacedParts(inputs *source.Inputs, arrivals []arrival, continued []string) {
	// Both maps are keyed by the folder's path. The values of hasNew are the folder names to show to the user.
	hasNew := map[string]string{}
	remains := map[string]bool{}
	for i, a := range arrivals {
		if path := inputs.Path(a.of); source.IsPart(path) && continued[i] == "" {
			hasNew[location.Dir(path)] = location.Dir(a.of.GetName())
		} else if source.IsPart(path) {
			remains[location.Dir(path)] = true
		}
	}
	if len(hasNew) == 0 {
		return
	}
	for _, t := range r.order {
		if path := inputs.Path(t.of); !t.gone && source.IsPart(path) {
			remains[location.Dir(path)] = true
		}
	}
	for _, f := range r.to.allKnown().Files {
		if folder := location.Dir(f.Path); source.IsPart(f.Path) && hasNew[folder] != "" && !remains[folder] {
			r.to.Note(note.PartsReplaced.New("folder", hasNew[folder]).GetText())
			delete(hasNew, folder)
		}
	}
}

// freeFragments returns the known fragments that a newly listed file may continue. A log file is excluded if it is
// still open after being renamed to a name outside the pattern. So its successor becomes a new fragment, even if
// both files begin with the same lines.
func (r *tailer) freeFragments() Known {
	free := r.to.allKnown()
	maps.DeleteFunc(free.Files, func(_ string, f KnownFile) bool { return f.Ends == 0 })
	for _, t := range r.order {
		if !t.gone || t.file != nil && hasName(t.file.File) {
			delete(free.Files, t.id)
		}
	}
	return free
}

// compare matches newly listed files with known files. In the result, a known file's ID is an index into the slice
// ids. Only the first listing is checked for renames, because later a renamed file is recognized by its key.
func (r *tailer) compare(
	ctx context.Context, inputs *source.Inputs, arrivals []arrival, free Known, ids []string,
) (*fileid.Comparison, error) {
	known := &bookmarkpb.KnownFiles{}
	if !r.started {
		known.Inputs = free.Inputs
	}
	for i, id := range ids {
		if f := free.Files[id]; f.Path != "" {
			known.Files = append(known.Files, &bookmarkpb.KnownFile{Id: uint64(i), Path: f.Path, Read: f.fingerprint(), Gone: f.Gone})
		}
	}
	var listed []*workpb.Fragment
	for _, a := range arrivals {
		listed = append(listed, a.of)
	}
	listing := inputs.Identify(ctx, listed)
	listing.NoRenames = r.started
	listing.AcceptsInputs = r.files.AcceptsInputs
	listing.Open = func(i int) (fileid.Content, error) { return r.openArrival(arrivals[i]) }
	compared, err := fileid.Compare(known, listing)
	if lost, is := errors.AsType[*fileid.LostInput](err); is {
		err = processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.InputsDiffer.New("folder", lost.Folder))
	}
	return compared, err
}

// findReturned finds files that were renamed to a name outside the pattern and now match it again under another
// name. If arrivals[i] is such a file, it stores the file's fragment ID in continued[i].
func (r *tailer) findReturned(arrivals []arrival, free Known, continued []string) error {
	byKey := map[string]string{}
	for id, f := range free.Files {
		byKey[f.key(id)] = id
	}
	for i, a := range arrivals {
		id := byKey[a.key]
		if id == "" || continued[i] != "" {
			continue
		}
		file, err := r.openArrival(a)
		if err != nil {
			return err
		}
		begins, err := fileid.Begins(file, free.Files[id].fingerprint())
		file.Close()
		if err != nil {
			return err
		} else if begins {
			continued[i] = id
		}
	}
	return nil
}

// release stops following the old files of the given fragments, because new files have taken over these fragments.
func (r *tailer) release(ids []string) {
	r.order = slices.DeleteFunc(r.order, func(t *tail) bool {
		isContinued := t.gone && slices.Contains(ids, t.id)
		if isContinued {
			r.drop(t)
		}
		return isContinued
	})
}

// beginArrival starts to follow a newly listed file. The file continues the fragment with the given ID, or becomes
// a new fragment if the ID is empty.
func (r *tailer) beginArrival(a arrival, id string) error {
	// Files.Since stores a position under the key of each file that it skips. Use the key as the ID, so that this
	// position applies.
	if isPassedOver := r.from[a.key] > 0 && r.to.knownFile(a.key).Bytes == 0; id == "" && isPassedOver {
		id = a.key
	} else if id == "" {
		id = r.newID(a.key)
	}
	t := r.add(a.key, id, a.of)
	r.update(t, a.of, a.size)
	if t.unremembered() == 0 {
		return nil
	}
	file, err := r.openArrival(a)
	if err != nil {
		return err
	}
	defer file.Close()
	return t.remember(file)
}

// newID returns an unused fragment ID that is derived from a file's key. The ID is deterministic, so a job and its
// replacement choose the same ID while they read side by side.
func (r *tailer) newID(key string) string {
	id := key
	for n := 1; r.from[id] > 0 || r.to.knownFile(id).Bytes > 0; n++ {
		id = fmt.Sprintf("%s~%d", key, n)
	}
	return id
}
