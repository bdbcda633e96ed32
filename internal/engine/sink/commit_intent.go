package sink

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"path/filepath"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// maxIntentBytes limits the size of the intent that describes a commit.
const maxIntentBytes = 1 << 30

// commitIntent describes a commit that has begun to change its folder. It is stored in the staging folder, and readers
// refuse the output while it exists. Any process can use the intent to finish or undo the commit.
type commitIntent struct {
	Mode        mode
	Marker      string
	Pattern     string
	Retriable   bool
	Incomplete  bool
	Bookmark    string // the bookmark's marker
	Replaceable []string
	List        []byte // see encodeList
}

// encodeList encodes a commit list that is stored in an output. A later version of Millrace may find it there.
func encodeList(list *workpb.CommitList) ([]byte, error) {
	message, err := proto.Marshal(list)
	return store.AddVersion(message), err
}

// decodeList reverses encodeList. If another version of Millrace has written the list, the error matches
// store.ErrVersion.
func decodeList(data []byte) (*workpb.CommitList, error) {
	message, err := store.CutVersion(data)
	if err != nil {
		return nil, err
	}
	list := &workpb.CommitList{}
	return list, proto.Unmarshal(message, list)
}

// unreadableCommit returns the failure for an unfinished commit whose stored list can't be decoded.
func (f *layout) unreadableCommit(cause error) error {
	if errors.Is(cause, store.ErrNewer) {
		return processor.Fatal("the record of the commit can't be read, because %v: upgrade Millrace on this machine, and run the job again", cause)
	}
	if errors.Is(cause, store.ErrVersion) {
		return processor.Fatal("the record of the commit can't be read, because %v: run `millrace admin finish` with that version; "+
			"or write all of %s again with --overwrite", cause, f.path)
	}
	return processor.Fatal("the record of the commit is damaged, so rows may be missing or doubled: move %s* out of %s, "+
		"and keep it, because it may hold previous files; then check the folder, or write all of it again with --overwrite", f.hidden(), f.path)
}

func (f *layout) encodeIntent(list *workpb.CommitList) ([]byte, error) {
	encoded, err := encodeList(list)
	if err != nil {
		return nil, err
	}
	return json.Marshal(commitIntent{
		f.mode,
		f.marker,
		f.pattern,
		f.repair.mayFollow,
		f.incomplete,
		bookmark.FormatMarker(f.draft.GetMarker()),
		f.replaceable,
		encoded,
	})
}

// decodeIntent parses the intent of this job's commit, and returns the commit's layout and list. It fails if
// isInside returns false for any name in the list, or if an output file would lie in the staging folder.
func (f *layout) decodeIntent(text []byte, isInside func(string) bool) (layout, *workpb.CommitList, error) {
	var intent commitIntent
	own := map[string]bool{strings.ToLower(f.hidden()): true, strings.ToLower(f.hidden()) + source.UndoneSuffix: true}
	isOutput := func(name string) bool { return isInside(name) && !liesIn(own, strings.ToLower(filepath.Dir(name))) }
	if err := json.Unmarshal(text, &intent); err != nil {
		return layout{}, nil, f.unreadableCommit(err)
	}
	list, err := decodeList(intent.List)
	if err != nil {
		return layout{}, nil, f.unreadableCommit(err)
	}
	if strings.ContainsAny(intent.Marker, `/\`) { // the marker is used in file names, so it must have no separators
		return layout{}, nil, f.forged(intent.Marker)
	}
	for _, file := range list.GetFiles() {
		if staged, name := file.GetAside(), file.GetName(); !isPlainName(staged) || !isInside(staged) || !isOutput(name) {
			return layout{}, nil, f.forged(name)
		}
	}
	for _, name := range list.GetRemove() {
		if !isOutput(string(name)) {
			return layout{}, nil, f.forged(string(name))
		}
	}
	l := layout{
		path:        f.path,
		job:         f.job,
		mode:        intent.Mode,
		marker:      intent.Marker,
		pattern:     intent.Pattern,
		incomplete:  intent.Incomplete,
		repair:      repair{mayFollow: intent.Retriable},
		replaceable: intent.Replaceable,
	}
	if m := bookmark.ParseMarker(intent.Bookmark); m != nil {
		l.draft = &workpb.BookmarkDraft{Marker: m}
	}
	return l, list, nil
}

func (f *Folder) writeIntent(staging string, list *workpb.CommitList) error {
	text, err := f.encodeIntent(list)
	if err != nil {
		return err
	}
	path := filepath.Join(staging, source.RecordName+rand.Text())
	file, err := f.roots.Create(path)
	if err != nil {
		return err
	}
	_, err = file.Write(text)
	if err = errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return cmp.Or(f.roots.Rename(path, filepath.Join(staging, source.RecordName)), f.sync(staging))
}

// readIntent returns the job's unfinished commit. If there is none, the error matches fs.ErrNotExist.
func (f *Folder) readIntent(staging string) (*Folder, *workpb.CommitList, error) {
	from, err := f.roots.Open(filepath.Join(staging, source.RecordName))
	if err != nil {
		return nil, nil, err
	}
	defer from.Close()
	text, err := io.ReadAll(io.LimitReader(from, maxIntentBytes))
	if err != nil {
		return nil, nil, err
	}
	l, list, err := f.decodeIntent(text, isBelow)
	return &Folder{layout: l, roots: f.roots}, list, err
}

func (f *bucketFolder) writeIntent(ctx context.Context, list *workpb.CommitList) error {
	text, err := f.encodeIntent(list)
	if err != nil {
		return err
	}
	return existingIsNil(f.bucket.Create(ctx, f.staged(source.RecordName), bytes.NewReader(text)))
}

// readIntent returns the job's unfinished commit. If there is none, the error matches fs.ErrNotExist.
func (f *bucketFolder) readIntent(ctx context.Context) (_ *bucketCommit, err error) {
	text, err := f.read(ctx, source.RecordName, maxIntentBytes)
	if err != nil || text == "" {
		return nil, cmp.Or(err, fs.ErrNotExist)
	}
	c := &bucketCommit{bucketFolder: &bucketFolder{bucket: f.bucket, prefix: f.prefix, resumes: true}}
	c.layout, c.list, err = f.decodeIntent([]byte(text), func(name string) bool { return name != "" && !hasDots(name) })
	return c, err
}

// emptyIntent ends a commit by overwriting its intent with an empty object. It is used when the staging folder
// can't be removed, because overwriting needs no permission to delete.
func (f *bucketFolder) emptyIntent(ctx context.Context) error {
	return missingIsNil(f.copyOut(ctx, &workpb.OutputFile{Aside: emptyName, Name: f.hidden() + "/" + source.RecordName}))
}
